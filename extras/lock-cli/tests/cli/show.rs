//! Tests of `distributed-lock show` and `queue`: cached results, jobs, leaders and open ties.

use std::error::Error;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::try_join_all;
use lock_runtime::jobs::{JobId, Outcome};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::TestDatabase;
use lock_tests::{
    Fixture, RedisServer, TIMEOUT, Topology, each_topology, eventually, eventually_blocking, spawn, within,
};
use serde_json::{Value, json};

use crate::page::serve_url;
use crate::served::snapshot;
use crate::support::{dead_letter, lead, run, tied_transaction, web_1};

const DAY: Duration = Duration::from_secs(86_400);

#[distributed_lock(key = "charge:<id>", once = "24h", manager = locks)]
async fn charge(locks: &LockManager, id: u32) -> Result<(String, u128), LockError> {
    Ok((format!("receipt {id}"), u128::MAX))
}

#[distributed_lock(key = "mail:<id>", on_conflict = "queue", attempts = 5, retry_delay = "1h", manager = locks)]
pub(crate) async fn remind(#[state] locks: &LockManager, id: u32) -> Result<Outcome<()>, Box<dyn Error + Send + Sync>> {
    Err(format!("the mailbox {id} is full").into())
}

pub(crate) async fn enqueue(locks: &LockManager, id: u32) -> JobId {
    locks.queue().enqueue(remind(locks, id)).await.unwrap()
}

/// Enqueues a job that fails once, and then blocks later jobs for its key for an hour.
async fn failing_job(locks: &LockManager, id: u32) -> JobId {
    let guard = locks.lock(format!("mail:{id}")).acquire().await.unwrap();
    let job_id = enqueue(locks, id).await;
    guard.release().await.unwrap();
    fail_once(locks, job_id).await;
    job_id
}

/// Enqueues a job that is due at 2096-10-02T07:06:40Z.
pub(crate) async fn scheduled_job(locks: &LockManager, id: u32) -> JobId {
    let time = UNIX_EPOCH + Duration::from_secs(4_000_000_000);
    locks.queue().enqueue(remind(locks, id)).at(time).await.unwrap()
}

/// Runs a worker until the job's first attempt has failed.
pub(crate) async fn fail_once(locks: &LockManager, job_id: JobId) {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let worker = spawn(locks.worker().state(locks.clone()).run_until(stopped));
    eventually("the first attempt has failed", TIMEOUT, async || {
        locks.queue().get(job_id).await.unwrap().unwrap().attempts_made() == 1
    })
    .await;
    drop(stop);
    within(TIMEOUT, "the worker's end", worker).await.unwrap().unwrap();
}

/// Runs `show --json`, and parses its output.
fn shown(url: &str, key: &str) -> Value {
    let output = run(url, &["show", key, "--json"]);
    assert_eq!((output.code, &*output.errors), (0, ""), "{output:?}");
    serde_json::from_str(&output.output).unwrap()
}

/// Returns the seconds between two timestamps, which must be on the same day or consecutive days.
fn seconds_between(earlier: &Value, later: &Value) -> u64 {
    let parts = |time: &Value| {
        let (day, time) = time.as_str().unwrap().split_once('T').unwrap();
        let fields = time[..8].split(':').map(|field| field.parse::<u64>().unwrap());
        (day.to_owned(), fields.fold(0, |sum, field| sum * 60 + field))
    };
    let ((first_day, first), (second_day, second)) = (parts(earlier), parts(later));
    second + u64::from(second_day > first_day) * DAY.as_secs() - first
}

async fn check_cached_result(fixture: &Fixture) {
    let (url, locks) = (fixture.url(), fixture.manager());
    charge(locks, 7).await.unwrap();
    let output = run(url, &["show", "charge:7"]);
    assert_eq!((output.code, &*output.errors), (0, ""), "{output:?}");
    assert_eq!(output.line("Cached"), "Cached result of cli::show::charge:");
    assert!(output.line("cached at").ends_with("s ago)"), "{output:?}");
    assert!(output.line("kept until").contains("(23h 5"), "{output:?}");
    let object = shown(url, "charge:7");
    let result = &object["result"];
    assert_eq!(object["status"], "not_held");
    assert_eq!(result["function"], "cli::show::charge");
    assert_eq!(
        seconds_between(&result["cached_at"], &result["expires_at"]),
        DAY.as_secs()
    );
    assert!(
        !format!("{output:?} {object}").contains("receipt"),
        "{output:?} {object}"
    );
    for arguments in [
        &["show", "charge:7", "--value"][..],
        &["show", "charge:7", "--value", "--json"],
    ] {
        let output = run(url, arguments);
        assert!(
            output.output.contains(&format!("[\"receipt 7\",{}]", u128::MAX)),
            "{output:?}"
        );
    }
    locks.forget("charge:7").await.unwrap();
    assert_eq!(run(url, &["show", "charge:7"]).code, 1);

    let request = locks.lock("nightly").name("report");
    request
        .fingerprint(())
        .run_once(DAY, async { Ok::<_, ()>(1) })
        .await
        .unwrap()
        .unwrap();
    assert_eq!(shown(url, "nightly")["result"]["function"], "report");
}

async fn check_unfinished_jobs(fixture: &Fixture) {
    let (url, locks) = (fixture.url(), fixture.manager());
    let dead = dead_letter(locks, 7).await.to_string();
    let first = failing_job(locks, 7).await.to_string();
    let second = enqueue(locks, 7).await.to_string();
    let guard = locks.lock("mail:8").acquire().await.unwrap();
    let other = enqueue(locks, 8).await.to_string();
    guard.release().await.unwrap();
    for arguments in [&["show", "mail:7"][..], &["queue"]] {
        let output = run(url, arguments);
        assert_eq!((output.code, &*output.errors), (0, ""), "{output:?}");
        let line = output.line(&first);
        assert!(line.contains(" retrying in "), "{line}");
        assert!(
            line.ends_with(" 1/5 cli::show::remind mail:7 the mailbox 7 is full"),
            "{line}"
        );
        assert!(
            output.line(&second).contains(" behind a failing job 0/5 "),
            "{output:?}"
        );
        assert!(output.line(&dead).ends_with("the mail server refuses 7"), "{output:?}");
        assert_eq!(output.output.contains(&other), arguments == ["queue"], "{output:?}");
    }
    let object = shown(url, "mail:7");
    let job = &object["jobs"][0];
    assert_eq!(
        json!([job["id"], job["state"], job["attempts_made"], job["error"]]),
        json!([first, "retrying", 1, "the mailbox 7 is full"])
    );
    assert_eq!(object["jobs"][1]["id"], second);
    assert_eq!(object["jobs"][1]["behind"], json!({"id": first, "is_failing": true}));
    assert_eq!(object["job_count"], 2);
    assert_eq!(object["dead_letters"][0]["id"], dead);
    let listed = run(url, &["queue", "--json"]);
    assert_eq!(&serde_json::from_str::<Value>(&listed.line(&first)).unwrap(), job);
}

async fn check_scheduled_job(fixture: &Fixture) {
    let url = fixture.url();
    let job_id = scheduled_job(fixture.manager(), 9).await.to_string();
    for arguments in [&["show", "mail:9"][..], &["queue"]] {
        let line = run(url, arguments).line(&job_id);
        assert!(line.starts_with(&format!("{job_id} 2096-10-02T07:06:40Z ")), "{line}");
    }
    let object = shown(url, "mail:9");
    let job = &object["scheduled_jobs"][0];
    assert_eq!(
        json!([object["job_count"], object["scheduled_job_count"]]),
        json!([0, 1])
    );
    assert_eq!(job["state"], "scheduled");
    assert_eq!(job["next_attempt_at"], "2096-10-02T07:06:40.000Z");
    let listed = run(url, &["queue", "--json"]);
    assert!(listed.output.contains(r#""scheduled":1"#), "{listed:?}");
    assert_eq!(&serde_json::from_str::<Value>(&listed.line(&job_id)).unwrap(), job);
    assert_eq!(run(url, &["queue", "cancel", &job_id]).code, 0);
    assert_eq!(run(url, &["show", "mail:9"]).code, 1);
}

async fn check_periodic_job(fixture: &Fixture) {
    // The period is so long that the job runs only once during the test.
    const PERIOD: Duration = Duration::from_secs(100 * 365 * DAY.as_secs());
    let (url, locks) = (fixture.url(), fixture.manager());
    let job = spawn(locks.schedule("sweep").every(PERIOD, |_| async { Ok::<_, String>(()) }));
    eventually_blocking("the success is shown", TIMEOUT, || {
        run(url, &["show", "sweep"]).output.contains("Last success")
    });
    job.abort();
    let output = run(url, &["show", "sweep"]);
    assert_eq!(output.line("tick"), "for the tick 1970-01-01T00:00:00Z");
    assert!(output.line("finished at").ends_with("s ago) on one"), "{output:?}");
    let success = &shown(url, "sweep")["last_success"];
    assert_eq!(
        json!([success["owner"], success["period_seconds"], success["missed_ticks"]]),
        json!(["one", PERIOD.as_secs_f64(), 0])
    );
}

async fn check_leader_and_hold_at_least(fixture: &Fixture) {
    let (url, locks) = (fixture.url(), fixture.manager());
    let _leader = locks.election("projector").name("project").campaign().unwrap();
    eventually("it leads", TIMEOUT, async || {
        locks.inspect("projector").await.unwrap().is_some()
    })
    .await;
    let standby = lead(fixture.another_manager().election("projector"));
    eventually_blocking("the standby is shown", TIMEOUT, || {
        run(url, &["show", "projector"]).output.contains(" is a standby\n")
    });
    let object = shown(url, "projector");
    assert_eq!(
        json!([object["status"], object["function"]]),
        json!(["leader", "project"])
    );
    assert!(run(url, &["list"]).line("projector").contains(" project (leader) "));
    if fixture.name() != Topology::Redlock.name() {
        let request = || fixture.another_manager().lock("projector").wait_forever();
        let calls = spawn(try_join_all([request().acquire(), request().acquire()]));
        let until_shown = |text| {
            eventually_blocking(text, TIMEOUT, || run(url, &["show", "projector"]).output.contains(text));
        };
        until_shown(" is a standby, and has 2 more calls waiting\n");
        standby.abort();
        until_shown(" has 2 calls waiting\n");
        calls.abort();
    }
    standby.abort();

    let guard = locks.lock("hourly").hold_at_least(DAY).acquire().await.unwrap();
    assert_eq!(shown(url, "hourly")["status"], "hold_at_least", "from the grant on");
    guard.release().await.unwrap();
    assert_eq!(shown(url, "hourly")["status"], "hold_at_least");
}

#[tokio::test(flavor = "multi_thread")]
async fn show_reports_holders_results_and_jobs_on_every_topology() {
    each_topology(Duration::ZERO, async |fixture| {
        check_leader_and_hold_at_least(&fixture).await;
        if fixture.name() != Topology::Redlock.name() {
            check_cached_result(&fixture).await;
            check_scheduled_job(&fixture).await;
            check_unfinished_jobs(&fixture).await;
            check_periodic_job(&fixture).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn show_lists_failing_job_first_in_long_queue() {
    // This is more jobs than the Redis script reads in one call.
    const BEHIND: usize = 2_100;
    for fixture in [Fixture::redis().await, Fixture::postgres().await] {
        let (url, locks) = (fixture.url(), fixture.manager());
        let first = failing_job(locks, 7).await.to_string();
        for _ in 0..BEHIND / 100 {
            try_join_all((0..100).map(|_| remind(locks, 7))).await.unwrap();
        }
        let object = shown(url, "mail:7");
        assert_eq!(object["jobs"][0]["id"], first);
        assert_eq!(object["job_count"], BEHIND + 1);
        assert_eq!(run(url, &["show", "mail:7"]).line("more"), "and 2081 more");
        assert_eq!(run(url, &["queue"]).line("more"), "and 2001 more");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn show_counts_missed_ticks_of_periodic_job() {
    let server = RedisServer::start();
    let schedule = web_1(&server).await.schedule("sweep");
    let job = spawn(schedule.every(Duration::from_millis(200), |_| async { Ok::<_, String>(()) }));
    let until_shown = |text: &str| {
        eventually_blocking(text, TIMEOUT, || {
            run(&server.url(), &["show", "sweep"]).output.contains(text)
        });
    };
    until_shown("runs every 200ms");
    job.abort();
    until_shown(" ticks have passed without a success");
}

#[tokio::test(flavor = "multi_thread")]
async fn show_omits_cache_time_if_record_lacks_ttl() {
    let server = RedisServer::start();
    charge(&web_1(&server).await, 7).await.unwrap();
    let name = server.cli(&["KEYS", "*result*"]);
    let record = r#"{"function":"shop::charge","value":7}"#;
    server.cli(&["SET", name.trim(), record, "PX", "3600000"]);
    let result = &shown(&server.url(), "charge:7")["result"];
    assert_eq!(
        json!([result["function"], result["cached_at"]]),
        json!(["shop::charge", null])
    );
    assert!(result["expires_at"].is_string(), "{result}");
}

#[tokio::test(flavor = "multi_thread")]
async fn show_warns_about_data_it_may_not_read() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    failing_job(&locks, 7).await;
    server.cli(&[
        "ACL", "SETUSER", "operator", "on", ">secret", "+@all", "-hget", "~*", "&*",
    ]);
    let url = server.url_with("operator:secret@", "");
    let output = run(&url, &["show", "mail:7"]);
    assert!(
        output.code == 1 && output.errors.contains("could not read the jobs"),
        "{output:?}"
    );
    let _guard = locks.lock("mail:7").acquire().await.unwrap();
    let output = run(&url, &["show", "mail:7"]);
    assert!(output.code == 0 && output.output.contains("web-1"), "{output:?}");
    assert!(output.errors.contains("could not read the jobs"), "{output:?}");
    server.cli(&["ACL", "SETUSER", "operator", "-pttl"]);
    assert_eq!(run(&url, &["show", "nightly"]).code, 3, "it may have a result");
}

#[tokio::test(flavor = "multi_thread")]
async fn show_and_release_report_open_tied_transaction() {
    let fixture = Fixture::postgres().await;
    let (url, locks) = (fixture.url(), fixture.manager());
    let guard = locks.lock("a").ttl(DAY).acquire().await.unwrap();
    let (transaction, pid) = tied_transaction(url, guard.lease()).await;
    assert_eq!(shown(url, "a")["status"], "held");
    let named = format!("an open tied transaction (PostgreSQL pid {pid})");
    // `release` must name the transaction both before and after the lease has ended.
    for _ in 0..2 {
        let output = run(url, &["release", "a", "--yes"]);
        assert!(
            output.code == 1 && output.line("is still held").contains(&named),
            "{output:?}"
        );
    }
    let output = run(url, &["show", "a"]);
    assert!(output.output.contains(&named), "{output:?}");
    assert!(output.line("(open tie)").contains("until commit"), "{output:?}");
    assert!(run(url, &["list"]).output.contains("(open tie)"));
    let object = shown(url, "a");
    assert_eq!(
        json!([object["status"], object["open_tie"]["pid"]]),
        json!(["open_tie", pid])
    );
    transaction.batch_execute("COMMIT").await.unwrap();
    assert_eq!(run(url, &["show", "a"]).code, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn show_finds_old_dead_letter_or_reports_search_limit() {
    let fixture = Fixture::postgres().await;
    let (url, locks) = (fixture.url(), fixture.manager());
    let old = dead_letter(locks, 7).await.to_string();
    let copied = dead_letter(locks, 8).await;
    let add_copies = |count: u32| {
        fixture.database().unwrap().sql(&format!(
            "INSERT INTO distributed_lock.job SELECT copy.* FROM distributed_lock.job, generate_series(1, {count}) n,
             jsonb_populate_record(job, jsonb_build_object('id', md5('{count}:' || n))) copy WHERE job.id = '{copied}'"
        ))
    };
    add_copies(1_000);
    assert_eq!(shown(url, "mail:7")["dead_letters"][0]["id"], old);
    assert_eq!(run(url, &["show", "mail:8"]).line("more"), "and 981 more");
    assert_eq!(run(url, &["queue"]).line("more"), "and 902 more");
    add_copies(9_000);
    let output = run(url, &["show", "mail:7"]);
    assert!(output.errors.contains("only the latest 10000"), "{output:?}");
    // The page searches all of them.
    let found = &snapshot(&serve_url(url, &[]), "mail:7")["found"];
    assert_eq!(found["dead_letters"]["rows"][0]["id"], old);
}

#[tokio::test(flavor = "multi_thread")]
async fn arguments_of_jobs_are_shown_only_on_request() {
    let (server, database) = (RedisServer::start(), TestDatabase::new());
    for url in [server.url(), database.url()] {
        let locks = LockManager::connect(&url).await.unwrap();
        dead_letter(&locks, 7).await;
        enqueue(&locks, 7).await;
        scheduled_job(&locks, 7).await;
        for command in ["queue", "queue --json", "show mail:7", "show mail:7 --json"] {
            for (flag, count) in [(None, 0), (Some("--arguments"), 3)] {
                let shown = run(&url, &Vec::from_iter(command.split(' ').chain(flag)));
                let unescaped = shown.output.replace('\\', "");
                assert_eq!(unescaped.matches(r#"{"id":7}"#).count(), count, "{command}: {shown:?}");
            }
        }
        assert_eq!(run(&url, &["queue", "--arguments", "retry", "--all"]).code, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_with_unknown_fields_is_shown_and_released() {
    let server = RedisServer::start();
    let _guard = web_1(&server)
        .await
        .lock("order:7")
        .name("pack")
        .acquire()
        .await
        .unwrap();
    server.cli(&["APPEND", "lock:order:7", "\tlater\t7"]);
    for command in [&["show", "order:7"][..], &["list"]] {
        let line = run(&server.url(), command).line("pack");
        assert!(!line.contains("later"), "{line}");
    }
    assert_eq!(run(&server.url(), &["release", "order:7", "--yes"]).code, 0);
    assert_eq!(server.get("lock:order:7"), None);
}
