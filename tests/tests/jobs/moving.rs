//! The recipe of `guide::moving`, from each kind of server to the other.

use lock_runtime::jobs::JobOutcome;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{Backend, TIMEOUT, on_each_server, spawn, until_waited_for, within};

#[derive(Clone)]
struct Servers {
    old: LockManager,
    new: LockManager,
}

#[distributed_lock(key = "order:<id>", manager = servers.old)]
#[distributed_lock(key = "order:<id>", manager = servers.new)]
async fn cancel(servers: &Servers, id: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "order:<id>", on_conflict = "queue", manager = servers.old)]
#[distributed_lock(key = "order:<id>", on_conflict = "retry", manager = servers.new)]
async fn ship(#[state] servers: &Servers, id: u64) -> Result<(), LockError> {
    Ok(())
}

#[on_each_server]
#[tokio::test]
async fn function_with_both_locks_waits_for_replicas_that_have_only_one(backend: Backend) {
    let target = if backend == Backend::Redis {
        Backend::Postgres
    } else {
        Backend::Redis
    };
    let (old, new) = (backend.start(), target.start());
    let connect = async || Servers {
        old: LockManager::connect(old.url()).await.unwrap(),
        new: LockManager::connect(new.url()).await.unwrap(),
    };
    let (servers, others) = (connect().await, connect().await);
    let worker = spawn(
        servers
            .old
            .worker()
            .state(servers.clone())
            .run_until(std::future::pending::<()>()),
    );
    for (id, other) in [(1, &others.old), (2, &others.new)] {
        let key = format!("order:{id}");
        let held = other.lock(&key).acquire().await.unwrap();
        assert!(cancel(&servers, id).await.unwrap_err().is_conflict());
        let queue = servers.old.queue();
        let ticket = queue.enqueue(ship(&servers, id)).await.unwrap();
        until_waited_for(other, &key).await;
        held.release().await.unwrap();
        assert_eq!(
            within(TIMEOUT, "the job", queue.wait(ticket)).await.unwrap(),
            JobOutcome::Done
        );
    }
    worker.abort();
}
