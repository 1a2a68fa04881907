//! Redis with an `allkeys-*` eviction policy may delete individual keys of the job queue.

use lock_runtime::jobs::{JobOutcome, JobState};
use lock_tests::traces::Traces;
use lock_tests::{Fixture, TIMEOUT, eventually};

use crate::support::{Action, Shop, assert_exclusive, counts, hold, until_dead, until_done, until_ended};

/// Deletes these Redis keys from a queue with one running job, four waiting jobs and a dead letter.
/// Returns how many of the waiting jobs became dead letters.
async fn evict(keys: &[&str]) -> usize {
    println!("without {keys:?}");
    let fixture = Fixture::redis().await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let worker = shop.work(fixture.another_manager());
    let failed = shop.enqueue_free(1, "failed", Action::Fail("no".to_owned())).await;
    until_dead(locks, failed).await;
    let mut job_ids = vec![shop.enqueue_free(1, "1a", Action::Gate).await];
    shop.until_running(1).await;
    job_ids.push(shop.enqueue(1, "1b", Action::Succeed).await);
    job_ids.push(shop.enqueue(1, "1c", Action::Succeed).await);
    let holder = hold(locks, 2).await;
    job_ids.push(shop.enqueue(2, "2a", Action::Succeed).await);
    job_ids.push(shop.enqueue(2, "2b", Action::Succeed).await);

    crate::support::until_postponed(locks, job_ids[3]).await;
    let names = keys
        .iter()
        .map(|key| format!("lock:distributed-lock:{{queue:lock:}}:{key}"));
    let names: Vec<_> = ["DEL".to_owned()].into_iter().chain(names).collect();
    let deleted = fixture
        .server()
        .unwrap()
        .cli(&names.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(deleted, keys.len().to_string());

    let later = [
        shop.enqueue(1, "1d", Action::Succeed).await,
        shop.enqueue(2, "2c", Action::Succeed).await,
    ];
    shop.open_gate(1);
    holder.release().await.unwrap();
    for job_id in later {
        until_done(locks, job_id).await;
    }
    let mut died = 0;
    for job_id in job_ids.into_iter().skip(1) {
        match until_ended(locks, job_id).await {
            JobOutcome::Done => {}
            JobOutcome::Dead { error, .. } if error.contains("evicted") => died += 1,
            other => panic!("{other:?}"),
        }
    }
    for order in ["1", "2"] {
        let started: Vec<_> = shop
            .started()
            .into_iter()
            .filter(|name| name.starts_with(order))
            .collect();
        assert!(started.is_sorted() && !started.is_empty(), "{started:?}");
    }
    eventually("only dead letters are left", TIMEOUT, async || {
        counts(locks).await == [0, 0, 0, died as u64 + 1]
    })
    .await;
    assert_eq!(locks.queue().list(JobState::Dead, 0, 10).await.unwrap().len(), died + 1);
    assert_exclusive(&shop);
    worker.stop().await;
    died
}

#[tokio::test]
async fn evicted_index_loses_no_job_and_keeps_order() {
    let indexes = [
        "groups", "nexts", "pending", "heads", "running", "leases", "dead", "ended",
    ];
    for index in indexes {
        assert_eq!(evict(&[index]).await, 0);
    }
    assert_eq!(evict(&indexes).await, 0);
}

#[tokio::test]
async fn job_with_evicted_data_becomes_dead_letter() {
    let traces = Traces::of_process();
    for keys in [
        &["jobs"][..],
        &["payloads"],
        &["jobs", "payloads", "groups"],
        &["jobs", "payloads", "pending"],
    ] {
        assert_eq!(evict(keys).await, 4);
    }
    let reports = traces.events(|event| event.is_warning() && !matches!(event.fields.get("dead_letters"), "" | "0"));
    assert_eq!(reports.len(), 4, "{reports:?}");
}
