//! Fifty callers in five processes fill a cache, under a lock with `on_timeout = "run"`.

use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::common::{BELOW_DEFAULT_WAIT, LONG, ms};
use lock_tests::process::{Piped, command};
use lock_tests::{Backend, on_each_server};

const PROCESSES: usize = 5;
/// The number in `src/bin/test-child/cache.rs`.
const CALLERS_PER_PROCESS: usize = 10;

/// Lets all callers ask for the entry `name`. Returns how each has got it, and how long that took.
fn ask(processes: &mut [Piped], name: &str, wait: Duration) -> Vec<(String, Duration)> {
    for process in processes.iter_mut() {
        process.write_line(&format!("{name} {}", wait.as_millis()));
    }
    let mut answers = Vec::new();
    for process in processes {
        for _ in 0..CALLERS_PER_PROCESS {
            let line = process.line();
            let (how, millis) = line.split_once(' ').expect("the caller has returned");
            answers.push((how.to_owned(), ms(millis.parse().unwrap())));
        }
    }
    answers
}

#[on_each_server]
#[tokio::test]
async fn callers_fill_cache_once_unless_its_holder_hangs(backend: Backend) {
    let server = backend.start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let start = |_| {
        let mut child = command(env!("CARGO_BIN_EXE_test-child"));
        child.args(["cache", &server.url()]).arg(folder.path());
        Piped::spawn(child)
    };
    let mut processes = Vec::from_iter((0..PROCESSES).map(start));
    for process in &mut processes {
        assert_eq!(process.line(), "connected");
    }

    let answers = ask(&mut processes, "quick", BELOW_DEFAULT_WAIT);
    let count = |wanted: &str| answers.iter().filter(|(how, _)| how == wanted).count();
    assert_eq!((count("filled"), count("found")), (1, 49), "{answers:?}");

    // If the callers waited one after the other, the last one of a process would take 10 s.
    let wait = ms(1_000);
    let hanging = locks.lock("cache:slow").ttl(LONG).acquire().await.unwrap();
    let answers = ask(&mut processes, "slow", wait);
    for (how, took) in &answers {
        assert!(
            how == "unlocked" && (wait..BELOW_DEFAULT_WAIT).contains(took),
            "{answers:?}"
        );
    }
    println!("the slowest took {:?}", answers.iter().map(|(_, took)| took).max());
    hanging.release().await.unwrap();
}
