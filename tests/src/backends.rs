//! Fixtures that run one test on every backend.

use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use lock_runtime::store::LockStore;
use lock_runtime::{LockManager, LockManagerBuilder};
use lock_test_postgres::TestDatabase;

use crate::acl::acl_rules;
use crate::any_server::LOCKS_IN_USE;
use crate::{Backend, Proxy, RedisServer, Remote, Server, Topology};

/// The environment variable that names the backends of [`each_backend`], with commas between them.
pub const BACKENDS: &str = "LOCK_TESTS_BACKENDS";

/// A fresh backend, with two managers on it.
#[derive(Debug)]
pub struct Fixture {
    name: &'static str,
    url: String,
    builder: LockManagerBuilder,
    managers: [LockManager; 2],
    // Declared after the managers, which still send requests when they are dropped.
    servers: Servers,
}

#[derive(Debug)]
enum Servers {
    None,
    Redis(RedisServer),
    Postgres(TestDatabase),
    Remote(Remote),
}

impl Fixture {
    /// The backend's name: `memory`, or a [`Topology::name`].
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// A manager with default settings and the owner `one`.
    pub fn manager(&self) -> &LockManager {
        &self.managers[0]
    }

    /// A second manager on the same backend, with the owner `two`. It stands for another process.
    pub fn another_manager(&self) -> &LockManager {
        &self.managers[1]
    }

    /// A builder for one more manager on the same locks.
    pub fn builder(&self) -> LockManagerBuilder {
        self.builder.clone()
    }

    /// The URL of the backend. A store has none.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The Redis server behind it, if there is exactly one.
    pub fn server(&self) -> Option<&RedisServer> {
        match &self.servers {
            Servers::Redis(server) | Servers::Remote(Remote::Redis(_, server)) => Some(server),
            _ => None,
        }
    }

    /// The proxies of a [remote](Fixture::remote) fixture; others have none.
    pub fn proxies(&self) -> &[Proxy] {
        match &self.servers {
            Servers::Remote(remote) => remote.proxies(),
            _ => &[],
        }
    }

    /// A fixture on its own servers, with a round-trip time of `rtt`.
    pub async fn remote(topology: Topology, rtt: Duration) -> Fixture {
        let remote = Remote::start(topology, rtt);
        Fixture::new(topology.name(), remote.url(), Servers::Remote(remote)).await
    }

    /// A fixture on a new in-memory store.
    pub async fn memory() -> Fixture {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let url = format!("memory://fixture-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        Fixture::new("memory", url, Servers::None).await
    }

    /// A fixture on a Redis server of its own.
    pub async fn redis() -> Fixture {
        let server = RedisServer::start();
        Fixture::new("redis", server.url(), Servers::Redis(server)).await
    }

    /// A fixture on a Redis server of its own, as a user with only the commands that the guide lists.
    /// That user has all keys and channels, because tests choose their namespaces.
    pub async fn redis_with_smallest_acl() -> Fixture {
        let server = RedisServer::start();
        let mut command = vec!["ACL", "SETUSER", "locker"];
        for row in ["| `shared`, `permits`", "| [`LockManager::holders`]", "| jobs"] {
            command.extend(acl_rules(row));
        }
        command.extend(["allkeys", "allchannels"]);
        server.cli(&command);
        let url = server.url_with("locker:secret@", "");
        Fixture::new("redis-acl", url, Servers::Redis(server)).await
    }

    /// A fixture on this backend. Its PostgreSQL server is shared, so the test must not break it.
    pub async fn of(backend: Backend) -> Fixture {
        fixture_named(backend.topology().name()).await
    }

    /// A fixture on a server that the test keeps, so that it can break it.
    pub async fn on(server: &dyn Server) -> Fixture {
        Fixture::new("own server", server.url(), Servers::None).await
    }

    /// A fixture on a PostgreSQL database of its own.
    pub async fn postgres() -> Fixture {
        Fixture::on_database("postgres", TestDatabase::new()).await
    }

    /// A fixture on PostgreSQL behind PgBouncer in transaction mode, without a `notifications_url`.
    pub async fn pgbouncer() -> Fixture {
        Fixture::on_database("pgbouncer", TestDatabase::pooled()).await
    }

    /// A fixture on a store. Each call of `connect` returns a new client.
    pub async fn on_store<S: LockStore>(name: &'static str, connect: impl AsyncFn() -> S) -> Fixture {
        let builder = async || LockManager::builder().store(connect().await);
        let manager = async |owner: &str| {
            builder()
                .await
                .owner(owner)
                .connect()
                .await
                .expect("the options are valid")
        };
        Fixture {
            name,
            url: String::new(),
            builder: builder().await,
            managers: [manager("one").await, manager("two").await],
            servers: Servers::None,
        }
    }

    /// The PostgreSQL database behind it, if there is one.
    pub fn database(&self) -> Option<&TestDatabase> {
        match &self.servers {
            Servers::Postgres(database) | Servers::Remote(Remote::Postgres(_, database)) => Some(database),
            _ => None,
        }
    }

    /// See [`Server::locks_in_use`]. A backend without a single server shows only its held locks.
    pub async fn locks_in_use(&self) -> Vec<String> {
        match (self.server(), self.database()) {
            (Some(server), _) => server.locks_in_use(),
            (_, Some(database)) => database.sql(LOCKS_IN_USE).lines().map(str::to_owned).collect(),
            _ => {
                let holders = self.manager().holders("");
                holders.map(|holder| holder.unwrap().key().to_string()).collect().await
            }
        }
    }

    /// A fixture on a database that may already have a schema and rows.
    pub async fn on_database(name: &'static str, database: TestDatabase) -> Fixture {
        Fixture::new(name, database.url(), Servers::Postgres(database)).await
    }

    async fn new(name: &'static str, url: String, servers: Servers) -> Fixture {
        let manager = async |owner: &str| {
            let builder = LockManager::builder().url(&url).owner(owner);
            builder
                .connect()
                .await
                .unwrap_or_else(|error| panic!("no manager on {name}: {error}"))
        };
        let managers = [manager("one").await, manager("two").await];
        Fixture {
            name,
            builder: LockManager::builder().url(&url),
            url,
            managers,
            servers,
        }
    }
}

/// Runs `test` on the in-process backend, on Redis and on PostgreSQL, one after the other, each
/// fresh. [`BACKENDS`] chooses others.
///
/// ```text
/// #[tokio::test]
/// async fn held_lock_is_refused() {
///     each_backend(async |fixture| {
///         let _guard = fixture.manager().lock("job").acquire().await.unwrap();
///         assert!(fixture.another_manager().lock("job").try_acquire().await.unwrap().is_none());
///     })
///     .await;
/// }
/// ```
pub async fn each_backend(test: impl AsyncFn(Fixture)) {
    on_each_backend(&|fixture| Box::pin(test(fixture))).await;
}

/// Not generic, so that it is compiled once and not for each test.
async fn on_each_backend<'a>(test: &dyn Fn(Fixture) -> LocalBoxFuture<'a, ()>) {
    let chosen = std::env::var(BACKENDS);
    for name in chosen.as_deref().unwrap_or("memory,redis,postgres").split(',') {
        let _name = NamedInPanics(name);
        test(fixture_named(name).await).await;
    }
}

/// Runs `test` on each [`Topology`], with a round-trip time of `rtt`.
pub async fn each_topology(rtt: Duration, test: impl AsyncFn(Fixture)) {
    for topology in Topology::ALL {
        let _name = NamedInPanics(topology.name());
        test(Fixture::remote(topology, rtt).await).await;
    }
}

/// Boxed, so that it is compiled once and not for each test.
fn fixture_named(name: &str) -> Pin<Box<dyn Future<Output = Fixture> + Send>> {
    match name {
        "memory" => Box::pin(Fixture::memory()),
        "redis" => Box::pin(Fixture::redis()),
        "redis-acl" => Box::pin(Fixture::redis_with_smallest_acl()),
        "postgres" => Box::pin(Fixture::on_database("postgres", TestDatabase::recycled())),
        "pgbouncer" => Box::pin(Fixture::pgbouncer()),
        _ => panic!("there is no backend `{name}`; write memory, redis, redis-acl, postgres or pgbouncer"),
    }
}

/// Prints the backend's name if the test panics.
struct NamedInPanics<'a>(&'a str);

impl Drop for NamedInPanics<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("it failed on the backend {}", self.0);
        }
    }
}
