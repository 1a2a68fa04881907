//! A Redis user with only the permissions that the permission error lists.

use std::collections::BTreeSet;
use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::common::{LONG, ms};
use lock_tests::{RedisServer, TIMEOUT, eventually, spawn, until_renewed, within};

use crate::support::{CALL_TIMEOUT, redis, until_subscribed, works};

/// The commands that locks need.
const COMMANDS: [&str; 8] = ["EVAL", "EVALSHA", "GET", "SET", "DEL", "PTTL", "PEXPIRE", "XADD"];
/// The commands that wake-ups need.
const WAKE_UPS: [&str; 3] = ["PUBLISH", "SUBSCRIBE", "UNSUBSCRIBE"];
/// The commands that the wait queue needs. Locks also work without them.
const WAIT_QUEUE: [&str; 5] = ["TIME", "EXISTS", "ZADD", "ZREM", "ZRANGE"];
/// The commands for direct grants, checks of the server and replicas. Locks also work without them.
const OPTIONAL: [&str; 3] = ["PUBSUB|NUMSUB", "INFO", "WAIT"];
const KEYS: &str = "~lock:*";
const CHANNELS: &str = "&lock:*";

/// Connects as a user that has only these commands and other ACL rules.
async fn user(server: &RedisServer, commands: &[&str], others: &[&str]) -> LockManager {
    let allowed: Vec<String> = commands.iter().map(|command| format!("+{command}")).collect();
    // Before Redis 7, a user without rules has all channels.
    let mut rules = vec!["ACL", "SETUSER", "locker", "reset", "resetchannels", "on", ">secret"];
    rules.extend(allowed.iter().map(String::as_str));
    rules.extend(others);
    server.cli(&rules);
    LockManager::connect(server.url_with("locker:secret@", ""))
        .await
        .expect("the user may connect")
}

/// Connects as a user with the minimal permissions.
async fn minimal_user(server: &RedisServer) -> LockManager {
    let commands = [&COMMANDS[..], &WAKE_UPS[..], &WAIT_QUEUE[..], &OPTIONAL[..]].concat();
    user(server, &commands, &[KEYS, CHANNELS]).await
}

/// Returns the `ACL SETUSER` command from the guide.
fn documented() -> Vec<String> {
    let guide = include_str!("../../lock-runtime/src/guide/redis.md");
    let (_, command) = guide
        .split_once("```text\nACL SETUSER locker")
        .expect("the guide has the command");
    let (words, _) = command.split_once("```").expect("the block ends");
    let begin = ["ACL", "SETUSER", "locker"].map(str::to_owned);
    begin
        .into_iter()
        .chain(words.split_whitespace().map(str::to_owned))
        .collect()
}

#[tokio::test]
async fn documented_acl_equals_minimal_permissions() {
    let server = RedisServer::start();
    server.cli(&["ACL", "SETUSER", "locker", "reset"]);
    let words = documented();
    server.cli(&words.iter().map(String::as_str).collect::<Vec<_>>());
    let documented = server.cli(&["ACL", "LIST"]);
    minimal_user(&server).await;
    let needed = server.cli(&["ACL", "LIST"]);
    // Compares the rules regardless of their order.
    let of_locker = |list: &str| {
        let user = list
            .lines()
            .find(|line| line.starts_with("user locker"))
            .expect("the user");
        user.split(' ').map(str::to_owned).collect::<BTreeSet<_>>()
    };
    assert_eq!(of_locker(&documented), of_locker(&needed));
}

#[tokio::test]
async fn acquire_works_when_acl_allows_exists_but_denies_time() {
    let server = RedisServer::start();
    let commands = [&COMMANDS[..], &["EXISTS"]].concat();
    let manager = user(&server, &commands, &[KEYS, CHANNELS]).await;
    for _ in 0..2 {
        works(&manager).await;
        server.cli(&["FLUSHALL"]);
    }
}

#[tokio::test]
async fn user_limited_to_namespace_can_acquire_and_wait() {
    let server = RedisServer::start();
    let commands = [&COMMANDS[..], &WAKE_UPS[..], &WAIT_QUEUE[..], &OPTIONAL[..]].concat();
    let allowed = commands.iter().map(|command| format!("+{command}"));
    let rules: Vec<String> = ["~shop:*", "&shop:*"]
        .map(str::to_owned)
        .into_iter()
        .chain(allowed)
        .collect();
    server.user("locker", "secret", &rules);
    let connect = async || {
        let builder = LockManager::builder().url(server.url_with("locker:secret@", ""));
        builder
            .namespace("shop:")
            .connect()
            .await
            .expect("the user may connect")
    };
    let (holder, other) = (connect().await, connect().await);
    server.cli(&["ACL", "LOG", "RESET"]);
    let guard = holder.lock("job").ttl(LONG).acquire().await.unwrap();
    let waiting = other.lock("job").ttl(LONG).wait(LONG).backoff(LONG, LONG);
    let waiting = spawn(waiting.acquire());
    eventually("it is in the queue", TIMEOUT, async || {
        server
            .keys()
            .iter()
            .any(|key| key.contains("distributed-lock:waiters:"))
    })
    .await;
    guard.release().await.unwrap();
    drop(within(CALL_TIMEOUT, "the waiter", waiting).await.unwrap().unwrap());
    assert_nothing_denied(&server);
}

#[tokio::test]
async fn documented_acl_suffices_for_shared_permits_and_multi_key() {
    let server = RedisServer::start();
    let guide = include_str!("../../lock-runtime/src/guide/redis.md");
    let (_, row) = guide
        .split_once("| `shared`, `permits` | `")
        .expect("the guide has the row");
    let (others, _) = row.split_once('`').expect("the commands end");
    let others: Vec<_> = others
        .split(' ')
        .map(|command| command.trim_start_matches('+'))
        .collect();
    let commands = [
        &COMMANDS[..],
        &WAKE_UPS[..],
        &WAIT_QUEUE[..],
        &OPTIONAL[..],
        &others[..],
    ]
    .concat();
    let one = user(&server, &commands, &[KEYS, CHANNELS]).await;
    let two = user(&server, &commands, &[KEYS, CHANNELS]).await;
    server.cli(&["ACL", "LOG", "RESET"]);
    let period = ms(100);
    for request in [
        one.lock("job").shared(),
        one.lock("job").permits(2),
        one.lock_all(["other", "job"]),
    ] {
        let holder = two.lock("job").acquire().await.unwrap();
        let until_waiting = async |count| {
            eventually("the calls are queued", TIMEOUT, async || {
                let holder = two.inspect("job").await.unwrap();
                holder.is_some_and(|holder| holder.waiters() == count)
            })
            .await;
        };
        let waiting = spawn(request.clone().renew_every(period).wait(TIMEOUT).acquire());
        until_waiting(1).await;
        let another = spawn(two.lock("job").shared().renew_every(period).wait(TIMEOUT).acquire());
        until_waiting(2).await;
        holder.release().await.unwrap();
        let guard = within(TIMEOUT, "the first", waiting).await.unwrap().unwrap();
        lock_tests::until_renewed(guard.lease()).await;
        guard.release().await.unwrap();
        drop(within(TIMEOUT, "the second", another).await.unwrap().unwrap());
    }
    assert_nothing_denied(&server);
}

/// Asserts that the server denied no command, except the optional PING.
fn assert_nothing_denied(server: &RedisServer) {
    let denied = server.cli(&["ACL", "LOG"]);
    assert_eq!(
        denied.matches("reason").count(),
        denied.matches("\nping\n").count(),
        "{denied}"
    );
}

#[tokio::test]
async fn permission_error_lists_all_required_commands() {
    let (server, manager) = redis().await;
    server.cli(&["ACL", "SETUSER", "default", "-@all"]);
    let error = within(CALL_TIMEOUT, "acquire", manager.lock("job").try_acquire())
        .await
        .unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    let text = error.to_string();
    for needed in COMMANDS.iter().chain(&WAKE_UPS).chain(&WAIT_QUEUE) {
        assert!(text.contains(needed), "{needed} is not in: {text}");
    }
}

/// Returns the names of the commands in a message.
fn commands_in(message: &str) -> Vec<&str> {
    let words = message.split(|character: char| !character.is_alphabetic());
    let is_command = |word: &&str| word.len() > 2 && word.chars().all(char::is_uppercase) && *word != "NOPERM";
    words.filter(is_command).collect()
}

#[tokio::test]
async fn commands_in_permission_error_suffice_for_results_schedules_and_leaders() {
    let server = RedisServer::start();
    server.user("locker", "secret", &[KEYS, CHANNELS].map(str::to_owned));
    let refused = LockManager::connect(server.url_with("locker:secret@", "")).await;
    let error = refused.unwrap_err();
    assert_eq!((error.http_status(), error.retry_after()), (500, None), "{error:?}");
    let error = error.to_string();
    let (_, advice) = error.split_once("Every lock needs").expect(&error);
    let locks = user(&server, &commands_in(advice), &[KEYS, CHANNELS]).await;
    server.cli(&["ACL", "LOG", "RESET"]);
    for number in [1, 2] {
        let call = locks
            .lock("payment")
            .fingerprint(())
            .run_once(LONG, async { Ok::<u8, ()>(number) });
        assert_eq!(call.await.unwrap(), Ok(1));
    }
    assert!(locks.forget("payment").await.unwrap());
    let (sender, mut ticks) = tokio::sync::mpsc::unbounded_channel();
    let run = move |tick| std::future::ready(sender.send(tick));
    let schedule = spawn(locks.schedule("sweep").every(ms(100), run));
    for _ in 0..2 {
        within(TIMEOUT, "a tick", ticks.recv()).await.unwrap();
    }
    schedule.abort();
    locks.election("feed").lead(|_| async {}).await.unwrap();
    assert_nothing_denied(&server);
}

#[tokio::test]
async fn denied_wait_queue_command_does_not_leak_lock() {
    let without = async |command: &str| {
        let (server, admin) = redis().await;
        let rules = ["~*", "&*", "+@all", &format!("-{command}")].map(str::to_owned);
        server.user("locker", "secret", &rules);
        let locks = LockManager::connect(server.url_with("locker:secret@", ""))
            .await
            .unwrap();
        let holder = admin.lock("job").ttl(LONG).acquire().await.unwrap();
        let poll = ms(20);
        let mut call = spawn(locks.lock("job").ttl(LONG).wait(LONG).backoff(poll, poll).run(async {}));
        tokio::time::timeout(poll * 25, &mut call)
            .await
            .expect_err("the lock is held");
        holder.release().await.unwrap();
        within(TIMEOUT, command, call).await.unwrap().unwrap();
        eventually(command, TIMEOUT, async || !server.exists("lock:job")).await;
        let is_eternal = |key: &&String| key.contains(":waiters:") && server.cli(&["PTTL", key]) == "-1";
        assert_eq!(server.keys().iter().find(is_eternal), None, "without {command}");
    };
    for command in WAIT_QUEUE.into_iter().chain(["PEXPIRE"]) {
        without(command).await;
    }
}

#[tokio::test]
async fn minimal_user_can_acquire_renew_and_release() {
    let server = RedisServer::start();
    let manager = minimal_user(&server).await;
    let request = manager.lock("job").ttl(Duration::from_secs(10));
    let guard = request.renew_every(ms(200)).acquire().await.unwrap();
    until_renewed(guard.lease()).await;
    guard.release().await.unwrap();
    assert!(!server.exists("lock:job"));
    assert_nothing_denied(&server);
}

#[tokio::test]
async fn minimal_user_can_use_hold_at_least() {
    let server = RedisServer::start();
    let manager = minimal_user(&server).await;
    let request = manager.lock("job").ttl(LONG).hold_at_least(TIMEOUT);
    request.acquire().await.unwrap().release().await.unwrap();
    assert!(server.ttl("lock:job").is_some_and(|rest| rest <= TIMEOUT));
    assert_nothing_denied(&server);
}

#[tokio::test]
async fn minimal_user_is_woken_by_release() {
    let server = RedisServer::start();
    let manager = minimal_user(&server).await;
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    // The waiter polls so rarely that only a notification can wake it in time.
    let waiting = manager.lock("job").ttl(LONG).wait(LONG).backoff(LONG, LONG);
    let waiting = spawn(waiting.acquire());
    until_subscribed(&server, "job").await;
    guard.release().await.unwrap();
    drop(within(CALL_TIMEOUT, "the waiter", waiting).await.unwrap().unwrap());
    assert_nothing_denied(&server);
}

#[tokio::test]
async fn user_without_optional_commands_is_woken_by_release() {
    let server = RedisServer::start();
    let commands = [&COMMANDS[..], &WAKE_UPS[..], &WAIT_QUEUE[..]].concat();
    let holder = user(&server, &commands, &[KEYS, CHANNELS]).await;
    let other = user(&server, &commands, &[KEYS, CHANNELS]).await;
    let guard = holder.lock("job").ttl(LONG).acquire().await.unwrap();
    let waiting = spawn(other.lock("job").ttl(LONG).wait(LONG).backoff(LONG, LONG).acquire());
    until_subscribed(&server, "job").await;
    guard.release().await.unwrap();
    drop(within(CALL_TIMEOUT, "the waiter", waiting).await.unwrap().unwrap());
}

#[tokio::test]
async fn minimal_user_can_inspect_and_force_release() {
    let server = RedisServer::start();
    let manager = minimal_user(&server).await;
    let _guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    assert!(manager.inspect("job").await.unwrap().is_some());
    assert!(manager.force_release("job").await.unwrap());
    assert!(manager.inspect("job").await.unwrap().is_none());
    assert_nothing_denied(&server);
}

#[tokio::test]
async fn force_release_works_without_publish_permission() {
    let server = RedisServer::start();
    let manager = user(&server, &COMMANDS, &[KEYS]).await;
    let _guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    assert!(manager.force_release("job").await.unwrap());
    assert!(!server.exists("lock:job"));
}

#[tokio::test]
async fn missing_waiter_permissions_log_warnings() {
    let ((server, admin), traces) = (redis().await, lock_tests::traces::Traces::of_process());
    server.user("slow-locker", "secret", &["~*", "&*", "+@all", "-subscribe", "-zadd"]);
    let locks = LockManager::connect(server.url_with("slow-locker:secret@", ""))
        .await
        .unwrap();
    let _holder = admin.lock("job").ttl(LONG).acquire().await.unwrap();
    let warnings = |text| {
        traces
            .events(|event| event.is_warning() && event.fields.say(text))
            .len()
    };
    let before = ["lacks permission to subscribe", "cannot use the wait queue"].map(warnings);
    let call = locks.lock("job").wait(Duration::from_secs(2)).acquire().await;
    assert!(call.unwrap_err().is_conflict());
    let after = ["lacks permission to subscribe", "cannot use the wait queue"].map(warnings);
    assert!(after[0] > before[0] && after[1] > before[1], "{after:?}");
}

#[tokio::test]
async fn commands_in_warnings_let_a_release_wake_a_waiter() {
    let (server, traces) = (RedisServer::start(), lock_tests::traces::Traces::of_process());
    let manager = user(&server, &COMMANDS, &[KEYS, CHANNELS]).await;
    let _holder = manager.lock("other").ttl(LONG).acquire().await.unwrap();
    let waiting = spawn(manager.lock("other").wait(LONG).acquire());
    let mut advice = String::new();
    for text in ["lacks permission to subscribe", "cannot use the wait queue"] {
        eventually(text, TIMEOUT, async || !traces.warnings(text).is_empty()).await;
        advice += &format!("{} ", traces.warnings(text)[0].fields.get("message"));
    }
    waiting.abort();
    let commands = [&COMMANDS[..], &commands_in(&advice)].concat();
    let holder = user(&server, &commands, &[KEYS, CHANNELS]).await;
    let waiter = user(&server, &commands, &[KEYS, CHANNELS]).await;
    let guard = holder.lock("job").ttl(LONG).acquire().await.unwrap();
    let waiting = spawn(waiter.lock("job").wait(LONG).backoff(LONG, LONG).acquire());
    until_subscribed(&server, "job").await;
    server.cli(&["ACL", "LOG", "RESET"]);
    guard.release().await.unwrap();
    drop(within(CALL_TIMEOUT, "the waiter", waiting).await.unwrap().unwrap());
    assert_nothing_denied(&server);
}

#[tokio::test]
async fn waiter_polls_without_wait_queue_or_pubsub_permissions() {
    let without_queue = [&COMMANDS[..], &WAKE_UPS[..]].concat();
    let all = [&without_queue[..], &WAIT_QUEUE[..]].concat();
    let cases: [(&[&str], &[&str]); 4] = [
        (&without_queue, &[KEYS, CHANNELS]),
        (&all, &["~lock:job", "~lock:distributed-lock:fence*", CHANNELS]),
        (&without_queue, &[KEYS]),
        (&COMMANDS, &[KEYS, CHANNELS]),
    ];
    for (commands, patterns) in cases {
        let server = RedisServer::start();
        let manager = user(&server, commands, patterns).await;
        let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
        let mut waiter = spawn(manager.lock("job").ttl(LONG).wait(LONG).acquire());
        // Gives the waiter time to try the forbidden commands.
        tokio::time::timeout(ms(1_000), &mut waiter)
            .await
            .expect_err("the lock is held");
        guard.release().await.unwrap();
        let guard = within(CALL_TIMEOUT, &format!("{commands:?} {patterns:?}"), waiter).await;
        guard.unwrap().unwrap().release().await.unwrap();
    }
}
