//! One interface for Redis and PostgreSQL, so that a fault is written once and runs on both.

use std::fmt::Debug;
use std::time::Duration;

use lock_test_postgres::PostgresServer;

use crate::server::unused_port;
use crate::{RedisServer, Topology};

/// A server that one test owns and may break. A lock's `name` includes its namespace.
pub trait Server: Debug + Send + Sync {
    /// The TCP port.
    fn port(&self) -> u16;

    /// The URL with the port of a proxy.
    fn url_at(&self, port: u16) -> String;

    /// The URL for a `LockManager`.
    fn url(&self) -> String {
        self.url_at(self.port())
    }

    /// Pauses the server with SIGSTOP. The kernel still accepts connections for it.
    fn pause(&self);

    /// Resumes the server.
    fn resume(&self);

    /// Kills the server, and waits until it is gone.
    fn kill(&mut self);

    /// Kills the server if it runs, and starts it again. Redis keeps its data only after
    /// [`Backend::start_durable`].
    fn restart(&mut self);

    /// Kills the server if it runs, and starts it without data.
    fn restart_empty(&mut self);

    /// Demotes the server, so that it refuses writes, or promotes it again. Its sessions stay open.
    fn set_read_only(&self, is_read_only: bool);

    /// Closes the connections of all clients, and returns their number.
    fn cut_sessions(&self) -> usize;

    /// Closes the connections that listen for notifications, and returns their number.
    fn cut_subscriptions(&self) -> usize;

    /// The number of connections that listen for notifications.
    fn subscriptions(&self) -> usize;

    /// Deletes all data, and keeps the sessions.
    fn clear(&self);

    /// Deletes a lock, and notifies nobody.
    fn delete_lock(&self, name: &str);

    /// Deletes all wait queues.
    fn delete_waiters(&self);

    /// Gives a lock to a holder with the value `foreign`, in place of any other.
    fn add_foreign_holder(&self, name: &str, ttl: Duration);

    /// The value of a held lock, which begins with its owner token.
    fn holder(&self, name: &str) -> Option<String>;

    /// Whether the lock is held.
    fn is_held(&self, name: &str) -> bool {
        self.holder(name).is_some()
    }

    /// The time until a held lock expires.
    fn remaining(&self, name: &str) -> Option<Duration>;

    /// The number of processes that wait for a lock of the default namespace.
    fn waiters(&self, name: &str) -> usize;

    /// The names of all held locks and wait queues in the default namespace.
    fn locks_in_use(&self) -> Vec<String>;

    /// The counter of the fencing tokens in the default namespace. Each grant changes it.
    fn fence_counter(&self) -> Option<String>;

    /// Whether the schedule with this lock of the default namespace has a recorded success.
    fn has_succeeded(&self, name: &str) -> bool;

    /// The number of jobs: waiting, running or dead.
    fn job_count(&self, namespace: &str) -> usize;

    /// Moves the successes of schedules and the times of waiting jobs in the default namespace
    /// forward, as if the server's clock had been set back.
    fn set_clock_back(&self, by: Duration);
}

/// The parameter of a test with [`on_each_server`](crate::on_each_server).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// One Redis server.
    Redis,
    /// One PostgreSQL server.
    Postgres,
}

impl Backend {
    /// Starts a server.
    pub fn start(self) -> Box<dyn Server> {
        match self {
            Self::Redis => Box::new(RedisServer::start()),
            Self::Postgres => Box::new(PostgresServer::start()),
        }
    }

    /// Starts a server that persists every write before it replies.
    pub fn start_durable(self) -> Box<dyn Server> {
        match self {
            Self::Redis => Box::new(RedisServer::start_with(|config| {
                config.set("appendonly", "yes").set("appendfsync", "always");
            })),
            Self::Postgres => self.start(),
        }
    }

    /// The topology for [`Fixture::remote`](crate::Fixture::remote).
    pub fn topology(self) -> Topology {
        match self {
            Self::Redis => Topology::Redis,
            Self::Postgres => Topology::Postgres,
        }
    }

    /// A text that all requests about jobs contain, and no others.
    pub fn job_requests(self) -> &'static str {
        match self {
            Self::Redis => "{queue:",
            Self::Postgres => r#""names":["jobs "#,
        }
    }
}

impl Server for RedisServer {
    fn port(&self) -> u16 {
        self.port()
    }

    fn url_at(&self, port: u16) -> String {
        format!("redis://127.0.0.1:{port}")
    }

    fn pause(&self) {
        self.pause();
    }

    fn resume(&self) {
        self.resume();
    }

    fn kill(&mut self) {
        self.kill();
    }

    fn restart(&mut self) {
        self.restart();
    }

    fn restart_empty(&mut self) {
        self.kill();
        self.delete_aof();
        self.restart();
    }

    fn set_read_only(&self, is_read_only: bool) {
        if is_read_only {
            // This master does not exist.
            self.cli(&["REPLICAOF", "127.0.0.1", &unused_port().to_string()]);
        } else {
            self.cli(&["REPLICAOF", "NO", "ONE"]);
        }
    }

    fn cut_sessions(&self) -> usize {
        self.cli(&["CLIENT", "KILL", "USER", "default"]).parse().unwrap()
    }

    fn cut_subscriptions(&self) -> usize {
        self.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]).parse().unwrap()
    }

    fn subscriptions(&self) -> usize {
        self.cli(&["CLIENT", "LIST", "TYPE", "pubsub"]).lines().count()
    }

    fn clear(&self) {
        self.cli(&["FLUSHALL"]);
    }

    fn delete_lock(&self, name: &str) {
        self.cli(&["DEL", name]);
    }

    fn delete_waiters(&self) {
        for queue in self.cli(&["KEYS", "*distributed-lock:waiters:*"]).lines() {
            self.cli(&["DEL", queue]);
        }
    }

    fn add_foreign_holder(&self, name: &str, ttl: Duration) {
        self.cli(&["SET", name, "foreign", "PX", &ttl.as_millis().to_string()]);
    }

    fn holder(&self, name: &str) -> Option<String> {
        self.get(name)
    }

    fn remaining(&self, name: &str) -> Option<Duration> {
        self.ttl(name)
    }

    fn waiters(&self, name: &str) -> usize {
        self.queue_length(name.strip_prefix("lock:").expect("the default namespace"))
    }

    fn locks_in_use(&self) -> Vec<String> {
        let mut keys = self.keys();
        keys.retain(|key| key != "lock:distributed-lock:fences");
        keys
    }

    fn fence_counter(&self) -> Option<String> {
        let info = self
            .try_cli(&["XINFO", "STREAM", "lock:distributed-lock:fences"])
            .ok()?;
        let mut lines = info.lines().skip_while(|line| *line != "last-generated-id");
        lines.nth(1).map(str::to_owned)
    }

    fn has_succeeded(&self, name: &str) -> bool {
        let record = name.replacen("lock:", "lock:distributed-lock:success:{*}:", 1);
        !self.cli(&["KEYS", &record]).is_empty()
    }

    fn job_count(&self, namespace: &str) -> usize {
        let payloads = format!("{namespace}distributed-lock:{{queue:{namespace}}}:payloads");
        self.cli(&["HLEN", &payloads]).parse().unwrap()
    }

    fn set_clock_back(&self, by: Duration) {
        let script = "local queue = 'lock:distributed-lock:{queue:lock:}:'
            for _, key in ipairs(redis.call('KEYS', 'lock:distributed-lock:success:*')) do
              local tick, rest = string.match(redis.call('GET', key), '(%d+)(.*)')
              redis.call('SET', key, string.format('%.0f', tick + ARGV[1]) .. rest)
            end
            for _, id in ipairs(redis.call('ZRANGE', queue .. 'pending', 0, -1)) do
              local record = cjson.decode(redis.call('HGET', queue .. 'jobs', id))
              record.stored, record.due = record.stored + ARGV[1], record.due + ARGV[1]
              redis.call('HSET', queue .. 'jobs', id, cjson.encode(record))
              redis.call('ZADD', queue .. 'pending', record.due, id)
              redis.call('ZADD', queue .. 'heads', 'XX', record.due, id)
            end";
        self.cli(&["EVAL", script, "0", &by.as_millis().to_string()]);
    }
}

/// The rows of the leases that have not expired.
const HOLDERS: &str = "distributed_lock.holder WHERE until > now()";
/// The rows of the waiters whose positions have not expired.
const WAITERS: &str = "distributed_lock.waiter WHERE (until > now()) IS NOT FALSE";
/// The query of [`Server::locks_in_use`]. Expired rows stay until the next request or sweep.
pub(crate) const LOCKS_IN_USE: &str = "SELECT name FROM distributed_lock.holder WHERE until > now()
    UNION SELECT name FROM distributed_lock.waiter WHERE (until > now()) IS NOT FALSE";
const SESSIONS: &str = "pg_stat_activity WHERE usename = 'shop'";
const LISTENS: &str = "query LIKE 'LISTEN%' AND state = 'idle'";

impl Server for PostgresServer {
    fn port(&self) -> u16 {
        self.port()
    }

    fn url_at(&self, port: u16) -> String {
        self.url_at(port)
    }

    fn pause(&self) {
        self.pause();
    }

    fn resume(&self) {
        self.resume();
    }

    fn kill(&mut self) {
        self.kill();
    }

    fn restart(&mut self) {
        self.kill();
        self.restart();
    }

    fn restart_empty(&mut self) {
        // A running manager does not create the schema again.
        self.restart_with_only(&format!("SET ROLE shop; {}", lock_runtime::postgres::SCHEMA));
    }

    fn set_read_only(&self, is_read_only: bool) {
        self.sql(&format!(
            "ALTER SYSTEM SET default_transaction_read_only = {is_read_only}"
        ));
        self.sql("SELECT pg_reload_conf()");
        let is_applied = || self.sql("SELECT current_setting('transaction_read_only')::boolean::text");
        crate::eventually_blocking("the setting applies", crate::TIMEOUT, || {
            is_applied() == is_read_only.to_string()
        });
    }

    fn cut_sessions(&self) -> usize {
        rows(self, &format!("SELECT pg_terminate_backend(pid) FROM {SESSIONS}")).len()
    }

    fn cut_subscriptions(&self) -> usize {
        rows(
            self,
            &format!("SELECT pg_terminate_backend(pid) FROM {SESSIONS} AND {LISTENS}"),
        )
        .len()
    }

    fn subscriptions(&self) -> usize {
        rows(self, &format!("SELECT pid FROM {SESSIONS} AND {LISTENS}")).len()
    }

    fn clear(&self) {
        let tables = ["holder", "waiter", "horizon", "expiring_value", "job", "namespace"];
        // Unlike `TRUNCATE`, this cannot deadlock with a request.
        for table in tables {
            rows(self, &format!("DELETE FROM distributed_lock.{table}"));
        }
        rows(self, "SELECT setval('distributed_lock.fence', 1)");
    }

    fn delete_lock(&self, name: &str) {
        rows(
            self,
            &format!("DELETE FROM distributed_lock.holder WHERE name = '{name}'"),
        );
    }

    fn delete_waiters(&self) {
        rows(self, "DELETE FROM distributed_lock.waiter");
    }

    fn add_foreign_holder(&self, name: &str, ttl: Duration) {
        let ttl = ttl.as_millis();
        // The advisory lock is the one that orders the library's requests for this name.
        self.sql(&format!(
            "SELECT pg_advisory_xact_lock(1819239275, hashtext('{name}'));
            DELETE FROM distributed_lock.holder WHERE name = '{name}';
            INSERT INTO distributed_lock.holder VALUES ('{name}', gen_random_uuid(), 'foreign', 'exclusive',
                distributed_lock.epoch_us(clock_timestamp()), {ttl}, false, clock_timestamp() + '{ttl} ms')"
        ));
    }

    fn holder(&self, name: &str) -> Option<String> {
        rows(self, &format!("SELECT value FROM {HOLDERS} AND name = '{name}'")).pop()
    }

    fn remaining(&self, name: &str) -> Option<Duration> {
        let query = format!("SELECT extract(epoch FROM until - now()) FROM {HOLDERS} AND name = '{name}'");
        Some(Duration::from_secs_f64(rows(self, &query).pop()?.parse().unwrap()))
    }

    fn waiters(&self, name: &str) -> usize {
        rows(self, &format!("SELECT token FROM {WAITERS} AND name = '{name}'")).len()
    }

    fn locks_in_use(&self) -> Vec<String> {
        rows(self, LOCKS_IN_USE)
    }

    fn fence_counter(&self) -> Option<String> {
        rows(self, "SELECT last_value FROM distributed_lock.fence").pop()
    }

    fn has_succeeded(&self, name: &str) -> bool {
        let records = "distributed_lock.expiring_value WHERE kind = 'success'";
        !rows(self, &format!("SELECT key FROM {records} AND key = '{name}'")).is_empty()
    }

    fn job_count(&self, namespace: &str) -> usize {
        rows(
            self,
            &format!("SELECT id FROM distributed_lock.job WHERE namespace = '{namespace}'"),
        )
        .len()
    }

    fn set_clock_back(&self, by: Duration) {
        let ms = by.as_millis();
        self.sql(&format!(
            "UPDATE distributed_lock.expiring_value
                SET value = (split_part(value, ' ', 1)::bigint + {ms}) || substr(value, strpos(value, ' '))
                WHERE kind = 'success';
            UPDATE distributed_lock.job SET stored_at = stored_at + '{ms} ms', state_at = state_at + '{ms} ms',
                due_at = due_at + '{ms} ms', ready_at = ready_at + '{ms} ms' WHERE state = 'waiting'"
        ));
    }
}

/// Returns the rows of a query. There are none until a client has installed the schema.
fn rows(server: &PostgresServer, query: &str) -> Vec<String> {
    match server.try_sql(query) {
        Ok(rows) => rows.lines().map(str::to_owned).collect(),
        Err(error) if error.contains(&lock_test_postgres::in_schema(r#"relation "distributed_lock."#)) => Vec::new(),
        Err(error) => panic!("{query}: {error}"),
    }
}
