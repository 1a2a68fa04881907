//! Tests of the commands `list`, `release`, `forget`, `watch` and `queue`, and of the exit codes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{ChildStdout, Stdio};
use std::time::Duration;

use lock_runtime::{LockManager, LostReason};
use lock_test_postgres::TestDatabase;
use lock_tests::process::{Owned, command};
use lock_tests::{
    Backend, Proxy, RedisServer, RedlockGroup, TIMEOUT, each_topology, eventually, eventually_blocking, spawn, within,
};
use serde_json::Value;

use crate::show::{enqueue, fail_once, remind, scheduled_job};
use crate::support::{add_foreign_keys, dead_letter, program, run, send_mail, web_1, work_until_dead};

#[tokio::test(flavor = "multi_thread")]
async fn list_shows_holder_and_waiters_on_every_topology() {
    each_topology(Duration::ZERO, async |fixture| {
        let url = fixture.url();
        let holder = LockManager::connect(url).await.unwrap();
        let _guard = holder.lock("order:42").acquire().await.unwrap();
        let waiters = [fixture.manager(), fixture.another_manager()]
            .map(|locks| spawn(locks.lock("order:42").wait_forever().acquire()));
        eventually_blocking("two managers wait", TIMEOUT, || {
            run(url, &["list"]).line("order:42").ends_with(" 2")
        });
        let listed = run(url, &["list"]);
        let line = listed.line("order:42");
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let parts: Vec<_> = line.split(' ').collect();
        assert_eq!((parts[0], parts[1]), ("lock:", "order:42"), "{line}");
        assert!(line.contains(&format!("{host}:{}", std::process::id())), "{line}");
        assert!(line.contains("cli/commands.rs"), "{line}");
        assert!(parts[2].ends_with('s'), "{line}");
        assert_eq!((listed.code, listed.output.lines().count()), (0, 2), "{listed:?}");
        waiters.iter().for_each(|waiter| waiter.abort());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn release_and_retry_find_the_namespace_on_postgres() {
    let database = TestDatabase::pooled();
    let url = database.url();
    assert!(run(&url, &["list"]).errors.contains("check the database in the URL"));
    let locks = LockManager::builder()
        .url(&url)
        .namespace("shop:")
        .connect()
        .await
        .unwrap();
    dead_letter(&locks, 7).await;
    assert!(run(&url, &["queue"]).output.contains("the mail server refuses 7"));
    assert_eq!(run(&url, &["queue", "retry", "--all", "--yes"]).code, 0);
    assert_eq!(locks.queue().counts().await.unwrap().due, 1);
    let guard = locks.lock("order:1").acquire().await.unwrap();
    assert_eq!(run(&url, &["release", "order:1", "--yes"]).code, 0);
    assert!(guard.release().await.unwrap_err().is_lost());
}

#[cfg(not(feature = "mysql"))]
#[test]
fn mysql_url_names_the_missing_feature() {
    for arguments in [&["list"][..], &["run", "job", "--", "true"]] {
        let refused = run("mysql://db/shop", arguments);
        assert_eq!(refused.code, 2);
        assert!(refused.errors.contains("--features mysql"), "{refused:?}");
    }
}

#[test]
fn mysql_store_lacks_the_other_commands() {
    for command in ["watch", "queue", "schedules", "schema"] {
        let refused = run("mysql://db/shop", &[command]);
        assert_eq!(refused.code, 2);
        assert!(refused.errors.contains("store lacks this command"), "{refused:?}");
    }
}

#[test]
fn schema_prints_sql_without_a_server() {
    assert_eq!(run("", &["schema"]).output, lock_runtime::postgres::SCHEMA);
}

#[tokio::test(flavor = "multi_thread")]
async fn list_covers_all_namespaces_unless_one_is_named() {
    let server = RedisServer::start();
    let url = server.url();
    let mut guards = Vec::new();
    for namespace in ["lock:", "shop:", ""] {
        let locks = LockManager::builder()
            .url(&url)
            .namespace(namespace)
            .connect()
            .await
            .unwrap();
        guards.push(locks.lock(format!("job of {namespace:?}")).acquire().await.unwrap());
    }
    let all = run(&url, &["list", "--json"]);
    let keys_of = |namespace: &str| -> Vec<String> {
        let objects = all
            .output
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        let of_one = objects.filter(|object| object["namespace"] == namespace);
        of_one
            .map(|object| object["key"].as_str().unwrap().to_owned())
            .collect()
    };
    assert_eq!(keys_of("lock:"), ["job of \"lock:\""]);
    assert_eq!(keys_of("shop:"), ["job of \"shop:\""]);
    assert!(keys_of("").contains(&"job of \"\"".to_owned()), "{all:?}");
    let one = run(&url, &["--namespace", "shop:", "list"]);
    assert_eq!(one.output.lines().count(), 2, "{one:?}");
    let none = run(&url, &["list", "--namespace", "elsewhere:"]);
    assert_eq!(none.code, 0);
    assert!(none.errors.contains("in the namespace \"elsewhere:\""), "{none:?}");
    // `shop` is a typo for `shop:`. The CLI must reject it instead of reporting the lock as free.
    let wrong = run(&url, &["--namespace", "shop", "release", "job", "--yes"]);
    assert!(
        wrong.code == 2 && wrong.errors.contains("did you mean \"shop:\"?"),
        "{wrong:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_work_with_one_redlock_server_down() {
    let mut group = RedlockGroup::start(3);
    let url = group.url();
    let locks = LockManager::builder()
        .url(&url)
        .namespace("shop:")
        .connect()
        .await
        .unwrap();
    let _guard = locks.lock("job").acquire().await.unwrap();
    group.members[1].kill();
    assert!(run(&url, &["list"]).line("job").starts_with("shop: job "));
    assert!(run(&url, &["show", "job"]).line("job").starts_with("shop: job "));
    assert_eq!(run(&url, &["release", "job", "--yes"]).code, 0);
    assert_eq!(run(&url, &["show", "job"]).code, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_redis_strings_are_not_treated_as_locks() {
    let server = RedisServer::start();
    let url = server.url();
    for number in 0..300 {
        server.cli(&["SET", &format!("session:{number}"), "a text of the application"]);
    }
    let mut guards = Vec::new();
    // `lock:shop:` is nested in `lock:`.
    for (namespace, key) in [("lock:", "one"), ("lock:shop:", "two"), ("", "three")] {
        let builder = LockManager::builder().url(&url).namespace(namespace);
        let locks = builder.connect().await.unwrap();
        assert!(locks.lock("lost").acquire().await.is_ok());
        assert!(locks.force_release("lost").await.is_ok());
        guards.push(locks.lock(key).acquire().await.unwrap());
    }
    let listed = run(&url, &["list"]);
    assert_eq!(listed.output.lines().count(), 4, "{listed:?}");
    assert!(listed.line("two").starts_with("lock:shop: two "), "{listed:?}");
    assert_eq!(run(&url, &["list", "tw"]).output.lines().count(), 2);
    for key in ["one", "two", "three"] {
        let shown = run(&url, &["show", key]);
        assert_eq!((shown.code, shown.output.lines().count()), (0, 4), "{shown:?}");
        assert!(shown.output.contains("may be a later call"), "{shown:?}");
    }
    assert!(
        run(&url, &["show", "lock:shop:two"])
            .line("two")
            .starts_with("lock:shop: two ")
    );
    let named = run(&url, &["release", "lock:one", "--yes"]);
    assert!(
        named.code == 2 && named.errors.contains("--namespace 'lock:' release 'one'"),
        "{named:?}"
    );
    assert_eq!(run(&url, &["release", "session:7", "--yes"]).code, 1);
    assert_eq!(server.cli(&["GET", "session:7"]).trim(), "a text of the application");
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn advised_release_frees_only_its_key_in_a_shell() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let other = locks.lock("user:o'neil").acquire().await.unwrap();
    let meant = locks.lock("user:o'neil$old").acquire().await.unwrap();
    let refused = run(&server.url(), &["release", "lock:user:o'neil$old", "--yes"]);
    let advice = refused.errors.rsplit('`').nth(1).unwrap();
    let mut shell = lock_tests::process::command("sh");
    shell.args([
        "-c",
        &format!("\"$0\" {advice}"),
        env!("CARGO_BIN_EXE_distributed-lock"),
    ]);
    assert!(shell.env("LOCK_URL", server.url()).output().unwrap().status.success());
    other.release().await.unwrap();
    assert!(meant.release().await.unwrap_err().is_lost());
}

#[test]
fn list_and_show_find_lock_of_another_library() {
    let server = RedisServer::start();
    server.cli(&["SET", "lock:job", "a token", "PX", "60000"]);
    for arguments in [&["list"][..], &["show", "job"]] {
        let output = run(&server.url(), arguments);
        assert!(output.line("job").contains("another client"), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_need_permission_for_one_namespace_only() {
    let server = RedisServer::start();
    let builder = LockManager::builder().url(server.url()).namespace("shop:");
    let _guard = builder.connect().await.unwrap().lock("job").acquire().await.unwrap();
    server.cli(&[
        "ACL", "SETUSER", "operator", "on", ">secret", "+@all", "~shop:*", "&shop:*",
    ]);
    let url = server.url_with("operator:secret@", "");
    for arguments in [
        &["list"][..],
        &["show", "job"],
        &["queue"],
        &["release", "job", "--yes"],
    ] {
        let output = run(&url, arguments);
        assert_eq!(output.code, 0, "{arguments:?}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn list_filters_by_prefix_and_age_oldest_first() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let mut guards = Vec::new();
    for key in ["order:c", "order:a", "order:b", "other"] {
        guards.push(locks.lock(key).acquire().await.unwrap());
        // Acquisition times are stored in milliseconds, so sleep to give each lock a different time.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let listed = run(&server.url(), &["list", "order:"]);
    let keys: Vec<_> = listed
        .output
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().nth(1).unwrap())
        .collect();
    assert_eq!(keys, ["order:c", "order:a", "order:b"]);
    assert_eq!(run(&server.url(), &["list", "--older-than", "1h"]).output, "");
    assert!(
        run(&server.url(), &["list", "--older-than", "1ms"])
            .output
            .contains("order:c")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn show_names_waiting_processes() {
    let server = RedisServer::start();
    let builder = LockManager::builder().url(server.url());
    let [one, two] = ["web-1", "web-2"].map(|owner| builder.clone().owner(owner));
    let (one, two) = (one.connect().await.unwrap(), two.connect().await.unwrap());
    let guard = one.lock("job").name("ship").acquire().await.unwrap();
    let waiting = spawn(async move { two.lock("job").name("refund").wait(TIMEOUT).acquire().await });
    eventually_blocking("it waits", TIMEOUT, || {
        run(&server.url(), &["show", "job"])
            .output
            .contains("  web-2 in refund has 1 call waiting\n")
    });
    assert!(run(&server.url(), &["show", "job"]).line("web-1").contains(" ship "));
    guard.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();
    let free = run(&server.url(), &["show", "job"]);
    assert!(
        free.code == 1 && free.errors.contains("\"job\" is not held on redis://127.0.0.1:"),
        "{free:?}"
    );
    let _guard = one.lock("job").acquire().await.unwrap();
    assert_eq!(run(&server.url(), &["show", "lock:job"]).code, 0, "the name in Redis");
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_lock_is_listed_once_and_released_for_all() {
    let server = RedisServer::start();
    let url = server.url();
    let locks = LockManager::builder().url(&url).owner("web-1").connect().await.unwrap();
    let request = locks.lock("catalogue").shared().renew_every(Duration::from_millis(50));
    let holders = [
        request.clone().acquire().await.unwrap(),
        request.clone().acquire().await.unwrap(),
        request.acquire().await.unwrap(),
    ];
    assert!(run(&url, &["list"]).line("catalogue").contains(" web-1 +2 "));
    assert!(
        run(&url, &["show", "catalogue"])
            .output
            .contains("3 calls hold the lock at the same time")
    );
    holders[0].lease().ensure_held().unwrap();
    let released = run(&url, &["release", "catalogue", "--yes"]);
    assert!(
        released.code == 0 && released.output.contains("web-1 +2"),
        "{released:?}"
    );
    for holder in &holders {
        within(TIMEOUT, "the loss", holder.lease().lost()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forget_deletes_cached_result() {
    let server = RedisServer::start();
    let url = server.url();
    let locks = LockManager::connect(&url).await.unwrap();
    let job = async |rows: u32| {
        let request = locks
            .lock("nightly")
            .fingerprint(())
            .run_once(TIMEOUT * 100, async { Ok::<_, ()>(rows) });
        request.await.unwrap().unwrap()
    };
    assert_eq!((job(1).await, job(2).await), (1, 1));
    let unasked = run(&url, &["forget", "nightly"]);
    assert!(unasked.code == 2 && unasked.errors.contains("--yes"), "{unasked:?}");
    let forgotten = run(&url, &["forget", "nightly", "--yes"]);
    assert!(
        forgotten.code == 0 && forgotten.output.contains("can run again"),
        "{forgotten:?}"
    );
    let again = run(&url, &["forget", "nightly"]);
    assert!(again.code == 1 && again.errors.contains("no result"), "{again:?}");
    assert_eq!(job(3).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn release_names_holder_and_asks_for_confirmation() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    let guard = locks
        .lock("job")
        .renew_every(Duration::from_millis(50))
        .acquire()
        .await
        .unwrap();
    // Without a terminal, the program cannot ask.
    let refused = run(&server.url(), &["release", "job"]);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.errors.contains("--yes"), "{refused:?}");
    for (answer, code) in [("n", 1), ("y", 0)] {
        let prompt = Prompt::start(&server.url(), "release job");
        assert!(
            prompt.question.contains("web-1 holds \"job\" (acquired ")
                && prompt.question.contains("in the namespace \"lock:\""),
            "{}",
            prompt.question
        );
        assert!(guard.lease().is_held());
        assert_eq!(prompt.answer(answer), code);
    }
    assert_eq!(
        within(TIMEOUT, "the loss", guard.lease().lost()).await,
        LostReason::Missing
    );
    assert_eq!(run(&server.url(), &["release", "job", "--yes"]).code, 1, "it is free");
    let _next = locks.lock("job").acquire().await.unwrap();
    let released = run(&server.url(), &["release", "job", "--yes"]);
    assert!(
        released.code == 0 && released.output.contains("web-1 may keep writing"),
        "{released:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn release_does_nothing_if_holder_changes_during_prompt() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let shown = locks.lock("job").acquire().await.unwrap();
    let prompt = Prompt::start(&server.url(), "release job");
    shown.release().await.unwrap();
    let _next = locks.lock("job").acquire().await.unwrap();
    assert_eq!(prompt.answer("y"), 1);
    assert!(locks.inspect("job").await.unwrap().is_some());
}

/// A CLI process that is waiting at a confirmation prompt.
struct Prompt {
    program: Owned,
    question: String,
    /// Keeps the pipe open, so that the program can continue writing.
    _output: BufReader<ChildStdout>,
}

impl Prompt {
    fn start(url: &str, arguments: &str) -> Self {
        let mut program = in_terminal(url, arguments);
        let mut output = BufReader::new(program.child().stdout.take().unwrap());
        let mut question = String::new();
        while !question.ends_with("[y/N] ") {
            let bytes = output.fill_buf().unwrap();
            assert!(!bytes.is_empty(), "{question}");
            question.push_str(std::str::from_utf8(bytes).unwrap());
            let read = bytes.len();
            output.consume(read);
        }
        Self {
            program,
            question,
            _output: output,
        }
    }

    /// Types `answer`, and returns the exit code.
    fn answer(mut self, answer: &str) -> i32 {
        writeln!(self.program.child().stdin.as_mut().unwrap(), "{answer}").unwrap();
        eventually_blocking("it ends", TIMEOUT, || self.program.ended().is_some());
        self.program.ended().unwrap().code().unwrap()
    }
}

/// Runs the CLI in a pseudo-terminal, using `script` from util-linux.
fn in_terminal(url: &str, arguments: &str) -> Owned {
    let program = format!("{} {arguments}", env!("CARGO_BIN_EXE_distributed-lock"));
    let mut script = command("script");
    script.args(["--quiet", "--return", "--command", &program, "/dev/null"]);
    script.env("LOCK_URL", url).stdin(Stdio::piped()).stdout(Stdio::piped());
    Owned::spawn(script)
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_redraws_oldest_locks_in_a_terminal() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let _old = locks.lock("old").acquire().await.unwrap();
    let mut watch = in_terminal(&server.url(), "watch");
    let mut lines = BufReader::new(watch.child().stdout.take().unwrap()).lines();
    let mut until = |text: &str| {
        lines
            .by_ref()
            .map(Result::unwrap)
            .find(|line| line.contains(text))
            .unwrap()
    };
    until("held: 1");
    let _new = locks.lock("new").acquire().await.unwrap();
    until("held: 2");
    until("\x1b[H\x1b[J");
    assert!(until("lock:").contains("old"));
    assert!(until("lock:").contains("new"));
    watch.kill();
    let in_a_script = run(&server.url(), &["watch"]);
    assert!(
        in_a_script.code == 2 && in_a_script.errors.contains("`list`"),
        "{in_a_script:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_command_shows_retries_cancels_and_purges_dead_letters() {
    let server = RedisServer::start();
    let (url, locks) = (server.url(), LockManager::connect(server.url()).await.unwrap());
    let job_ids = [
        dead_letter(&locks, 1).await,
        dead_letter(&locks, 2).await,
        dead_letter(&locks, 3).await,
    ];
    let shown = run(&url, &["queue"]);
    assert_eq!(shown.line("lock:"), "lock: 0 - 0 0 0 3 0");
    let letter = shown.line(&job_ids[0].to_string());
    assert!(
        letter.contains("support::send_mail mail:1 failed the mail server refuses 1"),
        "{letter}"
    );

    let job_id = job_ids[0].to_string();
    for (arguments, codes, dead) in [
        (&["queue", "retry", &job_id][..], [0, 1], 2),
        (&["queue", "cancel", &job_ids[1].to_string()], [0, 1], 1),
        (&["queue", "purge", "--older-than", "1h", "--yes"], [1, 1], 1),
        (&["queue", "purge"], [2, 2], 1),
        (&["queue", "purge", "--yes"], [0, 1], 0),
    ] {
        for code in codes {
            assert_eq!(run(&url, arguments).code, code, "{arguments:?}");
        }
        assert_eq!(locks.queue().counts().await.unwrap().dead, dead, "{arguments:?}");
    }
    assert_eq!(locks.queue().counts().await.unwrap().due, 1, "the first one runs again");
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_all_asks_and_retries_only_what_the_operator_has_seen() {
    let (server, database) = (RedisServer::start(), TestDatabase::new());
    for url in [server.url(), database.url()] {
        let locks = LockManager::connect(&url).await.unwrap();
        let state = async |job_id| locks.queue().get(job_id).await.unwrap().unwrap().state().name();
        let without_any = run(&url, &["queue", "retry", "--all", "--yes"]);
        assert!(without_any.errors.contains("no dead letters"), "{without_any:?}");
        let old = dead_letter(&locks, 1).await;
        assert_eq!(run(&url, &["queue", "retry", "--all"]).code, 2);
        let prompt = Prompt::start(&url, "queue retry --all");
        let question = &prompt.question;
        assert!(question.contains("(1 in the namespace \"lock:\""), "{question}");
        assert_eq!(prompt.answer("n"), 1);
        assert_eq!(state(old).await, "dead");

        let prompt = Prompt::start(&url, "queue retry --all");
        let new = dead_letter(&locks, 2).await;
        assert_eq!(prompt.answer("y"), 0);
        assert_eq!([state(old).await, state(new).await], ["due", "dead"]);
        for (job_id, reason) in [
            (&*old.to_string(), "due already"),
            ("3f0e3c4e-8f6b-4d0e-9d4e-5a4c1c1d2b3a", "no such job"),
        ] {
            let output = run(&url, &["queue", "retry", job_id]);
            assert!(output.code == 1 && output.errors.contains(reason), "{output:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_keeps_dead_letter_created_during_prompt() {
    let (server, database) = (RedisServer::start(), TestDatabase::new());
    for url in [server.url(), database.url()] {
        let locks = LockManager::connect(&url).await.unwrap();
        let old = dead_letter(&locks, 1).await;
        let prompt = Prompt::start(&url, "queue purge");
        let question = &prompt.question;
        assert!(question.contains("(1 in the namespace \"lock:\""), "{question}");
        assert_eq!(prompt.answer("n"), 1);
        assert!(locks.queue().get(old).await.unwrap().is_some());

        let prompt = Prompt::start(&url, "queue purge");
        let new = dead_letter(&locks, 2).await;
        assert_eq!(prompt.answer("y"), 0);
        assert!(locks.queue().get(old).await.unwrap().is_none());
        assert!(locks.queue().get(new).await.unwrap().is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_all_deletes_only_waiting_jobs_that_the_operator_has_seen() {
    let (server, database) = (RedisServer::start(), TestDatabase::new());
    for url in [server.url(), database.url()] {
        let locks = LockManager::connect(&url).await.unwrap();
        let dead = dead_letter(&locks, 1).await;
        fail_once(&locks, locks.queue().enqueue(remind(&locks, 2)).await.unwrap()).await;
        scheduled_job(&locks, 3).await;
        // More than one batch, and half of them behind the failing job.
        for id in 0..120 {
            enqueue(&locks, 2 + id % 2).await;
        }
        assert!(run(&url, &["queue", "cancel", "--all"]).errors.contains("pass `--yes`"));
        assert_eq!(Prompt::start(&url, "queue cancel --all").answer("n"), 1);

        let prompt = Prompt::start(&url, "queue cancel --all");
        let question = &prompt.question;
        assert!(question.contains("(122 in the namespace"), "{question}");
        let other = LockManager::builder()
            .url(&url)
            .namespace("other:")
            .connect()
            .await
            .unwrap();
        enqueue(&other, 1).await;
        let new = enqueue(&locks, 2).await;
        assert_eq!(prompt.answer("y"), 0);
        let counts = locks.queue().counts().await.unwrap();
        assert_eq!((counts.due, counts.retrying, counts.scheduled), (1, 0, 0));

        let all = ["queue", "cancel", "--all", "--yes", "--namespace", "other:"];
        assert!(run(&url, &all[..4]).errors.contains("several namespaces"));
        assert_eq!(run(&url, &all).output, "1 deleted\n");
        assert_eq!(run(&url, &all).code, 1);
        for kept in [dead, new] {
            assert!(locks.queue().get(kept).await.unwrap().is_some());
        }
    }
}

/// Otherwise a worker could run a later job of the key, after those before it have been deleted.
#[tokio::test(flavor = "multi_thread")]
async fn cancel_all_deletes_jobs_of_key_from_last_to_first() {
    for backend in [Backend::Redis, Backend::Postgres] {
        let server = backend.start();
        let locks = LockManager::connect(&server.url()).await.unwrap();
        let queue = locks.queue();
        let job_ids = queue.enqueue_all((0..150).map(|_| remind(&locks, 1))).await.unwrap();
        // The first job is then due later than all others.
        fail_once(&locks, job_ids[0]).await;
        assert!(queue.retry(job_ids[0]).await.unwrap());
        let proxy = Proxy::to(&*server);
        let prompt = Prompt::start(&proxy.url(), "queue cancel --all");
        proxy.freeze_before_the(1, &job_ids[0].to_string());
        let answered = tokio::task::spawn_blocking(|| prompt.answer("y"));
        eventually("the request is on its way", TIMEOUT, async || proxy.is_frozen()).await;
        // The last 100 are deleted together, and then the rest.
        let due = queue.list(lock_runtime::jobs::JobState::Due, 0, 150).await.unwrap();
        assert!(due.iter().all(|job| job_ids[..50].contains(&job.id())));
        proxy.thaw();
        assert_eq!(answered.await.unwrap(), 0);
        assert_eq!(queue.counts().await.unwrap().due, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_all_keeps_job_that_dies_before_its_request_arrives() {
    for backend in [Backend::Redis, Backend::Postgres] {
        let server = backend.start();
        let locks = LockManager::connect(&server.url()).await.unwrap();
        let job_id = locks.queue().enqueue(send_mail(&locks, 1)).await.unwrap();
        let proxy = Proxy::to(&*server);
        let prompt = Prompt::start(&proxy.url(), "queue cancel --all");
        proxy.freeze_before_the(1, "cancel");
        let answered = tokio::task::spawn_blocking(|| prompt.answer("y"));
        eventually("the request is on its way", TIMEOUT, async || proxy.is_frozen()).await;
        work_until_dead(&locks, job_id).await;
        proxy.thaw();
        assert_ne!(answered.await.unwrap(), 0);
        assert_eq!(locks.queue().counts().await.unwrap().dead, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn change_is_reported_if_the_server_fails_afterwards() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    // The command deletes 100 jobs at a time, and the oldest job last.
    let oldest = enqueue(&locks, 1).await;
    for _ in 0..100 {
        enqueue(&locks, 1).await;
    }
    let proxy = Proxy::to(&server);
    proxy.freeze_before_the(1, &oldest.to_string());
    let failed = run(&proxy.url(), &["queue", "cancel", "--all", "--yes"]);
    assert_eq!(failed.code, 3);
    assert!(failed.errors.contains("at least 100 deleted"), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_all_keeps_running_job_and_says_so() {
    #[lock_runtime::distributed_lock(key = "export", on_conflict = "queue")]
    async fn export() -> Result<(), lock_runtime::LockError> {
        std::future::pending().await
    }
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    let worker = spawn(
        locks
            .worker()
            .state(locks.clone())
            .run_until(std::future::pending::<()>()),
    );
    let queue = locks.queue();
    let running = queue.enqueue(export()).await.unwrap();
    queue.enqueue(export()).await.unwrap();
    eventually("a job runs", TIMEOUT, async || {
        queue.counts().await.unwrap().running == 1
    })
    .await;
    let cancelled = run(&server.url(), &["queue", "cancel", "--all", "--yes"]);
    assert_eq!(cancelled.output, "1 deleted\n");
    assert!(cancelled.errors.contains("they are kept"), "{cancelled:?}");
    assert!(queue.get(running).await.unwrap().is_some());
    worker.abort();
}

#[test]
fn exit_code_distinguishes_bad_arguments_from_unreachable_server() {
    let wrong = [
        "list --older-than soon",
        "queue retry",
        "queue cancel --yes",
        "queue cancel 7",
        "lists",
    ];
    for arguments in wrong {
        let arguments: Vec<_> = arguments.split(' ').collect();
        assert_eq!(run("redis://127.0.0.1:1", &arguments).code, 2, "{arguments:?}");
    }
    for (url, code, says) in [
        ("redis://127.0.0.1:1", 3, "127.0.0.1:1"),
        ("memory://", 2, "inside one process"),
        ("", 2, "--url"),
        ("127.0.0.1:6379", 2, "invalid scheme in the lock URL"),
    ] {
        let output = run(url, &["list"]);
        assert_eq!(output.code, code, "{output:?}");
        assert!(output.errors.contains(says), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn list_succeeds_when_pipe_closes_early() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let mut guards = Vec::new();
    for number in 0..3_000 {
        guards.push(locks.lock(format!("{:0>200}", number)).acquire().await.unwrap());
    }
    let mut list = program(&server.url(), &["list"]);
    list.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut list = Owned::spawn(list);
    let mut output = BufReader::new(list.child().stdout.take().unwrap());
    output.read_line(&mut String::new()).unwrap();
    drop(output);
    eventually_blocking("it ends", TIMEOUT, || list.ended().is_some());
    assert!(list.ended().unwrap().success());
}

#[tokio::test]
async fn list_scans_foreign_keys_once_and_reports_progress() {
    let server = RedisServer::start();
    add_foreign_keys(&server, 520_000);
    let mut guards = Vec::new();
    for number in 0..8 {
        let builder = lock_runtime::LockManager::builder().url(server.url());
        let locks = builder.namespace(format!("shop{number}:")).connect().await.unwrap();
        guards.push(locks.lock("order").acquire().await.unwrap());
    }
    let listed = run(&server.url(), &["list", "--json"]);
    assert_eq!(listed.output.lines().count(), 8, "{listed:?}");
    assert!(listed.errors.contains("keys so far; `--namespace`"), "{listed:?}");
    let statistics = server.cli(&["INFO", "commandstats"]);
    let calls = statistics
        .split_once("cmdstat_scan:calls=")
        .unwrap()
        .1
        .split(',')
        .next();
    assert!(calls.unwrap().parse::<u32>().unwrap() < 600, "{calls:?}");
}

#[tokio::test]
async fn show_and_release_name_the_encoded_form_that_is_held() {
    let server = RedisServer::start();
    let (locks, user, url) = (web_1(&server).await, "ann lee", "https://shop/a/b:c");
    let key = lock_runtime::key!("page:<user>/<url>");
    let _guard = locks.lock(&key).acquire().await.unwrap();
    let typed = format!("page:{user}/{url}");
    for arguments in [&["show", &typed][..], &["release", &typed, "--yes"]] {
        let missed = run(&server.url(), arguments);
        assert!(missed.code == 1 && missed.errors.contains(key.as_str()), "{missed:?}");
    }
    assert!(locks.inspect(key).await.unwrap().is_some());
}
