//! Redis with `allkeys-*` evicts single keys of the queue.

use lock_runtime::jobs::{JobOutcome, JobState};
use lock_tests::traces::Traces;
use lock_tests::{Fixture, eventually};

use crate::support::{Act, SOON, Shop, counts, dead, done, end, no_violation};

/// Evicts these keys beside a running job, waiting ones and a dead letter. Returns how many of the
/// four waiting jobs died.
async fn evict(keys: &[&str]) -> usize {
    println!("without {keys:?}");
    let fixture = Fixture::redis().await;
    let (locks, shop) = (fixture.manager(), Shop::on(fixture.manager()));
    let working = shop.work(fixture.another_manager());
    let failed = shop.store_free(1, "failed", Act::Fail("no".to_owned())).await;
    dead(locks, failed).await;
    let mut tickets = vec![shop.store_free(1, "1a", Act::Gate).await];
    shop.until_inside(1).await;
    tickets.push(shop.store(1, "1b", Act::Note).await);
    tickets.push(shop.store(1, "1c", Act::Note).await);
    let holder = crate::support::hold(locks, 2).await;
    tickets.push(shop.store(2, "2a", Act::Note).await);
    tickets.push(shop.store(2, "2b", Act::Note).await);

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
        shop.store(1, "1d", Act::Note).await,
        shop.store(2, "2c", Act::Note).await,
    ];
    shop.open(1);
    holder.release().await.unwrap();
    for ticket in later {
        done(locks, ticket).await;
    }
    let mut died = 0;
    for ticket in tickets.into_iter().skip(1) {
        match end(locks, ticket).await {
            JobOutcome::Done => {}
            JobOutcome::Dead { error, .. } if error.contains("evicted") => died += 1,
            other => panic!("{other:?}"),
        }
    }
    for order in ["1", "2"] {
        let begun: Vec<_> = shop
            .begun()
            .into_iter()
            .filter(|name| name.starts_with(order))
            .collect();
        assert!(begun.is_sorted() && !begun.is_empty(), "{begun:?}");
    }
    eventually("only dead letters are left", SOON, async || {
        counts(locks).await == [0, 0, 0, died as u64 + 1]
    })
    .await;
    assert_eq!(locks.queue().list(JobState::Dead, 0, 10).await.unwrap().len(), died + 1);
    no_violation(&shop);
    working.stop().await;
    died
}

#[tokio::test]
async fn without_an_index_every_job_runs_in_its_order() {
    let indexes = [
        "groups", "nexts", "pending", "heads", "running", "leases", "dead", "ended",
    ];
    for index in indexes {
        assert_eq!(evict(&[index]).await, 0);
    }
    assert_eq!(evict(&indexes).await, 0);
}

#[tokio::test]
async fn jobs_without_a_record_or_a_payload_are_dead_letters_and_the_queue_goes_on() {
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
