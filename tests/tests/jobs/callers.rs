//! Callers that enqueue: cancelled callers, runtimes that end, and unusual characters in keys and
//! namespaces.

use lock_runtime::LockManager;
use lock_tests::{DropPoint, drop_at, each_backend, eventually, poll_until, spawn};

use crate::functions::{ship, ship_traced};
use crate::support::{Action, BELOW_POLL_INTERVAL, Shop, assert_exclusive, counts, hold, until_done, waiting};

#[tokio::test]
async fn a_caller_that_gives_up_has_stored_its_call_once_or_not_at_all() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let (mut tickets, mut gave_up) = (0, 0);
        for point in DropPoint::all().take(15) {
            let call = ship(&shop, 7, format!("job {point:?}"), Action::Succeed);
            match drop_at(point, call).await {
                Some(outcome) => tickets += u64::from(outcome.unwrap().ticket().is_some()),
                None => gave_up += 1,
            }
        }
        assert!(tickets > 0 && gave_up > 0, "{tickets}, {gave_up}");
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        let stored = waiting(locks).await;
        assert!(stored > tickets && stored <= tickets + gave_up + 1, "{stored} calls");
        let worker = shop.work(locks);
        guard.release().await.unwrap();
        until_done(locks, last).await;
        let mut ended = shop.finished();
        ended.sort();
        ended.dedup();
        assert_eq!(
            ended.len(),
            shop.started().len(),
            "a call ran twice: {:?}",
            shop.started()
        );
        assert_exclusive(&shop);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_caller_that_gives_up_leaves_the_lock_alone() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        for point in DropPoint::all().take(15) {
            drop(drop_at(point, ship(&shop, 7, "job".into(), Action::Sleep { ms: 5 })).await);
            // It waits for less than the ttl.
            hold(fixture.another_manager(), 7).await.release().await.unwrap();
        }
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
    })
    .await;
}

#[test]
fn a_call_outlives_the_runtime_of_its_caller() {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap()
    };
    runtime().block_on(each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let caller = shop.clone();
        let thread = std::thread::spawn(move || runtime().block_on(caller.enqueue(7, "job", Action::Succeed)));
        let ticket = tokio::task::spawn_blocking(|| thread.join().unwrap()).await.unwrap();
        guard.release().await.unwrap();
        let worker = shop.work(locks);
        until_done(locks, ticket).await;
        worker.stop().await;
    }));
}

#[tokio::test]
async fn the_calls_of_a_worker_whose_runtime_ends_are_handed_back() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let ticket = shop.enqueue_free(7, "job", Action::HangOnce).await;
        let worker = shop.worker(fixture.another_manager());
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.unwrap();
            runtime.block_on(async {
                let worker = spawn(worker.run_until(std::future::pending::<()>()));
                // When the runtime ends, the worker does too, in the middle of everything.
                let _ = stopped.await;
                drop(worker);
            });
        });
        shop.until_running(1).await;
        stop.send(()).unwrap();
        tokio::task::spawn_blocking(|| thread.join().unwrap()).await.unwrap();
        eventually("the body is dropped", BELOW_POLL_INTERVAL, async || shop.running() == 0).await;
        // Long before its claim is over.
        let worker = shop.work(locks);
        until_done(locks, ticket).await;
        assert_exclusive(&shop);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn keys_of_odd_letters_have_their_calls() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let worker = shop.work(fixture.another_manager());
        for name in ["a b", "{x}", "a*b?[c]", "new\nline", "100%", "\\\"'", "Größe", "}{"] {
            // Another call with that name says what its key is.
            let outcome = ship_traced(&shop, name.to_owned(), Action::Gate);
            let mut outcome = Box::pin(outcome);
            poll_until(&mut outcome, shop.until_running(1)).await;
            let stored = ship_traced(&shop, name.to_owned(), Action::Succeed).await.unwrap();
            let ticket = stored.ticket().unwrap_or_else(|| panic!("{name:?} is not taken"));
            shop.open_gate(1);
            outcome.await.unwrap();
            until_done(locks, ticket).await;
        }
        assert_eq!(counts(locks).await, [0; 4]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn namespaces_of_odd_letters_have_their_calls_each_its_own() {
    each_backend(async |fixture| {
        let names = ["", "{a}:", "}", "{a}{b", "a b\n", "lock:{queue:lock:}", "ä"];
        let mut all: Vec<(LockManager, Shop)> = Vec::new();
        for name in names {
            let locks = fixture.builder().namespace(name).connect().await.unwrap();
            let shop = Shop::new(&locks);
            shop.enqueue_free(7, name, Action::Succeed).await;
            all.push((locks, shop));
        }
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
        for (locks, shop) in &all {
            assert_eq!(waiting(locks).await, 1);
            let worker = shop.work(locks);
            eventually("it has run", BELOW_POLL_INTERVAL, async || {
                counts(locks).await == [0; 4]
            })
            .await;
            worker.stop().await;
        }
        for (name, (_, shop)) in names.iter().zip(&all) {
            assert_eq!(shop.finished(), [*name]);
        }
    })
    .await;
}
