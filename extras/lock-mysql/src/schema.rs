//! Creates the tables, and checks their version and the user's permissions.
//!
//! To change the tables, raise `VERSION` here and `version` in `schema.sql`. If older clients
//! cannot work with the change, also raise `oldest_client` there.

use lock_runtime::store::StoreError;
use sqlx::mysql::MySqlRow;

use crate::connection::{Connection, column};
use crate::error::{DEADLOCK, NO_SUCH_TABLE, explain, number};
use crate::sql::{LOCKS, STATE, VALUES};

/// The SQL statements that create the store's tables in the current database. Put them into a
/// migration if the application's user may not create tables. They are safe to run twice.
///
/// ```no_run
/// std::fs::write("migrations/0007_locks.sql", lock_mysql::SCHEMA)?;
/// # std::io::Result::Ok(())
/// ```
pub const SCHEMA: &str = include_str!("schema.sql");

pub(crate) const VERSION: i64 = 1;

pub(crate) async fn prepare(connection: &mut Connection) -> Result<(), StoreError> {
    match versions(connection).await? {
        Some((version, oldest_client)) if oldest_client > VERSION => {
            return Err(StoreError::permanent(format!(
                "the lock tables have version {version}, which no longer supports clients of version {VERSION}; \
                 upgrade lock-mysql"
            )));
        }
        Some((VERSION.., _)) => {}
        // Replicas that start together wait for each other's `CREATE TABLE`.
        _ => {
            let create = format!("SET lock_wait_timeout = 30; {SCHEMA}");
            run(connection, create).await.map_err(explain)?;
        }
    }
    // These statements change nothing. Without them, a missing permission would show up only after
    // a body has run, or never.
    let probes = [LOCKS, VALUES].map(|table| {
        format!(
            "INSERT INTO {table} SELECT * FROM {table} WHERE FALSE;
             UPDATE {table} SET expires = 0 WHERE FALSE;
             DELETE FROM {table} WHERE FALSE;"
        )
    });
    let probes = format!(
        "{} INSERT INTO {STATE} SELECT * FROM {STATE} WHERE FALSE; UPDATE {STATE} SET least_fence = 0 WHERE FALSE",
        probes.concat()
    );
    run(connection, probes).await.map(drop).map_err(explain)
}

/// Returns `version` and `oldest_client`. [`SCHEMA`] creates their table last, so that is missing
/// if it was interrupted.
async fn versions(connection: &mut Connection) -> Result<Option<(i64, i64)>, StoreError> {
    let rows = match run(connection, format!("SELECT version, oldest_client FROM {STATE}")).await {
        Err(error) if number(&error) == Some(NO_SUCH_TABLE) => return Ok(None),
        rows => rows.map_err(explain)?,
    };
    // If the tables were emptied, the next deletion of a lock puts the row back.
    let versions = rows.first().map(|row| Ok((column(row, 0)?, column(row, 1)?)));
    versions.unwrap_or(Ok((VERSION, VERSION))).map(Some)
}

/// On Galera, another replica's `CREATE TABLE` aborts a statement, which is reported as a deadlock.
async fn run(connection: &mut Connection, statements: String) -> sqlx::Result<Vec<MySqlRow>> {
    loop {
        match connection.run(statements.clone()).await {
            Err(error) if number(&error) == Some(DEADLOCK) => {}
            result => return result,
        }
    }
}
