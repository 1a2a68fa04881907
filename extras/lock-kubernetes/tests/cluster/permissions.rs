//! The minimal Role, and the errors for missing permissions.

use std::path::PathBuf;
use std::process::Command;

use lock_kubernetes::LeaseStore;
use lock_runtime::{LockError, LockManager};
use lock_tests::process::{self, Piped};
use lock_tests::traces::Traces;
use lock_tests::{Stopwatch, eventually};

use crate::support::{API_TIMEOUT, Namespace, client, manager, secs};

const ROLE: &str = include_str!("../../examples/role.yaml");
const VERBS: &str = "get, create, update, watch";

/// Applies the example's Role without `missing`, a verb or `resourceNames`. Returns the kubeconfig.
fn account_without(namespace: &Namespace, missing: &str) -> PathBuf {
    let verbs: Vec<_> = VERBS.split(", ").filter(|verb| *verb != missing).collect();
    let role = ROLE.replace(VERBS, &verbs.join(", "));
    let lines = role.lines().filter(|line| !line.contains(&format!(" {missing}: [")));
    namespace.kubectl_with(&["apply", "-f-"], &lines.collect::<Vec<_>>().join("\n"));
    namespace.until_allowed("my-controller", verbs[0], "leases/my-controller");
    namespace.config_of("my-controller")
}

async fn error_of(locks: &LockManager) -> String {
    let error = locks
        .lock("my-controller")
        .wait(API_TIMEOUT)
        .acquire()
        .await
        .unwrap_err();
    assert!(matches!(error, LockError::Unavailable { .. }), "{error}");
    error.to_string()
}

/// Runs the last command that `error` suggests.
fn follow_advice(namespace: &Namespace, error: &str) {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", error.rsplit('`').nth(1).unwrap()]);
    shell
        .env("PATH", lock_tests::kubernetes::programs())
        .env("KUBECONFIG", namespace.server.admin_config("default"));
    assert!(shell.output().unwrap().status.success(), "{error}");
}

#[test]
fn example_controller_elects_leader_with_minimal_role() {
    let namespace = Namespace::new();
    let config = account_without(&namespace, "nothing");
    let start = || {
        let folder = std::env::current_exe()
            .unwrap()
            .parent()
            .unwrap()
            .with_file_name("examples");
        // `cargo xtask ci --only "kube versions"` builds the example with other versions of kube.
        let program = std::env::var_os("LOCK_TESTS_CONTROLLER").map_or(folder.join("controller"), Into::into);
        let mut command = process::command("sh");
        // Merge stderr into stdout, so that a warning fails the test as an unexpected line.
        command
            .args(["-c", r#"exec "$0" 2>&1"#])
            .arg(program)
            .env("KUBECONFIG", &config);
        Piped::spawn(command)
    };
    let fence_of_term = |replica: &mut Piped| -> u64 {
        let line = std::iter::repeat_with(|| replica.line())
            .find(|line| line != "standing by")
            .unwrap();
        line.strip_prefix("leading with fencing token ")
            .expect(&line)
            .parse()
            .unwrap()
    };
    let mut first = start();
    let earlier = fence_of_term(&mut first);
    let mut second = start();
    assert!(first.line().starts_with("reconciling"));
    assert_eq!(second.lines(), ["standing by"]);
    let stopwatch = Stopwatch::start();
    first.terminate();
    assert!(fence_of_term(&mut second) > earlier);
    assert!(stopwatch.elapsed() < secs(5), "the leader did not resign");
    assert!(first.finish().0.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_permission_error_suggests_command_that_grants_it() {
    for verb in ["get", "create", "update"] {
        let namespace = Namespace::new();
        let locks = manager(
            namespace.store_with(&account_without(&namespace, verb)).await.0,
            "web-1",
        );
        let error = error_of(&locks).await;
        assert!(error.contains("forbidden"), "{error}");
        follow_advice(&namespace, &error);
        eventually("the lock", API_TIMEOUT, async || {
            locks.lock("my-controller").acquire().await.is_ok()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_without_permission_gets_error_with_working_advice() {
    let namespace = Namespace::new();
    let _guard = namespace
        .manager("leader")
        .await
        .lock("my-controller")
        .acquire()
        .await
        .unwrap();
    namespace.kubectl(&["create", "serviceaccount", "second"]);
    for config in [account_without(&namespace, "update"), namespace.config_of("second")] {
        let locks = manager(namespace.store_with(&config).await.0, "standby");
        follow_advice(&namespace, &error_of(&locks).await);
        let is_refused = async || matches!(locks.lock("my-controller").try_acquire().await, Ok(None));
        eventually("a conflict", API_TIMEOUT, is_refused).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_without_watch_permission_warns_and_polls() {
    let (traces, namespace) = (Traces::of_process(), Namespace::new());
    let locks = manager(
        namespace.store_with(&account_without(&namespace, "watch")).await.0,
        "web-1",
    );
    let guard = namespace
        .manager("web-2")
        .await
        .lock("my-controller")
        .acquire()
        .await
        .unwrap();
    let waiter = tokio::spawn(locks.lock("my-controller").wait(API_TIMEOUT).acquire());
    until_warned(traces, &namespace, "cannot watch").await;
    guard.release().await.unwrap();
    drop(waiter.await.unwrap().unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn many_leases_without_list_permission_cause_warning() {
    let (traces, namespace) = (Traces::of_process(), Namespace::new());
    let locks = manager(
        namespace
            .store_with(&account_without(&namespace, "resourceNames"))
            .await
            .0,
        "web-1",
    );
    for number in 0..10 {
        locks
            .lock(format!("order:{number}"))
            .acquire()
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
    }
    until_warned(traces, &namespace, "cannot list").await;
}

async fn until_warned(traces: &Traces, namespace: &Namespace, text: &str) {
    let warnings =
        || traces.events(|event| event.is_warning() && event.fields.say(text) && event.fields.say(&namespace.name));
    eventually("a warning", API_TIMEOUT, async || !warnings().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_explain_bad_namespace_or_token() {
    let namespace = Namespace::new();
    let server = &namespace.server;
    let in_namespace = async |name: &str, token| {
        let (client, _) = client(&server.config(server.port(), "", token)).await;
        manager(LeaseStore::new(client, kube::Client::send, name), "web-1")
    };
    let missing = in_namespace(&format!("{}-missing", namespace.name), None).await;
    follow_advice(&namespace, &error_of(&missing).await);
    drop(missing.lock("a").acquire().await.unwrap());

    for name in ["", "Shop", "a/../b"] {
        let error = error_of(&in_namespace(name, None).await).await;
        assert!(error.contains("is not a valid Kubernetes namespace name"), "{error}");
    }
    let error = error_of(&in_namespace(&namespace.name, Some("expired")).await).await;
    assert!(error.contains("check the client's token"), "{error}");

    namespace.kubectl(&["delete", "namespace", &namespace.name, "--wait=false"]);
    let (locks, mut number) = (namespace.manager("web-1").await, 0);
    eventually("the server knows of the deletion", API_TIMEOUT, async || {
        number += 1;
        let error = locks.lock(number.to_string()).acquire().await.err();
        error.is_some_and(|error| error.to_string().contains("use a namespace that is not being deleted"))
    })
    .await;
}

#[test]
fn readme_role_matches_example_role() {
    let rule = &ROLE[ROLE.find("rules:").unwrap()..ROLE.rfind("---").unwrap()];
    assert!(include_str!("../../README.md").contains(rule));
}
