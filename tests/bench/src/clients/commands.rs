//! The redis crate alone, sending the commands that our library sends: the limit that the library can reach.

use std::future::Future;
use std::time::Duration;

use anyhow::{Result, ensure};
use redis::Cmd;
use uuid::Uuid;

use super::{Client, Raw, TTL, name};

const FENCES: &str = "distributed-lock:fences";

/// One server.
#[derive(Clone)]
pub(crate) struct Commands {
    raw: Raw,
    delete: Delete,
}

/// How a key is deleted if it has a given value.
#[derive(Clone, Copy)]
enum Delete {
    /// From Valkey 9.0.
    DelIfEq,
    /// From Redis 8.4.
    DelEx,
    /// On all others.
    Script,
}

impl Commands {
    pub(crate) async fn open(url: &str, rtt: Duration) -> Result<Commands> {
        let raw = Raw::open(url, rtt).await?;
        let mut stream = redis::cmd("XADD");
        stream.arg(FENCES).arg("MAXLEN").arg(0).arg("*").arg("f").arg("");
        let _id: String = stream.query_async(&mut raw.connection.clone()).await?;
        for delete in [Delete::DelIfEq, Delete::DelEx] {
            let probe = delete.command(&raw, "no such key", "");
            if probe.query_async::<u64>(&mut raw.connection.clone()).await.is_ok() {
                return Ok(Commands { raw, delete });
            }
        }
        let delete = Delete::Script;
        Ok(Commands { raw, delete })
    }
}

impl Delete {
    fn command(self, raw: &Raw, key: &str, value: &str) -> Cmd {
        let mut command = match self {
            Delete::DelIfEq => redis::cmd("DELIFEQ"),
            Delete::DelEx => redis::cmd("DELEX"),
            Delete::Script => return raw.delete_command(key, value),
        };
        command.arg(key);
        if let Delete::DelEx = self {
            command.arg("IFEQ");
        }
        command.arg(value);
        command
    }
}

impl Client for Commands {
    async fn cycle(&self, key: u32) -> Result<()> {
        let (key, value) = (name(key), Uuid::new_v4().to_string());
        let mut connection = self.raw.connection.clone();

        // A pipeline goes out in one write.
        let mut acquire = redis::pipe();
        let ttl = TTL.as_millis() as u64;
        acquire.cmd("SET").arg(&key).arg(&value);
        acquire.arg("NX").arg("GET").arg("PX").arg(ttl);
        acquire
            .cmd("XADD")
            .arg(FENCES)
            .arg("NOMKSTREAM")
            .arg("MAXLEN")
            .arg("~")
            .arg(1);
        acquire.arg("*").arg("f").arg("");
        let (holder, _fence): (Option<String>, String) = acquire.query_async(&mut connection).await?;
        ensure!(holder.is_none(), "{key} is not free");

        let mut release = redis::pipe();
        release.add_command(self.delete.command(&self.raw, &key, &value));
        release.cmd("EXISTS").arg(format!("distributed-lock:queue:{key}"));
        release.arg(format!("distributed-lock:watched:{key}"));
        let (deleted, waiters): (u64, u64) = release.query_async(&mut connection).await?;
        ensure!(deleted == 1 && waiters == 0, "{key} was not ours alone");
        Ok(())
    }

    async fn enter<B: Future<Output = ()> + Send>(&self, key: u32, body: B) -> Result<()> {
        body.await;
        self.cycle(key).await
    }
}
