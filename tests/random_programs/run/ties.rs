//! Tied transactions. Each inserts a row, which shows in the end whether it has committed.

use std::time::Duration;

use futures_util::FutureExt;
use lock_runtime::postgres::TiedTransaction;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection, PgConnection, PgPool};

use super::PROGRAM_LIMIT;
use super::replica::Replica;
use crate::program::TieSpan;

/// The trigger makes a commit slow, so that a loss can meet it.
const TABLE: &str = "CREATE TABLE commits (seed bigint, body bigint, seconds float8);
    CREATE FUNCTION delay_commit() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_sleep(NEW.seconds); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON commits INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION delay_commit()";

/// The server has 300 for all programs and their managers.
const CONNECTIONS: u32 = 4;

/// Runs `work`, and does so in a transaction if the body has a tie with this `span`. The body goes
/// on if the transaction fails.
pub(super) async fn run(replica: &Replica, body: usize, span: TieSpan, work: impl Future<Output = ()>) {
    let tie = replica.history().call_of(body).node.tie;
    let mut transaction = None;
    if let Some(database) = &replica.shared.database
        && let Some(tie) = tie
        && tie.span == span
    {
        // The futures of sqlx are boxed, because nested ones overflow the stack in a debug build.
        match database.begin(body, tie.commit_time).boxed().await {
            Ok(begun) => transaction = Some(begun),
            Err(error) => replica.history().tie_fails(body, &error),
        }
    }
    work.await;
    if let Some(transaction) = transaction {
        replica.history().commit_is_sent(body);
        let has_once = replica.history().is_inside_once(body);
        let result = if has_once {
            transaction.commit_without_result().boxed().await
        } else {
            transaction.commit().boxed().await
        };
        let is_refused = format!("{result:?}").contains("commit_with");
        assert!(!is_refused, "only a body inside a `once` needs `commit_with`");
        replica.history().commit_returns(body, &result);
    }
}

/// The rows of one program.
pub(super) struct Database {
    pool: PgPool,
    seed: i64,
}

impl Database {
    pub(super) fn create_table(url: &str) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(async {
            let mut connection = PgConnection::connect(url).await.unwrap();
            sqlx::raw_sql(TABLE).execute(&mut connection).await.unwrap();
        });
    }

    pub(super) fn new(url: &str, seed: u64) -> Self {
        let options = PgPoolOptions::new()
            .max_connections(CONNECTIONS)
            .acquire_timeout(PROGRAM_LIMIT);
        Self {
            pool: options.connect_lazy(url).unwrap(),
            seed: seed.cast_signed(),
        }
    }

    async fn begin(&self, body: usize, commit_time: Duration) -> sqlx::Result<TiedTransaction> {
        let mut transaction = TiedTransaction::begin(&self.pool).await?;
        sqlx::query("INSERT INTO commits VALUES ($1, $2, $3)")
            .bind(self.seed)
            .bind(i64::try_from(body).unwrap())
            .bind(commit_time.as_secs_f64())
            .execute(&mut *transaction)
            .await?;
        Ok(transaction)
    }

    pub(super) async fn committed_bodies(&self) -> Vec<usize> {
        let query = sqlx::query_scalar("SELECT body FROM commits WHERE seed = $1").bind(self.seed);
        let bodies: Vec<i64> = query.fetch_all(&self.pool).await.unwrap();
        bodies.into_iter().map(|body| body.try_into().unwrap()).collect()
    }
}
