//! Odd namespaces, URLs, durations and keys, on the command line and in the environment.

#![cfg(unix)]

use lock_tests::RedisServer;
use lock_tests::process::command;

use crate::support::{SCRIPTS, program, run, web_1};

#[test]
fn namespace_with_carriage_return_or_comment_is_refused() {
    let server = RedisServer::start();
    for arguments in [&["run", "job", "--", "true"][..], &["list"]] {
        for (namespace, code) in [("shop:\r", 2), ("shop: # as in the service", 2), ("shop:", 0)] {
            let mut program = program(&server.url(), arguments);
            let output = program.env("LOCK_NAMESPACE", namespace).output().unwrap();
            assert_eq!(output.status.code(), Some(code), "{output:?}");
        }
    }
}

#[test]
fn url_is_trimmed_before_its_scheme_is_read() {
    let output = run("\u{feff} memory://\n", &["list"]);
    assert!(output.errors.contains("only inside one process"), "{output:?}");
}

#[test]
fn every_duration_refuses_other_formats_with_an_example() {
    let server = RedisServer::start();
    for line in [
        "run --ttl TIME a -- true",
        "run --max-hold TIME b -- true",
        "run --on-conflict retry --wait TIME c -- true",
        "run --hold-at-least TIME d -- true",
        "list --older-than TIME",
        "queue purge --yes --older-than TIME",
    ] {
        let with = |time| run(&server.url(), &Vec::from_iter(line.replace("TIME", time).split(' ')));
        let refused = with("5M");
        assert_eq!(refused.code, 2, "{line}: {refused:?}");
        assert!(refused.errors.contains("write `m` for minutes"), "{refused:?}");
        let foreign = with("PT5M");
        assert!(
            foreign.code == 2 && foreign.errors.contains("such as `30s`, `5m`"),
            "{foreign:?}"
        );
        let accepted = with("5m");
        assert!(accepted.code < 2, "{line}: {accepted:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn control_characters_of_key_do_not_reach_terminal() {
    const KEY: &str = "it's\n\u{1b}[2J\u{9b}";
    let server = RedisServer::start();
    let url = server.url();
    let locks = web_1(&server).await;
    let _held = locks.lock(KEY).acquire().await.unwrap();
    let full_name = format!("lock:{KEY}");
    let release = ["release", &full_name, "--yes"];
    for arguments in [&["run", KEY, "--", "true"][..], &["show", KEY], &["list"], &release] {
        let output = run(&url, arguments);
        let text = format!("{}{}", output.output, output.errors);
        assert!(text.contains("[2J"), "{output:?}");
        assert!(!text.contains(['\u{1b}', '\u{9b}']), "{output:?}");
    }

    let refused = run(&url, &release);
    let advice = refused.errors.rsplit('`').nth(1).unwrap();
    let mut shell = command("bash");
    shell.args([
        "-c",
        &format!("\"$0\" {advice}"),
        env!("CARGO_BIN_EXE_distributed-lock"),
    ]);
    let advised = shell.env("LOCK_URL", &url).output().unwrap();
    assert!(advised.status.success(), "{advised:?}");
    assert!(locks.inspect(KEY).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn key_in_any_script_is_shown_as_it_was_typed() {
    let server = RedisServer::start();
    let url = server.url();
    let locks = web_1(&server).await;
    for key in SCRIPTS {
        let _held = locks.lock(key).acquire().await.unwrap();
        let release = ["release", key, "--yes"];
        for arguments in [
            &["list"][..],
            &["show", key],
            &["run", key, "--", "true"],
            &release,
            &release,
            &["show", key],
        ] {
            let output = run(&url, arguments);
            let text = format!("{}{}", output.output, output.errors);
            assert!(
                text.contains(key) && !text.contains("\\u{"),
                "{arguments:?}: {output:?}"
            );
        }
    }
}
