//! Three processes run one periodic job, while they are killed one at a time.
//!
//! `LOCK_TESTS_TICKS=300` makes the run longer, with a shorter period. If `LOCK_TESTS_FAKETIME` is
//! the path of `libfaketime.so.1`, the clocks of the processes are an hour apart.

use std::collections::HashMap;
use std::env;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use lock_tests::process::{self, Owned};
use lock_tests::{Fixture, Topology, eventually_blocking};

/// One line of the log that the processes share.
#[derive(Debug, Clone, Copy)]
struct Line {
    is_end: bool,
    tick: u64,
    pid: u32,
}

fn read_log(path: &Path) -> Vec<Line> {
    let text = std::fs::read_to_string(path).unwrap();
    let whole_lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let parse = |line: &str| {
        let words: Vec<_> = line.split_whitespace().collect();
        Line {
            is_end: words[0] == "end",
            tick: words[1].parse().unwrap(),
            pid: words[2].parse().unwrap(),
        }
    };
    whole_lines.map(parse).collect()
}

async fn kill_a_replica_in_each_tick(topology: Topology) {
    let (ticks, ttl_ms) = env::var("LOCK_TESTS_TICKS").map_or((2, 3_000), |ticks| (ticks.parse().unwrap(), 1_000));
    let fixture = Fixture::remote(topology, Duration::from_millis(40)).await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let start = |replica: usize| {
        let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
        command.args([
            "periodic",
            fixture.url(),
            &ttl_ms.to_string(),
            &(3 * ttl_ms).to_string(),
        ]);
        command.arg(log.path());
        if let Some(library) = env::var_os("LOCK_TESTS_FAKETIME") {
            let offset = ["-3599", "+0", "+3601"][replica];
            command
                .env("LD_PRELOAD", library)
                .env("FAKETIME", offset)
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        Owned::spawn(command)
    };
    let lines = || read_log(log.path());
    let wait_for = |is_end: bool, tick: u64| {
        let find = || {
            lines()
                .into_iter()
                .find(|line| line.is_end == is_end && line.tick >= tick)
        };
        eventually_blocking("the next line", Duration::from_secs(60), || find().is_some());
        find().unwrap()
    };

    let mut replicas = [0, 1, 2].map(start);
    // The first run may begin late in its tick, so the kills begin two ticks later.
    let first = wait_for(true, 0).tick + 2;
    let mut killed = HashMap::new();
    for tick in first..first + ticks {
        // Alternate between killing the running replica mid-run, killing it after its run, and
        // killing an idle one.
        let running = wait_for(tick % 3 == 1, tick).pid;
        let is_victim = |replica: &Owned| (replica.id() == running) == (tick % 3 != 2);
        let victim = replicas.iter().position(is_victim).unwrap();
        killed.insert(tick, replicas[victim].id());
        replicas[victim].kill();
        replicas[victim] = start(victim);
    }
    wait_for(true, first + ticks);

    let lines = lines();
    assert!(lines.is_sorted_by_key(|line| line.tick), "{lines:?}");
    for tick in first..first + ticks {
        let ends: Vec<_> = lines.iter().filter(|line| line.is_end && line.tick == tick).collect();
        let is_once = match ends[..] {
            [_] => true,
            [earlier, _] => earlier.pid == killed[&tick],
            _ => false,
        };
        assert!(is_once, "tick {tick}: {ends:?}");
    }
}

#[tokio::test]
async fn each_tick_succeeds_once_on_redis() {
    kill_a_replica_in_each_tick(Topology::Redis).await;
}

#[tokio::test]
async fn each_tick_succeeds_once_on_postgres() {
    kill_a_replica_in_each_tick(Topology::Postgres).await;
}

#[tokio::test]
async fn replicas_in_different_time_zones_follow_one_cron_schedule() {
    let fixture = Fixture::remote(Topology::Redis, Duration::from_millis(40)).await;
    let log = tempfile::NamedTempFile::new().unwrap();
    // The schedule matches every second of this UTC hour and the next. A replica that used its
    // local time would never run.
    let hour = UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600;
    let expression = format!("* * {},{} * * *", hour % 24, (hour + 1) % 24);
    let mut replicas = Vec::from(["PST8", "NPT-5:45", "NZST-12"].map(|zone| {
        let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
        command
            .args(["cron", fixture.url(), &expression])
            .arg(log.path())
            .env("TZ", zone);
        Owned::spawn(command)
    }));

    // Each replica is killed after its second run, so the others must take over.
    eventually_blocking("each replica has run the job", Duration::from_secs(60), || {
        let lines = read_log(log.path());
        replicas.retain(|replica| lines.iter().filter(|line| line.pid == replica.id()).count() < 2);
        replicas.is_empty()
    });

    let lines = read_log(log.path());
    assert!(lines.is_sorted_by_key(|line| line.tick), "{lines:?}");
    assert!(
        lines.iter().all(|line| (hour..hour + 2).contains(&(line.tick / 3600))),
        "{lines:?}"
    );
    for (index, pair) in lines.windows(2).enumerate() {
        // Only the last run of a killed replica may be repeated.
        let runs_again = lines[index + 1..].iter().any(|line| line.pid == pair[0].pid);
        assert!(pair[0].tick < pair[1].tick || !runs_again, "{lines:?}");
    }
}
