//! Several processes share locks while some are killed or paused for longer than the ttl. The
//! resource checks fencing tokens and loses no update.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use lock_tests::holds::{Hold, Violations};
use lock_tests::process::{self, Piped};
use lock_tests::resource::{Counter, Resource};
use lock_tests::{RedisServer, TIMEOUT, eventually_blocking, platform};

const PROCESSES: usize = 4;
const TASKS: usize = 16;
/// Short, so that the loss of a process costs the others little time.
const TTL: Duration = Duration::from_secs(1);
/// The key of the lock, and of the counter, that half of all tasks use.
const HOT: &str = "one";

/// A child process that runs `src/bin/test-child/lock.rs`.
struct Child(Piped);

impl Child {
    fn start(arguments: &[&str]) -> Child {
        let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
        command.arg("lock").args(arguments);
        Child(Piped::spawn(command))
    }

    fn hold(server: &RedisServer, ttl: Duration) -> Child {
        Child::start(&["hold", &server.url(), "job", &ttl.as_millis().to_string()])
    }

    fn work(locks: &RedisServer, resource: &RedisServer, records: &Path) -> Child {
        let (tasks, ttl) = (TASKS.to_string(), TTL.as_millis().to_string());
        let records = records.to_str().unwrap();
        Child::start(&["work", &locks.url(), &resource.url(), &tasks, &ttl, records])
    }

    fn pid(&self) -> String {
        self.0.id().to_string()
    }

    fn line(&mut self) -> String {
        self.0.line()
    }

    /// Sends SIGSTOP, and waits until all threads are paused.
    fn pause(&self) {
        self.0.pause();
        let is_paused = || platform::is_paused(self.0.id());
        eventually_blocking("the process is paused", TIMEOUT, is_paused);
    }

    /// Closes the standard input and waits for the exit. Returns the output since the last
    /// [`Child::line`].
    fn finish(self) -> String {
        let (status, lines) = self.0.finish();
        let text = lines.join("\n");
        assert!(status.success(), "{status}: {text}");
        text
    }
}

/// Sums the numbers of all `name=number` words in the output.
fn count(output: &str, name: &str) -> u64 {
    let number = |word: &str| Some(word.strip_prefix(name)?.strip_prefix('=')?.parse::<u64>().unwrap());
    output.split_whitespace().filter_map(number).sum()
}

/// Pauses a worker between its read and its write under the hot lock, and returns its index.
fn pause_a_holder(workers: &[Child], resource: &mut Resource) -> usize {
    let start = Instant::now();
    loop {
        assert!(
            start.elapsed() < TIMEOUT,
            "no worker was caught between its read and its write"
        );
        let now = resource.look(HOT);
        let holder = workers.iter().position(|worker| worker.pid() == now.process);
        let (Some(holder), "read") = (holder, now.stage.as_str()) else {
            continue;
        };
        workers[holder].pause();
        // Check twice, in case the worker sent its write just before the pause.
        let unchanged = |counter: Counter| counter.stage == "read" && counter.process == now.process;
        if unchanged(resource.look(HOT)) && unchanged(resource.look(HOT)) {
            return holder;
        }
        workers[holder].0.resume();
    }
}

/// Waits until the hot counter has accepted five more updates.
fn until_progress(resource: &mut Resource) {
    let before = resource.look(HOT).accepted;
    eventually_blocking("the others make progress", TIMEOUT, || {
        resource.look(HOT).accepted >= before + 5
    });
}

#[test]
fn no_update_is_lost_when_processes_are_killed_and_paused() {
    let (locks, server) = (RedisServer::start(), RedisServer::start());
    let records = tempfile::tempdir().unwrap();
    let mut resource = Resource::connect(&server.url());
    let mut workers: Vec<Child> = (0..PROCESSES)
        .map(|_| Child::work(&locks, &server, records.path()))
        .collect();
    until_progress(&mut resource);

    // Pause holders past their ttl while others take the lock. The resource must reject their
    // writes after they resume.
    let mut paused = Vec::new();
    let start = Instant::now();
    while paused.len() < 3 || resource.look(HOT).stopped == 0 {
        assert!(start.elapsed() < TIMEOUT, "no overlap in {} pauses", paused.len());
        let paused_holder = pause_a_holder(&workers, &mut resource);
        let since = Instant::now();
        eventually_blocking("its ttl is over", TIMEOUT, || since.elapsed() > TTL);
        until_progress(&mut resource);
        workers[paused_holder].0.resume();
        until_progress(&mut resource);
        paused.push(workers[paused_holder].pid());
    }
    // Kill holders in the middle of their work, and replace them.
    for _ in 0..3 {
        let victim = pause_a_holder(&workers, &mut resource);
        workers[victim].0.kill();
        workers[victim] = Child::work(&locks, &server, records.path());
        until_progress(&mut resource);
    }
    eventually_blocking("all locks were used", 4 * TIMEOUT, || {
        resource.counters().len() > 20 && resource.look(HOT).accepted > 300
    });

    let was_paused: Vec<bool> = workers.iter().map(|worker| paused.contains(&worker.pid())).collect();
    let outputs: Vec<String> = workers.into_iter().map(Child::finish).collect();
    let counters: Vec<Counter> = resource
        .counters()
        .iter()
        .map(|counter| resource.look(counter))
        .collect();
    let total = |of: fn(&Counter) -> u64| counters.iter().map(of).sum::<u64>();
    println!(
        "{} updates under {} locks by {PROCESSES} processes with {TASKS} tasks each; {} pauses and 3 kills; \
         overlaps that fences had to stop: {}",
        total(|counter| counter.accepted),
        counters.len(),
        paused.len(),
        total(|counter| counter.stopped)
    );
    println!("{}", outputs.join("\n"));

    for counter in &counters {
        assert_eq!(counter.value, counter.accepted, "an update was lost: {counter:?}");
        assert_eq!(counter.repeated, 0, "two holders had one fence: {counter:?}");
    }
    assert!(
        total(|counter| counter.stopped) > 0,
        "no overlap happened, so this test showed nothing"
    );
    for (output, was_paused) in outputs.iter().zip(was_paused) {
        assert!(count(output, "done") > 0, "a process never got a lock: {output}");
        // Only a pause can make a request time out, because the server stays up.
        assert!(was_paused || count(output, "unavailable") == 0, "{output}");
    }
    assert!(check_holds(records.path()) > 300, "the holds were not recorded");

    // The locks of killed processes expire. The other processes have released theirs.
    let is_lock = |key: &String| !key.starts_with("lock:distributed-lock:");
    let held = || locks.keys().into_iter().filter(is_lock).collect::<Vec<_>>();
    for key in held() {
        assert!(locks.ttl(&key).is_none_or(|left| left <= TTL), "{key} outlives the ttl");
    }
    eventually_blocking("no lock is held", TTL + Duration::from_secs(2), || held().is_empty());
    assert!(locks.keys().len() <= 4, "helper keys: {:?}", locks.keys());
    assert_eq!(clients(&locks), 0, "a client is still connected");
}

/// Checks the recorded holds of each lock, and returns their number.
fn check_holds(records: &Path) -> usize {
    let mut locks = BTreeMap::<String, Vec<Hold>>::new();
    for file in fs::read_dir(records).unwrap() {
        for line in fs::read_to_string(file.unwrap().path()).unwrap().lines() {
            let words: Vec<_> = line.split(' ').collect();
            let [fence, requested, granted, until] = [1, 2, 3, 4].map(|index| words[index].parse().unwrap());
            locks.entry(words[0].to_owned()).or_default().push(Hold {
                fence,
                requested,
                granted,
                until,
            });
        }
    }
    for (lock, holds) in &locks {
        let mut violations = Violations::default();
        violations.check(holds.clone(), 1);
        assert!(violations.is_empty(), "{lock}: {violations:?}");
    }
    locks.values().map(Vec::len).sum()
}

/// Counts the server's connections, without those of the harness.
fn clients(server: &RedisServer) -> usize {
    server
        .cli(&["CLIENT", "LIST"])
        .lines()
        .filter(|line| line.contains("user=default"))
        .count()
}

#[test]
fn process_paused_past_ttl_reports_expiry_on_resume() {
    let server = RedisServer::start();
    let mut child = Child::hold(&server, TTL);
    assert!(child.line().starts_with("held "));
    child.pause();
    eventually_blocking("the lock is free", TTL + TIMEOUT, || !server.exists("lock:job"));
    child.0.resume();
    assert_eq!(child.line(), "lost Expired");
}

#[test]
fn resumed_process_leaves_next_holders_lock_alone() {
    let server = RedisServer::start();
    let mut paused_holder = Child::hold(&server, TTL);
    assert!(paused_holder.line().starts_with("held "));
    paused_holder.pause();
    eventually_blocking("the lock is free", TTL + TIMEOUT, || !server.exists("lock:job"));
    let mut next = Child::hold(&server, Duration::from_secs(600));
    assert!(next.line().starts_with("held "));
    let value = server.get("lock:job");
    paused_holder.0.resume();
    assert!(paused_holder.line().starts_with("lost "));
    paused_holder.finish();
    assert_eq!(server.get("lock:job"), value);
    assert_eq!(next.finish(), "done");
}

#[test]
fn lock_names_process_id_and_is_released_on_clean_exit() {
    let server = RedisServer::start();
    let mut child = Child::hold(&server, Duration::from_secs(600));
    assert!(child.line().starts_with("held "));
    let value = server.get("lock:job").unwrap();
    assert!(value.contains(&format!(":{}\t", child.pid())), "{value}");
    assert_eq!(child.finish(), "done");
    assert!(!server.exists("lock:job"));
}
