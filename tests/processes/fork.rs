//! A forked child cannot use its parent's manager, and leaves the parent's connections and locks alone.

use lock_tests::common::ms;
use lock_tests::process::{self, Piped};
use lock_tests::{Backend, Proxy, TIMEOUT, eventually_blocking, on_each_server};

/// Runs the process, which checks the results of its calls. `requests` counts what it has sent.
fn fork(url: &str, requests: impl Fn() -> usize) {
    let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
    command.args(["fork", url]);
    let mut process = Piped::spawn(command);
    let requests_when_quiet = || {
        eventually_blocking("no requests", TIMEOUT, || {
            let before = requests();
            std::thread::sleep(ms(300));
            requests() == before
        });
        requests()
    };
    assert_eq!(process.line(), "connected");
    let before = requests_when_quiet();
    process.write_line("");
    assert_eq!(process.line(), "refused");
    assert_eq!(requests_when_quiet(), before, "the child has sent a request");
    let (status, _) = process.finish();
    assert!(status.success(), "{status}");
}

#[on_each_server]
#[test]
fn forked_child_gets_errors_and_sends_nothing(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    fork(&proxy.url(), || {
        proxy.requests_with("parent:") + proxy.requests_with("child")
    });
}

#[test]
fn forked_child_gets_errors_in_memory() {
    fork("memory://", || 0);
}

#[cfg(feature = "sqlite")]
#[test]
fn forked_child_gets_errors_with_store() {
    let folder = tempfile::tempdir().unwrap();
    fork(folder.path().join("locks.db").to_str().unwrap(), || 0);
}

#[cfg(feature = "fast-rng")]
#[on_each_server]
#[test]
fn forked_children_get_different_owner_tokens_and_job_ids(backend: Backend) {
    let server = backend.start();
    let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
    command.args(["fork-twice", &server.url()]);
    let mut process = Piped::spawn(command);
    let [first, second] = [process.line(), process.line()];
    let id = first.strip_suffix(" true").unwrap();
    assert_eq!(
        second,
        format!("{id} false"),
        "uuid repeats itself, but the lock is held"
    );
    assert_eq!(server.job_count("lock:"), 2);
}
