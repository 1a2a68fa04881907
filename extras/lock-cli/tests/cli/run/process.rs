//! What the command gets from `run`: arguments, descriptors, variables and signals.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;

use lock_tests::process::Piped;
use lock_tests::{RedisServer, until_waited_for};
use rustix::process::Signal;
use tempfile::TempDir;

use super::support::{CLI, detached, finish, holding, is_alive, signal, wrapper};
use crate::support::web_1;

#[test]
fn arguments_arrive_unchanged() {
    let server = RedisServer::start();
    let url = server.url();
    let mut command = wrapper(&url, "", r#"printf '%s|' "$@"; printf oops >&2"#);
    command
        .args(["sh", "--", "--help", "", "$a *"])
        .arg(OsStr::from_bytes(b"\xff"));
    let output = command.output().unwrap();
    assert_eq!(output.stdout, b"--|--help||$a *|\xff|");
    assert_eq!(output.stderr, b"oops");
}

#[test]
fn command_gets_the_callers_descriptors_and_no_others() {
    let server = RedisServer::start();
    let url = server.url();
    let list = |prefix: &str| {
        let script = format!("{prefix} ls /proc/self/fd 7< /dev/null");
        detached(&url, "sh").args(["-c", &script]).output().unwrap()
    };
    assert_eq!(list(&format!("'{CLI}' run job --")), list(""));
}

#[test]
fn nested_run_gets_stdin_and_its_own_key() {
    let server = RedisServer::start();
    let url = server.url();
    let script = format!("echo $LOCK_KEY; '{CLI}' run inner -- sh -c 'echo $LOCK_KEY; cat'");
    let mut wrapper = Piped::spawn(wrapper(&url, "", &script));
    wrapper.write_line("input");
    assert_eq!(wrapper.finish().1, ["job", "inner", "input"]);
}

#[test]
fn lock_is_kept_while_the_command_handles_sigterm() {
    let server = RedisServer::start();
    let url = server.url();
    let script = "trap 'echo cleaning; cat; exit 5' TERM; (echo ready; exec sleep 120) & wait";
    let mut wrapper = Piped::spawn(wrapper(&url, "", script));
    assert_eq!(wrapper.line(), "ready");
    wrapper.terminate();
    assert_eq!(wrapper.line(), "cleaning");
    assert!(server.exists("lock:job"));
    assert_eq!(finish(wrapper), Some(5));
    assert!(!server.exists("lock:job"));
}

#[test]
fn sigusr1_reaches_only_the_command() {
    let server = RedisServer::start();
    let script = "trap 'kill $!; wait $!; exit $?' USR1; sleep 120 & echo ready; wait";
    let mut wrapper = Piped::spawn(wrapper(&server.url(), "", script));
    assert_eq!(wrapper.line(), "ready");
    signal(wrapper.id(), Signal::USR1);
    assert_eq!(finish(wrapper), Some(143));
}

#[test]
fn nohup_covers_wrapper_and_command() {
    let server = RedisServer::start();
    let url = server.url();
    let mut nohup = detached(&url, "nohup");
    nohup.args([CLI, "run", "job", "--", "sh", "-c", "echo $$; cat"]);
    let mut wrapper = Piped::spawn(nohup);
    signal(wrapper.line().parse().unwrap(), Signal::HUP);
    signal(wrapper.id(), Signal::HUP);
    assert_eq!(finish(wrapper), Some(0));
}

#[test]
fn wrapper_spares_children_that_it_inherited() {
    let server = RedisServer::start();
    let url = server.url();
    let script = format!("sleep 60 >&- 2>&- & printf $!; exec '{CLI}' run job -- sh -c 'kill -9 $PPID; sleep 60'");
    let output = detached(&url, "sh").args(["-c", &script]).output().unwrap();
    let inherited = str::from_utf8(&output.stdout).unwrap().parse().unwrap();
    assert!(is_alive(inherited));
    signal(inherited, Signal::KILL);
    assert_eq!(output.status.code(), Some(76));
}

#[tokio::test(flavor = "multi_thread")]
async fn binary_may_be_replaced_during_the_wait() {
    let server = RedisServer::start();
    let url = server.url();
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let binary = folder.path().join("distributed-lock");
    fs::hard_link(CLI, &binary).unwrap();
    let holder = holding(&url, "");
    let mut command = detached(&url, binary.to_str().unwrap());
    command.args(["run", "--on-conflict", "retry", "job", "--", "true"]);
    let waiter = Piped::spawn(command);
    until_waited_for(&web_1(&server).await, "job").await;
    fs::remove_file(&binary).unwrap();
    fs::write(&binary, "another version").unwrap();
    finish(holder);
    assert_eq!(finish(waiter), Some(0));
}
