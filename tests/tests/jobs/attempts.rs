//! A failing job is retried with increasing backoff until its attempts are used up, and then
//! becomes a dead letter. A held lock uses no attempt. Tested in-process under tokio's paused
//! clock, and briefly on every backend.

use std::time::Duration;

use lock_runtime::jobs::{FailureReason, Job, JobOutcome, JobState, Outcome, Ticket};
use lock_runtime::{LockManager, distributed_lock};
use lock_tests::{Fixture, RedisServer, Topology, each_backend};
use tokio::time::Instant;

use crate::functions::{ship_from_stock, ship_once_soon, ship_patiently, ship_soon};
use crate::support::{Act, SOON, Shop, ShopError, Working, counts, done, hold, hold_key, ms, stored};

const HOUR: Duration = Duration::from_secs(3600);

/// The moments (since now, in virtual time) at which the call was seen to have been tried once
/// more, until it is dead.
async fn tries(locks: &LockManager, ticket: Ticket) -> (Vec<Duration>, Job) {
    let (begun, mut moments) = (Instant::now(), Vec::new());
    loop {
        let call = stored(locks, ticket).await;
        while moments.len() < usize::try_from(call.attempts_made()).unwrap() {
            moments.push(begun.elapsed());
        }
        if call.cause().is_some() {
            return (moments, call);
        }
        assert!(begun.elapsed() < 100 * HOUR, "tried at {moments:?}, and then no more");
        tokio::time::sleep(ms(20)).await;
    }
}

/// A lock that is taken for longer than any test lives, in virtual time too.
async fn hold_for_days(locks: &LockManager) -> lock_runtime::LockGuard {
    let lock = locks.lock("order:7").ttl(1000 * HOUR).never_renew();
    lock.acquire().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_lock_stays_taken_for_an_hour_runs_when_it_is_released() {
    let locks = LockManager::in_memory();
    let shop = Shop::on(&locks);
    let guard = hold_for_days(&locks).await;
    let outcome = ship_patiently(&shop, 7, "patient".into(), Act::Note).await.unwrap();
    let (ticket, worker) = (outcome.ticket().unwrap(), shop.work(&locks));
    tokio::time::sleep(HOUR).await;
    let call = stored(&locks, ticket).await;
    assert_eq!((call.cause(), call.attempts_made()), (None, 0));

    guard.release().await.unwrap();
    tokio::time::sleep(ms(100)).await;
    assert_eq!(shop.ended(), ["patient"]);
    worker.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_body_fails_is_tried_as_often_as_it_says_with_growing_pauses() {
    for (act, cause) in [
        (Act::Fail("no stock".into()), FailureReason::Failed),
        (Act::Panic("no stock".into()), FailureReason::Panicked),
    ] {
        let locks = LockManager::in_memory();
        let shop = Shop::on(&locks);
        let guard = hold_for_days(&locks).await;
        let ticket = ship_patiently(&shop, 7, "bad".into(), act).await.unwrap().ticket();
        guard.release().await.unwrap();
        let worker = shop.work(&locks);
        let (moments, call) = tries(&locks, ticket.unwrap()).await;
        let pauses: Vec<Duration> = moments.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(pauses.iter().all(|pause| *pause >= ms(450)), "{pauses:?}");
        assert!(pauses[4] + pauses[5] > (pauses[0] + pauses[1]) * 2, "{pauses:?}");
        assert_eq!((call.attempts_made(), shop.runs("bad")), (7, 7));
        assert_eq!(call.cause(), Some(cause));
        assert!(call.last_error().unwrap().contains("no stock"), "{call:?}");
        worker.stop().await;
    }
}

#[tokio::test]
async fn a_call_whose_body_fails_at_first_is_tried_again_before_later_calls_for_its_key() {
    each_backend(async |fixture: Fixture| {
        let shop = Shop::on(fixture.manager());
        let guard = hold(fixture.another_manager(), 7).await;
        let recovers = ship_soon(&shop, 7, "recovers".into(), Act::Recover).await.unwrap();
        let later = shop.store(7, "later", Act::Note).await;
        let workers = [shop.work(fixture.manager()), shop.work(fixture.another_manager())];
        guard.release().await.unwrap();
        done(fixture.manager(), later).await;
        done(fixture.manager(), recovers.ticket().unwrap()).await;
        assert_eq!(shop.begun(), ["recovers", "recovers", "recovers", "later"]);
        for worker in workers {
            worker.stop().await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_call_whose_body_meets_another_taken_lock_is_tried_again() {
    each_backend(async |fixture: Fixture| {
        let shop = Shop::on(fixture.manager());
        let stock = hold_key(fixture.another_manager(), "stock").await;
        let guard = hold(fixture.another_manager(), 7).await;
        let ticket = ship_from_stock(&shop, 7).await.unwrap().ticket().unwrap();
        guard.release().await.unwrap();
        let worker = shop.work(fixture.manager());
        lock_tests::eventually("it was tried in vain", SOON, async || {
            let call = stored(fixture.manager(), ticket).await;
            call.last_error().is_some_and(|error| error.contains("stock"))
        })
        .await;
        stock.release().await.unwrap();
        done(fixture.manager(), ticket).await;
        assert_eq!(shop.ended(), ["from stock"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_pauses_between_attempts_have_a_cap() {
    let locks = LockManager::in_memory();
    let shop = Shop::on(&locks);
    let guard = hold_for_days(&locks).await;
    // Twenty attempts from a second on: if each pause were twice the one before, it would be a
    // week.
    crate::functions::fail_by_default(&shop, 7).await.unwrap();
    guard.release().await.unwrap();
    let worker = shop.work(&locks);
    let queue = locks.queue();
    let begun = Instant::now();
    while counts(&locks).await != [0, 0, 0, 1] {
        assert!(begun.elapsed() < 100 * HOUR);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(begun.elapsed() < 24 * HOUR, "{:?}", begun.elapsed());
    let call = queue.list(JobState::Dead, 0, 1).await.unwrap().remove(0);
    assert_eq!((call.cause(), call.attempts_made()), (Some(FailureReason::Failed), 20));
    worker.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_pauses_of_calls_that_were_stored_together_differ() {
    let locks = LockManager::in_memory();
    let shop = Shop::on(&locks);
    let mut tickets = Vec::new();
    for order in 0..8 {
        let guard = hold(&locks, order).await;
        let outcome = ship_patiently(&shop, order, format!("call {order}"), Act::Fail("no stock".into())).await;
        tickets.push(outcome.unwrap().ticket().unwrap());
        guard.release().await.unwrap();
    }
    let worker = shop.work(&locks);
    let mut ends = Vec::new();
    for ticket in tickets {
        let call = tries(&locks, ticket).await.1;
        ends.push(call.died_at().unwrap());
    }
    ends.sort();
    ends.dedup();
    assert!(ends.len() > 4, "the calls march in step: {ends:?}");
    worker.stop().await;
}

#[tokio::test]
async fn a_taken_lock_does_not_use_the_only_attempt() {
    each_backend(async |fixture: Fixture| {
        let (locks, shop) = (fixture.manager(), Shop::on(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let ticket = ship_once_soon(&shop, 7).await.unwrap().ticket().unwrap();
        let worker = shop.work(locks);
        let has_met_holder = async || {
            let call = stored(locks, ticket).await;
            call.last_error().is_some_and(|error| error.contains("order:7")) && call.attempts_made() == 0
        };
        lock_tests::eventually("it has met the holder", SOON, has_met_holder).await;
        guard.release().await.unwrap();
        assert_eq!(locks.queue().wait(ticket).await.unwrap(), JobOutcome::Done);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_worker_that_is_cut_off_before_the_body_uses_no_attempt() {
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, ms(2)).await;
        let url = fixture.server().map(RedisServer::url);
        let url = url.unwrap_or_else(|| fixture.database().unwrap().url());
        let locks = &LockManager::builder().url(url).owner("near").connect().await.unwrap();
        let (shop, guard) = (Shop::on(locks), hold(locks, 7).await);
        let ticket = ship_once_soon(&shop, 7).await.unwrap().ticket().unwrap();
        let cut_off = Working::start(shop.worker(fixture.manager()).job_ttl(ms(500)));
        let is_leased = async || stored(locks, ticket).await.state() == JobState::Running;
        lock_tests::eventually("it has the lease when it is cut off", SOON, async || {
            fixture.proxies()[0].freeze();
            tokio::time::sleep(ms(50)).await;
            is_leased().await || {
                fixture.proxies()[0].thaw();
                tokio::time::sleep(ms(50)).await;
                false
            }
        })
        .await;
        let worker = shop.work(locks);
        let has_changed = async || stored(locks, ticket).await.worker() == Some("near");
        lock_tests::eventually("the other worker has the call", SOON, has_changed).await;
        assert_eq!(stored(locks, ticket).await.attempts_made(), 0);
        guard.release().await.unwrap();
        done(locks, ticket).await;
        fixture.proxies()[0].thaw();
        worker.stop().await;
        cut_off.stop().await;
    }
}

/// Its renewal does not fit into a ttl of a second.
#[distributed_lock(key = "order:<order>", on_conflict = "queue", attempts = 1, renew = "2s", manager = shop)]
async fn ship_slowly(#[state] shop: &Shop, order: u64) -> Result<Outcome<u64>, ShopError> {
    shop.perform(order, "slowly", &Act::Note).await.map(Outcome::Done)
}

#[tokio::test(start_paused = true)]
async fn a_call_is_dead_after_an_hour_if_all_workers_have_an_invalid_option() {
    let builder = || LockManager::builder().url("memory://invalid-option");
    let locks = &builder().connect().await.unwrap();
    let wrong = builder().default_ttl(ms(1_000)).connect().await.unwrap();
    let (shop, guard) = (Shop::on(locks), hold(locks, 7).await);
    let ticket = ship_slowly(&shop, 7).await.unwrap().ticket().unwrap();
    guard.release().await.unwrap();
    let worker = shop.work(&wrong);
    for (minutes, cause) in [(59, None), (2, Some(FailureReason::Refused))] {
        tokio::time::sleep(HOUR / 60 * minutes).await;
        let call = stored(locks, ticket).await;
        assert_eq!(call.cause(), cause);
        assert!(call.last_error().unwrap().contains("renew"), "{call:?}");
    }
    worker.stop().await;
}

#[tokio::test]
async fn being_woken_too_early_costs_no_attempt() {
    each_backend(async |fixture: Fixture| {
        let shop = Shop::on(fixture.manager());
        let mut guard = hold(fixture.another_manager(), 7).await;
        let ticket = shop.store(7, "call", Act::Note).await;
        let worker = shop.work(fixture.manager());
        // It has twenty attempts, and each release wakes it.
        for _ in 0..60 {
            if !shop.begun().is_empty() {
                break;
            }
            tokio::time::sleep(ms(5)).await;
            guard.release().await.unwrap();
            guard = hold(fixture.another_manager(), 7).await;
        }
        if shop.begun().is_empty() {
            assert_eq!(stored(fixture.manager(), ticket).await.attempts_made(), 0);
        }
        guard.release().await.unwrap();
        done(fixture.manager(), ticket).await;
        worker.stop().await;
    })
    .await;
}
