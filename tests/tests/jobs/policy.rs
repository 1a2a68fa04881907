//! A call is enqueued if, and only if, its lock is held.

use lock_runtime::LockManager;
use lock_runtime::jobs::{JobState, Outcome, Ticket};
use lock_tests::{Fixture, RedisServer, Stopwatch, TIMEOUT, each_backend, eventually, within};

use crate::functions::{Receipt, ship, ship_by_default, ship_short_delay, ship_with_receipt};
use crate::support::{
    Action, BELOW_POLL_INTERVAL, Shop, ShopError, UNAVAILABLE_WITHIN, assert_unavailable, counts, fail, get_job, hold,
    key, promptly, unknown_ticket, until_done,
};

#[tokio::test]
async fn a_free_lock_lets_the_body_run_at_once_and_nothing_is_stored() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let outcome = promptly("it runs", ship(&shop, 7, "first".into(), Action::Succeed))
            .await
            .unwrap();
        assert_eq!(outcome, Outcome::Done(7));
        promptly("it runs", ship_by_default(&shop, 7)).await.unwrap();
        let receipt = promptly("it runs", ship_with_receipt(&shop, 7)).await.unwrap();
        assert_eq!(receipt, Receipt::Shipped);
        assert_eq!(shop.finished(), ["first", "by default", "with receipt"]);
        assert_eq!(counts(locks).await, [0; 4]);
        let free = locks.inspect(key(7)).await.unwrap().is_none();
        assert!(free, "the lock is not free after the call");
    })
    .await;
}

#[tokio::test]
async fn an_error_of_a_body_that_runs_at_once_is_the_callers_and_no_dead_letter() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let result = ship(&shop, 7, "bad".into(), fail()).await;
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
        // An identical call is another job.
        assert_ne!(shop.enqueue(7, "later", Action::Succeed).await, ticket);
        assert_eq!(counts(fixture.manager()).await, [0, 2, 0, 0]);
    })
    .await;
}

#[tokio::test]
async fn without_options_a_call_is_tried_twenty_times_and_first_after_a_second() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let _held = hold(fixture.another_manager(), 7).await;
        ship_by_default(&shop, 7).await.unwrap();
        assert_eq!(shop.started(), [""; 0]);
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
async fn a_job_is_what_the_users_own_type_says() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let Receipt::Later(ticket) = ship_with_receipt(&shop, 7).await.unwrap() else {
            panic!("it ran, though the lock is taken");
        };
        let worker = shop.work(locks);
        guard.release().await.unwrap();
        until_done(locks, ticket).await;
        assert_eq!(shop.finished(), ["with receipt"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_job_leaves_the_holder_alone() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let before = locks.inspect(key(7)).await.unwrap().unwrap();
        let worker = shop.work(locks);
        for name in ["a", "b", "c"] {
            shop.enqueue(7, name, Action::Succeed).await;
        }
        ship_short_delay(&shop, 7, "soon".into(), Action::Succeed)
            .await
            .unwrap();
        let after = locks.inspect(key(7)).await.unwrap().unwrap();
        assert_eq!((before.token(), before.owner()), (after.token(), after.owner()));
        assert!(guard.lease().is_held());
        worker.stop().await;
        guard.release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_backend_that_hangs_is_unavailable_within_5_s_and_nothing_is_stored() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let _held = hold(fixture.another_manager(), 7).await;
    server.pause();
    assert_unavailable(&shop, 7).await;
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
    assert_unavailable(&shop, 7).await;
    assert_eq!(shop.started(), [""; 0]);
    let error = within(UNAVAILABLE_WITHIN, "counting fails", locks.queue().counts())
        .await
        .unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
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
        assert_unavailable(&shop, 7).await;
        assert_eq!(counts(fixture.another_manager()).await, [0; 4]);
    })
    .await;
}

#[test]
fn a_ticket_survives_its_text_and_its_json() {
    let ticket = unknown_ticket();
    assert_eq!(ticket.to_string().parse::<Ticket>().unwrap(), ticket);
    let json = serde_json::to_string(&ticket).unwrap();
    assert_eq!(json, format!("\"{ticket}\""));
    assert_eq!(serde_json::from_str::<Ticket>(&json).unwrap(), ticket);
    let error = "42".parse::<Ticket>().unwrap_err();
    assert!(error.to_string().contains("UUID"), "{error}");
    serde_json::from_str::<Ticket>("\"42\"").unwrap_err();
}
