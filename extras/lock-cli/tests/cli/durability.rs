//! An operator can inspect and repair a Redis that the application's manager refuses.

use lock_runtime::LockManager;
use lock_tests::RedisServer;

use crate::page::{get, serve};
use crate::show::enqueue;
use crate::support::{DECADES, dead_letter, run, web_1};

/// Fills a server, changes its settings, and runs the commands on it.
async fn assert_commands_work(settings: &[[&str; 2]]) -> RedisServer {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    let first = dead_letter(&locks, 1).await.to_string();
    dead_letter(&locks, 2).await;
    let waiting = enqueue(&locks, 3).await.to_string();
    let once = locks
        .lock("pay")
        .fingerprint(())
        .run_once(DECADES, async { Ok::<_, ()>(()) });
    once.await.unwrap().unwrap();
    let _guard = locks.lock("job").acquire().await.unwrap();
    for [name, value] in settings {
        server.cli(&["CONFIG", "SET", name, value]);
    }
    assert_eq!(get(&serve(&server, &[]), "state").0, 200);
    for arguments in [
        &["list"][..],
        &["show", "job"],
        &["queue"],
        &["schedules"],
        &["release", "job", "--yes"],
        &["forget", "pay", "--yes"],
        &["queue", "retry", &first],
        &["queue", "retry", "--all", "--yes", "--namespace", "lock:"],
        &["queue", "cancel", &waiting],
        &["queue", "cancel", "--all", "--yes"],
    ] {
        let output = run(&server.url(), arguments);
        assert_eq!(output.code, 0, "{arguments:?}: {output:?}");
    }
    assert_eq!(run(&server.url(), &["queue", "purge", "--yes"]).output, "0 deleted\n");
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn only_run_is_refused_on_evicting_server() {
    let server = assert_commands_work(&[["maxmemory-policy", "volatile-lru"], ["maxmemory", "1gb"]]).await;
    let arguments = ["run", "backup", "--", "true"];
    let refused = run(&server.url(), &arguments);
    assert_ne!(refused.code, 0);
    assert!(refused.errors.contains("?check_durability=false"), "{refused:?}");
    assert_eq!(run(&(server.url() + "?check_durability=false"), &arguments).code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_work_on_server_without_aof() {
    let server = assert_commands_work(&[["appendonly", "no"]]).await;
    let locks = LockManager::connect(server.url()).await.unwrap();
    let once = locks
        .lock("pay")
        .fingerprint(())
        .run_once(DECADES, async { Ok::<_, ()>(()) });
    assert!(once.await.unwrap_err().to_string().contains("appendonly"));
}
