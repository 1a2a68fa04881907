//! The settings of a manager, and the connection to its backend.

use std::error::Error;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::unconstrained;
use tracing::instrument::WithSubscriber;

use crate::backend::net::credentials::Credentials;
#[cfg(feature = "simulation")]
use crate::backend::net::stream::Network;
use crate::backend::net::tls::Tls;
use crate::backend::settings::BackendSettings;
use crate::backend::url::{self, BackendAddress};
use crate::context::{ManagerContext, default_owner};
use crate::error::LockError;
use crate::key::Key;
use crate::manager::{LockManager, ManagerInner};
use crate::options::{MAX_DURATION, check_ttl};

/// How long [`LockManagerBuilder::connect`] waits for the backend; its documentation promises an answer within 5 s.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The settings of a [`LockManager`], from [`LockManager::builder`].
///
/// ```
/// # async fn example() -> Result<(), lock_runtime::LockError> {
/// use lock_runtime::LockManager;
/// use std::time::Duration;
///
/// let locks = LockManager::builder()
///     .url("memory://")
///     .namespace("shop:")
///     .default_ttl(Duration::from_secs(10))
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "a builder does nothing before it connects"]
#[derive(Clone)]
pub struct LockManagerBuilder {
    address: Option<BackendAddress>,
    settings: BackendSettings,
    redact_keys: bool,
    hand_off: bool,
    owner: Option<String>,
    default_wait: Option<Duration>,
    #[cfg(feature = "queue")]
    queue: crate::queue_settings::QueueSettings,
}

impl Default for LockManagerBuilder {
    fn default() -> Self {
        Self {
            address: None,
            settings: BackendSettings::default(),
            redact_keys: false,
            hand_off: true,
            owner: None,
            default_wait: None,
            #[cfg(feature = "queue")]
            queue: crate::queue_settings::QueueSettings::default(),
        }
    }
}

// Not derived: the URL may contain a password.
impl std::fmt::Debug for LockManagerBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LockManagerBuilder")
            .field("namespace", &self.settings.namespace)
            .field("owner", &self.owner)
            .field("default_ttl", &self.settings.default_ttl)
            .field("default_wait", &self.default_wait)
            .finish_non_exhaustive()
    }
}

impl LockManagerBuilder {
    /// Sets the URL of the backend, such as `redis://127.0.0.1:6379`. The page [`servers`](crate::guide::servers) lists all
    /// forms. Required, unless [`redlock`](Self::redlock) is set.
    pub fn url(mut self, url: impl Into<String>) -> Self {
        self.address = Some(BackendAddress::Url(url.into()));
        self
    }

    /// Stores the locks on a majority of independent servers. Takes the URL of each server: `redis://`, `rediss://` or
    /// `unix://`. Replaces [`url`](Self::url).
    ///
    /// If all servers have the same user, password and database, the URL `redlock://host:port,host:port,host:port` does the
    /// same.
    pub fn redlock<U: Into<String>>(mut self, urls: impl IntoIterator<Item = U>) -> Self {
        self.address = Some(BackendAddress::Redlock(urls.into_iter().map(Into::into).collect()));
        self
    }

    /// Sets how many replicas must confirm a new lease before it is granted (Redis command `WAIT`). Default: 0.
    ///
    /// If fewer confirm it in time, the lock is released, and the call returns [`LockError::Unavailable`].
    ///
    /// A failover loses fewer locks with this, but it can still lose one: a replica that does not have the lock may become
    /// the master. Protect important data with the [fence](crate::Fence). `memory://`, PostgreSQL and independent servers (redlock) do
    /// not support this option.
    pub fn min_replicas(mut self, replicas: usize) -> Self {
        self.settings.min_replicas = replicas;
        self
    }

    /// Sets a `postgres://` URL that leads to the same database as [`url`](Self::url), but not through a pooler in transaction
    /// mode. The manager opens one connection there, on which it learns of releases at once.
    ///
    /// Behind a pooler and without this URL, waiters look again every 500 ms. Without a pooler you do not need it.
    #[cfg(feature = "postgres")]
    pub fn notifications_url(mut self, url: impl Into<String>) -> Self {
        self.settings.notifications_url = Some(url.into());
        self
    }

    /// Sets the certificates for `rediss://` and `postgres://`. Default: the certificate authorities that the system trusts.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.settings.tls = Some(tls);
        self
    }

    /// Calls `credentials` for the user and the password of each new connection, instead of taking them from the URL. This
    /// is for passwords that change, such as the tokens of AWS IAM or Microsoft Entra ID.
    ///
    /// ```no_run
    /// # async fn token() -> Result<String, std::io::Error> { Ok(String::new()) }
    /// # async fn example() -> Result<(), lock_runtime::LockError> {
    /// let locks = lock_runtime::LockManager::builder()
    ///     .url("rediss://cache.example:6379")
    ///     .credentials(|| async { Ok(("locker", token().await?)) })
    ///     .connect()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If the server refuses the password, the manager calls `credentials` again, at once and then after growing delays, for
    /// up to 3 s. So a password that has just changed fails no call. If `credentials` returns an error, panics, or takes
    /// longer than 3 s, the backend is unavailable ([`LockError::Unavailable`]) until the next connection succeeds.
    ///
    /// The future must not block: it runs on the background thread of the manager, which also renews the leases. Several of
    /// these futures may run at the same time, and the manager may drop one before it ends.
    ///
    /// All connections use these credentials: to one server, to the master behind sentinels, to each node of a cluster, and
    /// to each independent server. Sentinels use `sentinel_user` and `sentinel_password` from the URL; if these are missing
    /// and a sentinel requires a password, it gets these credentials, too. `memory://` does not call `credentials`.
    pub fn credentials<F, A, U, P>(mut self, credentials: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = Result<(U, P), Box<dyn Error + Send + Sync>>> + Send + 'static,
        U: Into<String>,
        P: Into<String>,
    {
        self.settings.credentials = Some(Credentials::new(credentials));
        self
    }

    /// Opens a connection on each tokio runtime that uses this manager more than once. Default: true, but false in programs
    /// that are built with `panic = "abort"`.
    ///
    /// Acquires and releases then run on the runtime of the caller, which is faster than the background thread of the
    /// manager. With independent servers (redlock), it is one connection to each server. With PostgreSQL, there are none.
    ///
    /// Set this to false if a runtime was built without `enable_io`. Tokio panics when a connection is opened there. The
    /// manager catches this panic and does not try again, but the panic hook of the program reports it.
    pub fn connection_per_runtime(mut self, per_runtime: bool) -> Self {
        self.settings.runtime_connections = per_runtime;
        self
    }

    /// Passes a lease to the next waiter in this process, without a request to the backend. Default: true.
    ///
    /// Each waiter gets a new fence; the token in the backend stays the same. After the backend has granted a lease, it is
    /// passed on for 100 ms, to at most 63 callers, and to no more than were waiting at that moment. Independent servers
    /// (redlock) and PostgreSQL do not support this.
    ///
    /// Set this to false if each caller needs its own token, or if processes must get the lock in the order in which they
    /// came.
    pub fn hand_off(mut self, hand_off: bool) -> Self {
        self.hand_off = hand_off;
        self
    }

    /// Leaves a busy lock free now and then, for clients of other libraries. Default: true if the [`namespace`](Self::namespace) is
    /// empty.
    ///
    /// A release passes the lock to the next waiter of this library in one step, so a client that polls, such as `Lock` of redis-py,
    /// never finds it free. With this setting, an exclusive lock that always has waiters stays free for 110 ms after every 1.6 s, which
    /// costs 7 % of its throughput. Only for one Redis server, sentinels and clusters: other backends have no such queue or clients.
    pub fn turns_for_pollers(mut self, turns: bool) -> Self {
        self.settings.turns_for_pollers = Some(turns);
        self
    }

    /// Writes a hash in place of the key in spans and events. Default: false.
    ///
    /// A key has the same hash until the process ends. Errors still contain the key itself.
    pub fn redact_keys(mut self, redact: bool) -> Self {
        self.redact_keys = redact;
        self
    }

    /// Limits how many calls are stored at the same time (`on_conflict = "queue"`), without the dead letters. Default:
    /// 10,000,000.
    ///
    /// Above the limit, a call whose lock is taken returns [`LockError::QueueFull`].
    #[cfg(feature = "queue")]
    pub fn max_queued_calls(mut self, calls: u64) -> Self {
        self.queue.max_calls = calls;
        self
    }

    /// Limits the size of a stored call: the bytes of its JSON, with the names of the function and its parameters. Default:
    /// 1 MiB.
    ///
    /// A larger call whose lock is taken returns [`LockError::CallTooLarge`].
    #[cfg(feature = "queue")]
    pub fn max_call_size(mut self, bytes: usize) -> Self {
        self.queue.max_payload_bytes = bytes;
        self
    }

    /// Passes the context of a distributed trace from the caller of a stored call to the worker that runs it. Default: no
    /// context is passed.
    #[cfg(feature = "queue")]
    pub fn trace_propagation(mut self, propagation: impl crate::queue_settings::TracePropagation) -> Self {
        self.queue.propagation = Some(Arc::new(propagation));
        self
    }

    /// For a manager that acquires no locks. It can list and release those of independent servers that may not vote yet.
    #[cfg(feature = "cli-core")]
    pub(crate) fn operator(mut self) -> Self {
        self.settings.is_operator = true;
        self
    }

    /// Uses a simulated network. The manager then runs on the runtime of the caller, and uses its clock.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    pub fn network(mut self, network: Arc<dyn Network>) -> Self {
        self.settings.network = Some(network);
        self
    }

    /// Sets the prefix of every key and channel in the backend. Default: `lock:`.
    ///
    /// Processes share a lock if they use the same namespace and the same key. Split the two in the same way everywhere: `"shop:"`
    /// with `"order:1"`, and `""` with `"shop:order:1"`, are the same lock, but their fences are not comparable, and a release on one
    /// side does not wake the waiters of the other.
    ///
    /// The empty namespace is allowed. It is for clients that follow the lock pattern of the Redis documentation: they and
    /// this library then exclude each other. A hash tag must be complete, as in `{shop}:`.
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.settings.namespace = namespace.into();
        self
    }

    /// Sets the label that is stored with each lock, for operators. Default: the host name and the process id, as in
    /// `web-1:4711`.
    ///
    /// The label has at most 256 bytes and no control characters. Do not put a secret into it.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = Some(owner.into());
        self
    }

    /// Sets how long a lease lives without renewal, for calls that set no `ttl`. Default: 30 s. At least 100 ms.
    ///
    /// With independent servers (redlock), a server that has lost its data grants no lock until the longest ttl in use is
    /// over. If too few of the other servers know that ttl, the server waits at least for `default_ttl`.
    pub fn default_ttl(mut self, ttl: Duration) -> Self {
        self.settings.default_ttl = ttl;
        self
    }

    /// Sets how long a call waits for a lock that somebody else holds, and for a backend that is unavailable, if the call
    /// sets no `wait`.
    ///
    /// Default: 10 s for the backend, and for the lock the longer of 10 s and the call's `ttl` + 5 s. So a call outlasts a
    /// holder that was killed, if both use the same `ttl`. Calls with `on_conflict = "skip"` wait for the backend only.
    pub fn default_wait(mut self, wait: Duration) -> Self {
        self.default_wait = Some(wait);
        self
    }

    /// Checks the settings, and connects with the first call. Use this for a program that may start before its server.
    ///
    /// Until the server is there, calls return an error with [`is_unavailable`](LockError::is_unavailable). They also return
    /// the errors that [`connect`](Self::connect) would return, for a replica, an old version or a wrong password. When the
    /// cause is gone, calls work without a restart.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] or [`LockError::InvalidUrl`], with what to write instead.
    pub fn connect_lazy(self) -> Result<LockManager, LockError> {
        let invalid = |option, reason: &str| LockError::invalid_option(None, option, reason);
        check_ttl(self.settings.default_ttl).map_err(|reason| invalid("default_ttl", &reason))?;
        if self.default_wait > Some(MAX_DURATION) {
            return Err(invalid("default_wait", "it is over 100 years; write a shorter time"));
        }
        let owner = self.owner.unwrap_or_else(default_owner);
        if owner.len() > 256 || owner.chars().any(char::is_control) {
            return Err(invalid(
                "owner",
                "a label has at most 256 bytes and no control characters",
            ));
        }
        if !has_complete_hash_tag(&self.settings.namespace) {
            return Err(invalid(
                "namespace",
                "it has a `{` without a complete hash tag; write `{shop}:`, or leave the `{` out",
            ));
        }
        let Some(address) = self.address else {
            return Err(invalid(
                "url",
                "it is missing; write `.url(\"redis://127.0.0.1:6379\")`",
            ));
        };
        let (backend, clock_source) = url::open(&address, &self.settings)?;
        // Here, because the thread that creates the manager is mostly the main thread; the first call may come from another.
        crate::background::exit::wait_at_thread_exit();
        let mut context = ManagerContext::new(
            backend,
            self.settings.namespace,
            owner,
            self.settings.default_ttl,
            self.default_wait,
            self.redact_keys,
        );
        context.hand_off = self.hand_off;
        #[cfg(feature = "queue")]
        {
            context.queue = self.queue;
        }
        Ok(LockManager(Arc::new(ManagerInner::new(context, clock_source))))
    }

    /// Checks the settings and connects.
    ///
    /// # Errors
    ///
    /// Within 5 s: [`LockError::InvalidOption`] or [`LockError::InvalidUrl`] with what to write instead, or
    /// [`LockError::Unavailable`] with the cause.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: if the future is dropped, the connection is closed.
    pub async fn connect(self) -> Result<LockManager, LockError> {
        let manager = self.connect_lazy()?;
        let backend = Arc::clone(&manager.0.context.backend);
        let background = manager.0.background(&Key::from(""))?;
        // In a task, so that a connection that is being opened is kept. The caller's subscriber gets the warnings of the check.
        let check = async move { backend.check(CONNECT_TIMEOUT).await };
        match unconstrained(background.spawn(check.with_current_subscriber())).await {
            Ok(result) => result?,
            Err(error) => {
                return Err(LockError::backend(
                    None,
                    "the connection attempt was interrupted; try again",
                    Some(error.into()),
                ));
            }
        }
        Ok(manager)
    }
}

impl LockManager {
    /// Connects to the backend at `url`, such as `redis://127.0.0.1:6379`. The page [`servers`](crate::guide::servers) lists
    /// all forms.
    ///
    /// # Errors
    ///
    /// Within 5 s: [`LockError::InvalidUrl`] if a part of the URL is wrong, such as the user, the password or the database;
    /// [`LockError::Unavailable`] if no server answers there. The text names the part of the URL.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: if the future is dropped, the connection is closed.
    pub async fn connect(url: impl Into<String>) -> Result<Self, LockError> {
        Self::builder().url(url).connect().await
    }

    /// Creates a manager that connects with the first call, for a program that may start before its server. See
    /// [`LockManagerBuilder::connect_lazy`].
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidUrl`], with what to write instead.
    pub fn connect_lazy(url: impl Into<String>) -> Result<Self, LockError> {
        Self::builder().url(url).connect_lazy()
    }

    /// Returns a builder, to set a namespace, an owner label, defaults and more.
    pub fn builder() -> LockManagerBuilder {
        LockManagerBuilder::default()
    }
}

/// Returns true if a key behind the namespace cannot change the hash tag (Redis Cluster specification). Only then do a lock
/// and its helper keys have the same slot.
fn has_complete_hash_tag(namespace: &str) -> bool {
    match namespace.split_once('{') {
        None => true,
        Some((_, rest)) => rest.find('}').is_some_and(|end| end > 0),
    }
}
