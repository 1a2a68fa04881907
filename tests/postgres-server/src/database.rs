//! A database for one test, on a server that the tests of a process share: a new server takes a second.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex};

use crate::server::{PgBouncer, PostgresServer, url};

static SERVER: LazyLock<PostgresServer> = LazyLock::new(PostgresServer::start);
static COUNT: AtomicU32 = AtomicU32::new(0);
/// The databases of tests that have ended. To empty one is much faster than to create one.
static UNUSED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// An empty database. A test that changes its settings, or breaks its server, needs a [`PostgresServer`].
#[derive(Debug)]
pub struct TestDatabase {
    name: String,
    pooler: Option<PgBouncer>,
}

impl TestDatabase {
    /// A database that clients reach directly.
    #[must_use]
    #[allow(clippy::new_without_default, reason = "it starts a server")]
    pub fn new() -> Self {
        let name = format!("test_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let unused = UNUSED.lock().unwrap().pop();
        if let Some(old) = unused {
            // With a new name, what is left of the earlier test cannot connect again.
            SERVER.sql(&format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{old}';
                 ALTER DATABASE {old} RENAME TO {name}; ALTER DATABASE {name} ALLOW_CONNECTIONS true"
            ));
            SERVER.sql_in(
                &name,
                "DROP SCHEMA IF EXISTS distributed_lock, public CASCADE; CREATE SCHEMA public AUTHORIZATION shop",
            );
        } else {
            SERVER.sql(&format!("CREATE DATABASE {name} OWNER shop"));
        }
        Self { name, pooler: None }
    }

    /// A database behind a PgBouncer of its own.
    #[must_use]
    pub fn pooled() -> Self {
        let mut database = Self::new();
        database.pooler = Some(PgBouncer::to(&SERVER));
        database
    }

    /// The port of the pooler if there is one, or else that of the server.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.pooler.as_ref().map_or(SERVER.port(), PgBouncer::port)
    }

    /// The URL with [`port`](Self::port).
    #[must_use]
    pub fn url(&self) -> String {
        self.url_at(self.port())
    }

    /// The URL without the pooler.
    #[must_use]
    pub fn direct_url(&self) -> String {
        self.url_at(SERVER.port())
    }

    /// The URL with the port of a proxy.
    #[must_use]
    pub fn url_at(&self, port: u16) -> String {
        url(port, &self.name)
    }

    /// Runs SQL as the superuser. Returns a line for each row.
    pub fn sql(&self, sql: &str) -> String {
        SERVER.sql_in(&self.name, sql)
    }
}

impl Drop for TestDatabase {
    fn drop(&mut self) {
        self.pooler = None;
        SERVER.sql(&format!(
            "ALTER DATABASE {0} ALLOW_CONNECTIONS false; COMMIT;
             SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{0}'",
            self.name
        ));
        UNUSED.lock().unwrap().push(std::mem::take(&mut self.name));
    }
}
