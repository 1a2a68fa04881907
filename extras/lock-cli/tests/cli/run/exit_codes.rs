//! The exit codes of `run`, and their messages.

use lock_tests::process::Piped;
use lock_tests::server::unused_port;
use lock_tests::{Proxy, RedisServer};

use super::support::{SHORT_TTL, finish, holding, script_without_interpreter, wrapper};
use crate::support::run;

/// Checks that `run ARGUMENTS` prints nothing but a message that contains `text`.
#[track_caller]
fn assert_exit(url: &str, arguments: &str, code: i32, text: &str) {
    let arguments: Vec<_> = ["run"].into_iter().chain(arguments.split(' ')).collect();
    let output = run(url, &arguments);
    assert_eq!((output.code, output.output.as_str()), (code, ""), "{output:?}");
    assert!(output.errors.contains(text), "{output:?}");
    assert_eq!(output.errors.is_empty(), text.is_empty(), "{output:?}");
}

#[test]
fn code_is_the_commands_or_128_plus_its_signal() {
    let server = RedisServer::start();
    let url = server.url();
    for (script, code) in [("true", 0), ("exit 76", 76), ("exit 255", 255), ("kill -9 $$", 137)] {
        let output = run(&url, &["run", "job", "--", "sh", "-c", script]);
        assert_eq!((output.code, output.errors.as_str()), (code, ""));
    }
}

#[test]
fn command_that_cannot_start_is_126_or_127_and_keeps_no_lock() {
    let server = RedisServer::start();
    let url = server.url();
    assert_exit(&url, "job -- /etc/passwd", 126, "chmod +x");
    assert_exit(&url, "job -- /etc", 126, "directory");
    assert_exit(&url, "job -- /no/such/program", 127, "full path");
    assert_exit(&url, "job -- no-such-program", 127, "full path");
    assert!(!server.exists("lock:distributed-lock:fences"), "a lock was taken");
    let script = script_without_interpreter();
    assert_exit(
        &url,
        &format!("--hold-at-least 5m job -- {}", script.display()),
        127,
        "cannot run",
    );
    assert!(!server.exists("lock:job"));
}

#[test]
fn max_hold_is_76_only_for_a_longer_command() {
    let server = RedisServer::start();
    let url = server.url();
    assert_exit(&url, "--max-hold 10m job -- true", 0, "");
    assert_exit(
        &url,
        "--max-hold 1s --ttl 30s job -- sleep 600",
        76,
        "`--max-hold` was over",
    );
    assert!(!server.exists("lock:job"));
}

#[test]
fn processes_left_behind_are_reported() {
    let server = RedisServer::start();
    let output = run(&server.url(), &["run", "job", "--", "sh", "-c", "sleep 600 &"]);
    assert!(output.code == 0 && output.errors.contains("left behind"), "{output:?}");
}

#[test]
fn conflict_is_75_and_skip_is_a_silent_0() {
    let server = RedisServer::start();
    let url = server.url();
    let _holder = holding(&url, "");
    assert_exit(&url, "job -- echo", 75, "`--on-conflict retry`");
    assert_exit(&url, "--on-conflict retry --wait 300ms job -- echo", 75, "is held");
    assert_exit(&url, "--on-conflict skip job -- echo", 0, "");
}

#[test]
fn unavailable_server_is_69() {
    let url = format!("redis://127.0.0.1:{}", unused_port());
    assert_exit(&url, "job -- echo", 69, "unavailable");
    assert_exit(&url, "--on-conflict retry --wait 300ms job -- echo", 69, "unavailable");
}

#[test]
fn refused_server_is_not_tried_again() {
    let server = RedisServer::start_with(|config| {
        config.set("maxmemory-policy", "allkeys-lru").set("maxmemory", "1gb");
    });
    let arguments = "--on-conflict retry --wait forever job -- echo";
    assert_exit(&server.url(), arguments, 69, "maxmemory-policy noeviction");
}

#[test]
fn loss_is_76_although_the_command_exits_with_0_on_sigterm() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let script = "trap 'echo cleaned; exit 0' TERM; sleep 120 & echo ready; wait";
    let mut wrapper = Piped::spawn(wrapper(&proxy.url(), SHORT_TTL, script));
    assert_eq!(wrapper.line(), "ready");
    proxy.freeze();
    assert_eq!(wrapper.line(), "cleaned");
    proxy.thaw();
    assert_eq!(finish(wrapper), Some(76));
}

#[test]
fn loss_that_only_the_release_notices_is_76() {
    let server = RedisServer::start();
    let url = server.url();
    let wrapper = holding(&url, "");
    server.cli(&["DEL", "lock:job"]);
    assert_eq!(finish(wrapper), Some(76));
}

#[test]
fn unconfirmed_release_keeps_the_commands_code() {
    let server = RedisServer::start();
    let url = server.url();
    let wrapper = holding(&url, "");
    server.pause();
    assert_eq!(finish(wrapper), Some(0));
}

#[test]
fn invalid_arguments_are_2() {
    for (arguments, text) in [
        ("job -- echo", "pass the URL of a server"),
        ("job echo", "-- <COMMAND>"),
        ("--wait 1s job -- echo", "--on-conflict retry"),
        ("--shared --permits 2 job -- echo", "cannot be used with"),
        ("--permits 0 job -- echo", "--permits"),
        ("--ttl 100ms job -- echo", "at least 1s"),
        ("--json job -- echo", "remove `--json`"),
    ] {
        assert_exit("memory://", arguments, 2, text);
    }
}
