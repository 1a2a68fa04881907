//! The keys, values and commands that other clients of a Redis server can observe.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, LONG, can_acquire, current_lease, ms};
use lock_tests::{Fixture, RedisServer, eventually, eventually_blocking};

/// The maximum number of helper keys, regardless of the number of locks.
const HELPERS: usize = 4;

/// Records the library's commands with MONITOR.
pub(crate) struct Commands<'a> {
    server: &'a RedisServer,
    lines: Arc<Mutex<Vec<String>>>,
    began: Instant,
}

impl<'a> Commands<'a> {
    pub(crate) fn watch(server: &'a RedisServer) -> Commands<'a> {
        let mut stream = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
        stream.write_all(b"MONITOR\r\n").unwrap();
        let lines = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&lines);
        // The thread ends when the server closes the connection.
        std::thread::spawn(move || {
            for line in BufReader::new(stream).lines() {
                let Ok(line) = line else { return };
                seen.lock().unwrap().push(line);
            }
        });
        eventually_blocking("MONITOR is on", BELOW_DEFAULT_WAIT, || {
            !lines.lock().unwrap().is_empty()
        });
        let began = Instant::now();
        Commands { server, lines, began }
    }

    /// Discards the commands recorded so far.
    pub(crate) fn forget(&self) {
        self.seen();
    }

    /// The names of the commands that clients sent since the last call.
    pub(crate) fn seen(&self) -> Vec<String> {
        let sent = self.take().into_iter().filter(|sent| sent.by_client);
        sent.map(|sent| sent.name).collect()
    }

    /// Returns the commands that the server ran since the last call.
    fn take(&self) -> Vec<Sent> {
        static MARKS: AtomicU32 = AtomicU32::new(0);
        let mark = format!("mark-{}.", MARKS.fetch_add(1, Ordering::Relaxed));
        self.server.cli(&["ECHO", &mark]);
        let marked = || self.lines.lock().unwrap().iter().position(|line| line.contains(&mark));
        eventually_blocking("the mark is seen", BELOW_DEFAULT_WAIT, || marked().is_some());
        let end = marked().unwrap();
        let mut lines: Vec<_> = self.lines.lock().unwrap().drain(..=end).collect();
        // Each of up to two managers looks at the server when it connects, and then once a second.
        let checks = lines.extract_if(.., |line| line.ends_with(r#""INFO""#)).count();
        assert!(checks as u64 <= 2 * (self.began.elapsed().as_secs() + 2), "{checks}");
        lines
            .iter()
            .filter_map(|line| Sent::read(line))
            // A manager may open another connection at any time.
            .filter(|sent| !matches!(sent.name.as_str(), "ping" | "hello"))
            .collect()
    }
}

/// A command that the server ran.
struct Sent {
    name: String,
    /// False if a script issued the command.
    by_client: bool,
}

impl Sent {
    /// Parses a line of MONITOR: time [database client] "command" "argument" …
    fn read(line: &str) -> Option<Sent> {
        let (from, command) = line.split_once("] \"")?;
        let name = command.split('"').next()?.to_lowercase();
        let by_client = from.contains(" 127.0.0.1:");
        (by_client || from.ends_with(" lua")).then_some(Sent { name, by_client })
    }
}

fn assert_uuid_v4(token: &str) {
    let groups: Vec<_> = token.split('-').collect();
    let lengths: Vec<_> = groups.iter().map(|group| group.len()).collect();
    assert_eq!(lengths, [8, 4, 4, 4, 12], "{token}");
    assert!(token.chars().all(|c| "-0123456789abcdef".contains(c)), "{token}");
    assert!(groups[2].starts_with('4'), "the version of {token}");
    assert!(groups[3].starts_with(['8', '9', 'a', 'b']), "the variant of {token}");
}

#[tokio::test]
async fn lock_is_string_key_prefixed_with_namespace() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    for key in ["job", "order:1%3A2:3", "a b", "Größe {1}", "line\nfeed", "nul\0byte"] {
        let guard = fixture.manager().lock(key).acquire().await.unwrap();
        assert_eq!(server.cli(&["TYPE", &format!("lock:{key}")]), "string");
        guard.release().await.unwrap();
        assert!(!server.exists(&format!("lock:{key}")));
    }
    let shop = fixture.builder().namespace("shop/").connect().await.unwrap();
    let _guard = shop.lock("job").acquire().await.unwrap();
    assert!(server.exists("shop/job"));
    assert!(!server.exists("lock:job"));
}

#[tokio::test]
async fn value_contains_token_owner_function_and_time() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn job(locks: &LockManager, server: &RedisServer) -> Result<String, LockError> {
        Ok(server.get("lock:job").unwrap())
    }
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let mut tokens = std::collections::HashSet::new();
    for _ in 0..20 {
        let value = job(fixture.manager(), server).await.unwrap();
        let (token, labels) = value.split_once(' ').unwrap_or_else(|| panic!("no space in {value:?}"));
        assert_uuid_v4(token);
        assert!(tokens.insert(token.to_owned()), "{token} came twice");
        let [owner, function, time] = labels.split('\t').collect::<Vec<_>>()[..] else {
            panic!("not three parts: {labels:?}");
        };
        assert_eq!((owner, function), ("one", "behaviour::redis_layout::job"));
        assert!(time.len() == 13 && time.parse::<u64>().is_ok(), "{time}");
    }
}

#[tokio::test]
async fn value_is_constant_across_renewal_and_reentry() {
    #[distributed_lock(key = "job", ttl = "5s", renew = "50ms", reentrant, manager = locks)]
    async fn job(locks: &LockManager, server: &RedisServer, levels: u8) -> Result<String, LockError> {
        let value = server.get("lock:job").unwrap();
        let (lease, mut before) = (current_lease(), Duration::MAX);
        eventually("a renewal", BELOW_DEFAULT_WAIT, async || {
            let renewed = lease.remaining() > before;
            before = lease.remaining();
            renewed
        })
        .await;
        if levels > 0 {
            assert_eq!(Box::pin(job(locks, server, levels - 1)).await?, value);
        }
        assert_eq!(server.get("lock:job").unwrap(), value);
        Ok(value)
    }
    let fixture = Fixture::redis().await;
    job(fixture.manager(), fixture.server().unwrap(), 1).await.unwrap();
}

#[tokio::test]
async fn key_has_ttl_right_after_acquire() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    for ttl in [
        ms(100),
        ms(1234),
        Duration::from_secs(30),
        Duration::from_secs(100 * 365 * 86_400),
    ] {
        let request = fixture.manager().lock("job").ttl(ttl).never_renew();
        let guard = request.acquire().await.unwrap();
        let left = server.ttl("lock:job");
        if ttl > BELOW_DEFAULT_WAIT {
            let left = left.unwrap();
            assert!(left <= ttl && left + BELOW_DEFAULT_WAIT > ttl, "{left:?} of {ttl:?}");
        } else {
            assert!(left.is_none_or(|left| left <= ttl), "{left:?} of {ttl:?}");
        }
        assert_ne!(server.cli(&["PTTL", "lock:job"]), "-1", "the key has no ttl");
        drop(guard);
        eventually("it is free", BELOW_DEFAULT_WAIT, async || !server.exists("lock:job")).await;
    }
}

#[tokio::test]
async fn acquire_and_release_send_fixed_number_of_commands() {
    let fixture = Fixture::redis().await;
    let commands = Commands::watch(fixture.server().unwrap());
    let locks = fixture.manager();
    // The first use may load scripts.
    locks.lock("warm").acquire().await.unwrap().release().await.unwrap();
    let count = if fixture.server().unwrap().needs_scripts() {
        1
    } else {
        3
    };
    for _ in 0..5 {
        commands.forget();
        let guard = locks.lock("job").ttl(Duration::from_secs(60)).acquire().await.unwrap();
        assert_eq!(commands.seen().len(), count);
        guard.release().await.unwrap();
        assert_eq!(commands.seen().len(), 1);
    }
}

#[tokio::test]
async fn annotated_call_sends_only_acquire_and_release_commands() {
    #[distributed_lock(key = "job", ttl = "60s", manager = locks)]
    async fn job(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let fixture = Fixture::redis().await;
    let commands = Commands::watch(fixture.server().unwrap());
    job(fixture.manager()).await.unwrap();
    commands.forget();
    for _ in 0..10 {
        job(fixture.manager()).await.unwrap();
    }
    let count = if fixture.server().unwrap().needs_scripts() {
        2
    } else {
        4
    };
    assert_eq!(commands.seen().len(), 10 * count);
}

#[tokio::test]
async fn conflict_sends_only_acquire_commands() {
    let fixture = Fixture::redis().await;
    let commands = Commands::watch(fixture.server().unwrap());
    let request = fixture.another_manager().lock("job").ttl(Duration::from_secs(60));
    let _held = request.acquire().await.unwrap();
    fixture.manager().lock("warm").run(async {}).await.unwrap();
    commands.forget();
    for _ in 0..5 {
        assert!(!can_acquire(fixture.manager(), "job").await);
    }
    let count = if fixture.server().unwrap().needs_scripts() {
        1
    } else {
        3
    };
    assert_eq!(commands.seen().len(), 5 * count);
}

#[tokio::test]
async fn renewal_sends_one_command() {
    let fixture = Fixture::redis().await;
    let commands = Commands::watch(fixture.server().unwrap());
    let lock = fixture
        .manager()
        .lock("job")
        .ttl(Duration::from_secs(20))
        .renew_every(ms(100));
    let _guard = lock.acquire().await.unwrap();
    let renewals = async |times: usize| {
        let mut sent = Vec::new();
        eventually("renewals", BELOW_DEFAULT_WAIT, async || {
            sent.extend(commands.take());
            sent.iter().filter(|sent| sent.name == "pexpire").count() >= times
        })
        .await;
        sent
    };
    // The first use may load the script.
    renewals(1).await;
    let sent = renewals(10).await;
    let by_client: Vec<_> = sent
        .iter()
        .filter(|sent| sent.by_client)
        .map(|sent| &sent.name)
        .collect();
    let renewals = sent.iter().filter(|sent| sent.name == "pexpire").count();
    assert_eq!(by_client.len(), renewals, "{by_client:?}");
}

#[tokio::test]
async fn set_nx_client_and_manager_exclude_each_other() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let locks = fixture.builder().namespace("").connect().await.unwrap();

    let guard = locks.lock("job").acquire().await.unwrap();
    assert_eq!(server.cli(&["SET", "job", "theirs", "NX", "PX", "60000"]), "(nil)");
    guard.release().await.unwrap();

    assert_eq!(server.cli(&["SET", "job", "theirs", "NX", "PX", "60000"]), "OK");
    assert!(locks.lock("job").try_acquire().await.unwrap().is_none());
    let theirs = locks.inspect("job").await.unwrap().unwrap();
    assert_eq!((theirs.token(), theirs.owner()), ("theirs", ""));

    let compare_and_delete =
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
    assert_eq!(server.cli(&["EVAL", compare_and_delete, "1", "job", "theirs"]), "1");
    assert!(locks.lock("job").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn released_locks_leave_only_prefixed_helper_keys() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    for number in 0..10 {
        let guard = fixture.manager().lock(format!("job:{number}")).acquire().await.unwrap();
        let waiter = fixture
            .another_manager()
            .lock(format!("job:{number}"))
            .wait(ms(20))
            .acquire();
        assert!(waiter.await.unwrap_err().is_conflict());
        server.until_no_waiter(&format!("job:{number}")).await;
        guard.release().await.unwrap();
    }
    let left = server.keys();
    assert!(
        left.iter().all(|key| key.starts_with("lock:distributed-lock:")),
        "{left:?}"
    );
}

#[tokio::test]
async fn key_with_reserved_prefix_is_invalid() {
    let fixture = Fixture::redis().await;
    for namespace in ["", "shop:"] {
        let locks = fixture.builder().namespace(namespace).connect().await.unwrap();
        let error = locks.lock("distributed-lock:fence").acquire().await.unwrap_err();
        assert!(matches!(error, LockError::InvalidKey { .. }), "{error:?}");
        assert!(error.to_string().contains("`distributed-lock:`"), "{error}");
    }
}

#[tokio::test]
async fn helper_keys_do_not_grow_with_held_locks() {
    let fixture = Fixture::redis().await;
    let (server, manager) = (fixture.server().unwrap(), fixture.manager());
    let mut guards = Vec::new();
    for number in 0..100 {
        guards.push(manager.lock(format!("job:{number}")).ttl(LONG).acquire().await.unwrap());
    }
    let size: usize = server.cli(&["DBSIZE"]).parse().unwrap();
    assert!((100..=100 + HELPERS).contains(&size), "{size} keys");
}

#[tokio::test]
async fn helper_keys_do_not_grow_with_released_locks() {
    let fixture = Fixture::redis().await;
    let (locks, server) = (fixture.manager(), fixture.server().unwrap());
    locks.lock("first").acquire().await.unwrap().release().await.unwrap();
    let after_one = server.keys();
    assert!(after_one.len() <= 2, "{after_one:?}");
    for number in 0..50 {
        let guard = locks.lock(format!("order:{number}")).acquire().await.unwrap();
        guard.release().await.unwrap();
    }
    assert_eq!(server.keys(), after_one);
}
