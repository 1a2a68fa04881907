//! A call is enqueued if, and only if, its lock is held.

use lock_runtime::LockManager;
use lock_runtime::jobs::{JobState, Outcome};
use lock_tests::{Fixture, RedisServer, Stopwatch, TIMEOUT, each_backend, eventually};

use crate::functions::{
    Receipt, Unserializable, ship, ship_by_default, ship_short_delay, ship_unserializable, ship_with_receipt,
};
use crate::support::{
    Action, BELOW_POLL_INTERVAL, Shop, ShopError, UNAVAILABLE_WITHIN, counts, get_job, hold, key, promptly, until_done,
    waiting,
};

#[tokio::test]
async fn a_free_lock_lets_the_body_run_at_once_and_nothing_is_stored() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let outcome = promptly("it runs", ship(&shop, 7, "first".into(), Action::Succeed))
            .await
            .unwrap();
        assert_eq!(outcome, Outcome::Done(7));
        promptly("it runs", ship_by_default(&shop, 7)).await.unwrap();
        let receipt = promptly("it runs", ship_with_receipt(&shop, 7)).await.unwrap();
        assert_eq!(receipt, Receipt::Shipped);
        assert_eq!(shop.finished(), ["first", "by default", "with receipt"]);
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
        let free = fixture.manager().inspect(key(7)).await.unwrap().is_none();
        assert!(free, "the lock is not free after the call");
    })
    .await;
}

#[tokio::test]
async fn an_error_of_a_body_that_runs_at_once_is_the_callers_and_no_dead_letter() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let result = ship(&shop, 7, "bad".into(), Action::Fail("no stock".into())).await;
        assert!(
            matches!(&result, Err(ShopError::Refused(text)) if text == "no stock"),
            "{result:?}"
        );
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
    })
    .await;
}

#[tokio::test]
async fn a_taken_lock_stores_the_call_at_once_and_the_body_does_not_run() {
    each_backend(async |fixture| {
        let (shop, started) = (Shop::new(fixture.manager()), Stopwatch::start());
        let _held = hold(fixture.another_manager(), 7).await;
        let ticket = shop.enqueue(7, "later", Action::Succeed).await;
        assert!(started.elapsed() < BELOW_POLL_INTERVAL);
        assert_eq!(shop.started(), [""; 0]);
        assert_eq!(counts(fixture.manager()).await, [0, 1, 0, 0]);
        let job = get_job(fixture.another_manager(), ticket).await;
        assert_eq!(job.ticket(), ticket);
        assert_eq!(job.state(), JobState::Delayed);
        assert_eq!(job.key().as_str(), key(7));
        let function = job.function().unwrap();
        assert!(function.ends_with("::functions::ship"), "{function}");
        assert_eq!((job.cause(), job.last_error(), job.worker()), (None, None, None));
    })
    .await;
}

#[tokio::test]
async fn without_options_a_call_is_tried_twenty_times_and_first_after_a_second() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let _held = hold(fixture.another_manager(), 7).await;
        ship_by_default(&shop, 7).await.unwrap();
        let queue = fixture.manager().queue();
        let mut jobs = queue.list(JobState::Delayed, 0, 10).await.unwrap();
        // On a machine that was paused meanwhile, its second is over.
        jobs.append(&mut queue.list(JobState::Due, 0, 10).await.unwrap());
        assert_eq!(jobs.len(), 1, "{jobs:?}");
        assert_eq!(jobs[0].max_attempts(), 20);
        let delay = jobs[0]
            .next_attempt_at()
            .unwrap()
            .duration_since(jobs[0].stored_at())
            .unwrap();
        assert!((500..=1500).contains(&delay.as_millis()), "{delay:?}");
    })
    .await;
}

#[tokio::test]
async fn a_job_is_an_ok_unit() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let _held = hold(fixture.another_manager(), 7).await;
        ship_by_default(&shop, 7).await.unwrap();
        assert_eq!(shop.started(), [""; 0]);
        assert_eq!(waiting(fixture.manager()).await, 1);
    })
    .await;
}

#[tokio::test]
async fn a_job_is_what_the_users_own_type_says() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let guard = hold(fixture.another_manager(), 7).await;
        let Receipt::Later(ticket) = ship_with_receipt(&shop, 7).await.unwrap() else {
            panic!("it ran, though the lock is taken");
        };
        let worker = shop.work(fixture.manager());
        guard.release().await.unwrap();
        until_done(fixture.manager(), ticket).await;
        assert_eq!(shop.finished(), ["with receipt"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_holder_in_the_same_manager_is_a_conflict_too() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let _held = hold(fixture.manager(), 7).await;
        shop.enqueue(7, "later", Action::Succeed).await;
        assert_eq!(counts(fixture.manager()).await, [0, 1, 0, 0]);
    })
    .await;
}

#[tokio::test]
async fn a_job_leaves_the_holder_alone() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let guard = hold(fixture.another_manager(), 7).await;
        let before = fixture.manager().inspect(key(7)).await.unwrap().unwrap();
        let worker = shop.work(fixture.manager());
        for name in ["a", "b", "c"] {
            shop.enqueue(7, name, Action::Succeed).await;
        }
        ship_short_delay(&shop, 7, "soon".into(), Action::Succeed)
            .await
            .unwrap();
        let after = fixture.manager().inspect(key(7)).await.unwrap().unwrap();
        assert_eq!((before.token(), before.owner()), (after.token(), after.owner()));
        assert!(guard.lease().is_held());
        worker.stop().await;
        guard.release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn every_call_has_a_ticket_of_its_own() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let _held = hold(fixture.another_manager(), 7).await;
        let first = shop.enqueue(7, "same", Action::Succeed).await;
        let second = shop.enqueue(7, "same", Action::Succeed).await;
        assert_ne!(first, second);
        assert_eq!(counts(fixture.manager()).await, [0, 2, 0, 0]);
    })
    .await;
}

#[tokio::test]
async fn a_backend_that_hangs_is_unavailable_within_5_s_and_nothing_is_stored() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let _held = hold(fixture.another_manager(), 7).await;
    server.pause();
    let started = Stopwatch::start();
    let error = ship(&shop, 7, "hopeless".into(), Action::Succeed).await.unwrap_err();
    assert!(
        started.elapsed() <= UNAVAILABLE_WITHIN,
        "it took {:?}",
        started.elapsed()
    );
    assert!(
        matches!(&error, ShopError::Lock(error) if error.is_unavailable()),
        "{error:?}"
    );
    server.resume();
    // What is answered now comes after whatever the call left on its way.
    let locks = fixture.builder().connect().await.unwrap();
    assert_eq!(counts(&locks).await, [0; 4]);
    assert_eq!(shop.started(), [""; 0]);
}

#[tokio::test]
async fn a_backend_that_is_gone_is_unavailable_within_5_s() {
    let mut server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    server.kill();
    let started = Stopwatch::start();
    let error = ship(&shop, 7, "hopeless".into(), Action::Succeed).await.unwrap_err();
    assert!(
        started.elapsed() <= UNAVAILABLE_WITHIN,
        "it took {:?}",
        started.elapsed()
    );
    assert!(
        matches!(&error, ShopError::Lock(error) if error.is_unavailable()),
        "{error:?}"
    );
    assert_eq!(shop.started(), [""; 0]);
    let started = Stopwatch::start();
    let error = locks.queue().counts().await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    assert!(
        started.elapsed() <= UNAVAILABLE_WITHIN,
        "it took {:?}",
        started.elapsed()
    );
    server.restart();
    eventually("the manager is back", TIMEOUT, async || {
        locks.queue().counts().await.is_ok()
    })
    .await;
    assert_eq!(counts(&locks).await, [0; 4]);
}

#[tokio::test]
async fn a_manager_that_is_shut_down_stores_nothing() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let _held = hold(fixture.another_manager(), 7).await;
        fixture.manager().shutdown(TIMEOUT).await;
        let error = ship(&shop, 7, "too late".into(), Action::Succeed).await.unwrap_err();
        assert!(
            matches!(&error, ShopError::Lock(error) if error.is_unavailable()),
            "{error:?}"
        );
        assert_eq!(counts(fixture.another_manager()).await, [0; 4]);
    })
    .await;
}

#[tokio::test]
async fn an_argument_that_does_not_serialize_is_no_hindrance_where_the_lock_is_free() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let outcome = ship_unserializable(&shop, 7, Unserializable).await;
        assert_eq!(outcome.unwrap(), Outcome::Done(7));
    })
    .await;
}
