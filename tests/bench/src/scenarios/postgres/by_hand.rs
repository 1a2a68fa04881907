//! The base of the comparison: one row for each lock, one statement to acquire and one to release.
//! It has no waiters and no modes.

use anyhow::Result;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, NoTls, Row, Statement};
use uuid::Uuid;

pub(crate) const TABLE: &str = "SET ROLE shop;
    CREATE TABLE by_hand (name text PRIMARY KEY, epoch bigint NOT NULL, owner text, until timestamptz NOT NULL) WITH (fillfactor = 50)";

const ACQUIRE: &str = "WITH free AS MATERIALIZED (
      SELECT name FROM by_hand WHERE name = $1 AND (until < clock_timestamp() OR owner = $2) FOR UPDATE SKIP LOCKED
    ), taken AS (
      UPDATE by_hand l SET owner = $2, until = clock_timestamp() + $3 * interval '1 ms',
        epoch = CASE WHEN l.owner = $2 THEN l.epoch
                ELSE greatest(l.epoch + 1, (extract(epoch FROM clock_timestamp()) * 1000000)::bigint) END
      FROM free WHERE l.name = free.name RETURNING l.epoch
    ), made AS (
      INSERT INTO by_hand (name, epoch, owner, until)
      SELECT $1, (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, $2, clock_timestamp() + $3 * interval '1 ms'
      WHERE NOT EXISTS (SELECT FROM by_hand WHERE name = $1) ON CONFLICT DO NOTHING RETURNING epoch
    )
    SELECT epoch, NULL::float8 AS busy_ms FROM taken UNION ALL SELECT epoch, NULL FROM made UNION ALL
    SELECT CASE WHEN owner = $2 THEN epoch END, extract(epoch FROM until - clock_timestamp())::float8 * 1000
    FROM by_hand WHERE name = $1 AND NOT EXISTS (SELECT FROM taken)";

const RELEASE: &str = "UPDATE by_hand SET until = clock_timestamp(), owner = NULL
    WHERE name = $1 AND epoch = $2 AND owner = $3 AND set_config('synchronous_commit', 'off', true) IS NOT NULL RETURNING epoch";

#[derive(Clone, Copy)]
pub(crate) enum Protocol {
    /// Works behind every pooler.
    Unprepared,
    Prepared,
}

pub(crate) struct ByHand {
    client: Client,
    acquire: (&'static str, Statement),
    release: (&'static str, Statement),
}

impl ByHand {
    pub(crate) async fn connect(url: &str) -> Result<Self> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        Ok(Self {
            acquire: (ACQUIRE, client.prepare(ACQUIRE).await?),
            release: (RELEASE, client.prepare(RELEASE).await?),
            client,
        })
    }

    pub(crate) async fn cycle(&self, protocol: Protocol, id: usize) -> Result<()> {
        let (name, owner) = (format!("lock:order:{id}"), Uuid::new_v4().to_string());
        let epoch: i64 = self
            .query(protocol, &self.acquire, [&name, &owner, &30_000.0])
            .await?
            .try_get(0)?;
        self.query(protocol, &self.release, [&name, &epoch, &owner])
            .await
            .map(drop)
    }

    async fn query(
        &self,
        protocol: Protocol,
        (text, prepared): &(&str, Statement),
        values: [&(dyn ToSql + Sync); 3],
    ) -> Result<Row> {
        Ok(match protocol {
            Protocol::Prepared => self.client.query_one(prepared, &values).await?,
            Protocol::Unprepared => {
                let typed: Vec<(_, Type)> = values.into_iter().zip(prepared.params().iter().cloned()).collect();
                self.client.query_typed_one(text, &typed).await?
            }
        })
    }
}
