//! The job payload: human-readable JSON with the function's path and named arguments.

use lock_runtime::jobs::JobId;
use lock_tests::{Fixture, RedisServer, each_backend};
use serde_json::{Value, json};

use crate::functions::ship_by_default;
use crate::support::{Action, Shop, fail, get_job, hold, until_dead, until_done};

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("no JSON: {error}: {text}"))
}

/// The Redis hash that stores the job payloads of the default namespace.
pub(crate) const PAYLOADS: &str = "lock:distributed-lock:{queue:lock:}:payloads";

/// Reads the payload of a job from Redis.
pub(crate) fn payload(server: &RedisServer, job_id: JobId) -> Value {
    parsed(&server.cli(&["HGET", PAYLOADS, &job_id.to_string()]))
}

#[tokio::test]
async fn payload_has_named_arguments_and_no_state() {
    each_backend(async |fixture| {
        let (shop, name) = (Shop::new(fixture.manager()), "with \"quotes\", ünïcode and a\nline");
        let job_id = shop.enqueue_free(7, name, Action::Sleep { ms: 3 }).await;
        let job = get_job(fixture.another_manager(), job_id).await;
        let arguments = json!({ "order": 7, "name": name, "action": { "Sleep": { "ms": 3 } } });
        assert_eq!(parsed(job.arguments()), arguments);
        assert_eq!(job.function(), Some("jobs::functions::ship"));
    })
    .await;
}

#[tokio::test]
async fn unusual_and_large_arguments_round_trip() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let large = "ä".repeat(500_000);
        let names = [
            &large,
            "",
            "\"\\\u{0}\u{7f}",
            "{queue:lock:}",
            "%7B ; DROP",
            "🦀\u{200d}\r\n",
        ];
        let guard = hold(fixture.another_manager(), u64::MAX).await;
        let mut last = None;
        for name in names {
            last = Some(shop.enqueue(u64::MAX, name, Action::Succeed).await);
        }
        guard.release().await.unwrap();
        let worker = shop.work(locks);
        until_done(locks, last.unwrap()).await;
        // `assert_eq!` would print a megabyte.
        assert!(shop.finished() == names, "an argument has changed");
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn redis_payload_is_versioned_json() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let _held = hold(fixture.another_manager(), 7).await;
    let job_id = shop.enqueue(7, "job", Action::Succeed).await;
    let payload = payload(server, job_id);
    assert_eq!(payload["version"], json!(1));
    assert_eq!(payload["function"], json!("jobs::functions::ship"));
    assert_eq!(
        payload["arguments"],
        json!({ "order": 7, "name": "job", "action": "Succeed" })
    );
}

#[tokio::test]
async fn all_queue_keys_share_one_prefix_and_hash_slot() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let worker = shop.work(fixture.manager());
    let bad = shop.enqueue_free(1, "bad", fail()).await;
    until_dead(fixture.manager(), bad).await;
    let good = shop.enqueue_free(2, "good", Action::Succeed).await;
    until_done(fixture.manager(), good).await;
    let _held = hold(fixture.another_manager(), 3).await;
    shop.enqueue(3, "waits", Action::Succeed).await;
    ship_by_default(&shop, 3).await.unwrap();
    let keys = server.keys();
    let of_queue: Vec<_> = keys.iter().filter(|key| key.contains("queue")).collect();
    assert!(!of_queue.is_empty(), "{keys:?}");
    for key in of_queue {
        assert!(key.starts_with("lock:distributed-lock:{queue:lock:}"), "{key}");
    }
    worker.stop().await;
}

#[tokio::test]
async fn argument_that_is_not_read_back_is_refused() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Row {
        #[serde(skip_deserializing)]
        id: u64,
    }
    #[lock_runtime::distributed_lock(key = "row", on_conflict = "queue")]
    async fn save(_row: Row) -> Result<(), lock_runtime::LockError> {
        Ok(())
    }
    let queue = lock_runtime::LockManager::in_memory().queue();
    let error = queue.enqueue(save(Row { id: 42 })).await.unwrap_err();
    let cause = std::error::Error::source(&error).unwrap().to_string();
    assert!(cause.contains("the field `id`"), "{cause}");
    assert_eq!(queue.counts().await.unwrap().due, 0);
}
