//! Creates the schema `distributed_lock`, and upgrades it.
//!
//! Old and new programs run side by side during a deploy. So a new version of the SQL only adds: tables, columns with defaults,
//! requests, fields. It raises `oldest_client` only to remove what no supported version uses any more.

use super::connection::Connection;
use super::error::classify;
use crate::backend::{BackendError, BackendResult};

/// The SQL that creates or upgrades the schema `distributed_lock`, for a migration. Run it in one transaction. You can run it
/// again, also while locks are held. [`guide::postgres`](crate::guide::postgres) shows it.
pub const SCHEMA: &str = concat!(
    include_str!("sql/tables.sql"),
    include_str!("sql/requests.sql"),
    include_str!("sql/locks.sql"),
    include_str!("sql/jobs.sql"),
);

/// The version that `sql/tables.sql` stores.
const VERSION: i32 = 6;

/// The beginning of the failure if somebody else has to run [`SCHEMA`].
pub(super) const NOT_INSTALLED: &str = "the schema `distributed_lock` is missing or too old";

/// Returns true if this program can use the schema as it is. Fails if there is none.
pub(super) async fn is_current(connection: &Connection) -> BackendResult<bool> {
    let query = "SELECT ARRAY(SELECT unnest(ARRAY[oldest_client, version]) FROM distributed_lock.version)";
    match connection.select::<Vec<i32>>(query).await?[..] {
        [oldest_client, version] if oldest_client > VERSION => Err(BackendError::permanent(format!(
            "the schema `distributed_lock` has version {version}, which no longer supports this program (version {VERSION}); update lock-runtime"
        ))),
        [_, version] => Ok(version >= VERSION),
        _ => Ok(false),
    }
}

pub(super) async fn install(connection: &Connection) -> BackendResult<()> {
    // The statements of one message are one transaction. The session may have the settings for requests already.
    let script = format!("RESET ALL; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {SCHEMA}");
    let Err(error) = connection.client.batch_execute(&script).await else {
        return Ok(());
    };
    // Another program may have installed it meanwhile.
    let exists = connection.select("SELECT to_regclass('distributed_lock.version') IS NOT NULL");
    if exists.await? && is_current(connection).await? {
        return Ok(());
    }
    let refusal = error.as_db_error().map(|refusal| refusal.message().to_owned());
    let mut failure = classify(error);
    if let Some(refusal) = refusal.filter(|_| failure.kind.is_final()) {
        failure.reason = format!(
            "{NOT_INSTALLED}, and this role cannot create it ({refusal}); as the owner of the database, run `lock_runtime::postgres::SCHEMA` (`distributed-lock schema` prints it) and the GRANT statements of `lock_runtime::guide::postgres`"
        );
    }
    Err(failure)
}
