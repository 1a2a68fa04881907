//! `once`, a call that does not run again after a success.

use std::time::Duration;

use lock_runtime::{LockError, LockManager};
use lock_tests::{Fixture, each_backend, spawn, within};

use crate::support::{BodyError, Count, End, Gate, SOON, end, held, ms, soon};

const KEY: &str = "nightly:2026-12-22";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A job that counts its runs, and returns the number of this one.
async fn job(locks: &LockManager, ran: &Count) -> Result<Result<u32, BodyError>, LockError> {
    let body = async {
        ran.add();
        Ok(ran.get())
    };
    soon("the job", locks.lock(KEY).wait(SOON).run_once(DAY, body)).await
}

#[tokio::test]
async fn after_a_success_every_call_gets_its_result_and_does_not_run() {
    each_backend(async |fixture: Fixture| {
        let ran = Count::default();
        for locks in [fixture.manager(), fixture.another_manager(), fixture.manager()] {
            assert_eq!(job(locks, &ran).await.unwrap().unwrap(), 1);
        }
        let at_once = fixture.manager().lock(KEY).wait(Duration::ZERO);
        let again = at_once.run_once(DAY, async { Ok::<u32, BodyError>(7) }).await;
        assert_eq!(again.unwrap().unwrap(), 1);
        assert!(!held(fixture.manager(), KEY).await);
    })
    .await;
}

#[tokio::test]
async fn an_error_a_panic_and_a_dropped_call_are_not_cached() {
    each_backend(async |fixture: Fixture| {
        for how in [End::Fails, End::Panics, End::Cancelled] {
            let (locks, gate) = (fixture.manager().clone(), Gate::default());
            let inside = gate.clone();
            let failing = spawn(async move {
                let body = async {
                    inside.entered_and_open();
                    end(how).await
                };
                locks.lock(KEY).run_once(DAY, body).await
            });
            gate.entered().await;
            if how == End::Cancelled {
                failing.abort();
            }
            drop(soon("the end", failing).await);
            let ran = Count::default();
            job(fixture.another_manager(), &ran).await.unwrap().unwrap();
            assert_eq!(ran.get(), 1, "{how}");
            assert!(fixture.manager().forget(KEY).await.unwrap());
        }
    })
    .await;
}

#[tokio::test]
async fn a_result_after_a_lost_lease_is_not_cached() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let body = async {
            two.force_release(KEY).await.unwrap();
            Ok::<u32, BodyError>(1)
        };
        // The call has its result all the same, unless the loss was noticed before.
        drop(one.lock(KEY).run_once(DAY, body).await);
        let ran = Count::default();
        job(two, &ran).await.unwrap().unwrap();
        assert_eq!(ran.get(), 1);
    })
    .await;
}

#[tokio::test]
async fn those_who_wait_get_the_result_and_after_a_failure_the_next_one_runs_at_once() {
    each_backend(async |fixture: Fixture| {
        let (gate, ran) = (Gate::default(), Count::default());
        let call = |locks: &LockManager, fails: bool| {
            let (locks, gate, ran) = (locks.clone(), gate.clone(), ran.clone());
            spawn(async move {
                let seconds = Duration::from_secs;
                let request = locks.lock(KEY).wait(seconds(60)).backoff(seconds(50), seconds(55));
                let body = async {
                    ran.add();
                    gate.pass().await;
                    if fails { Err(BodyError::Failed) } else { Ok(ran.get()) }
                };
                request.run_once(DAY, body).await
            })
        };
        let first = call(fixture.manager(), true);
        gate.entered().await;
        let others: Vec<_> = (0..4)
            .map(|index| [fixture.manager(), fixture.another_manager()][index % 2])
            .map(|locks| call(locks, false))
            .collect();
        tokio::time::sleep(ms(100)).await;
        assert_eq!(ran.get(), 1);
        gate.open();
        assert!(matches!(
            soon("a failure", first).await.unwrap(),
            Ok(Err(BodyError::Failed))
        ));
        gate.entered().await;
        gate.open();
        for other in others {
            assert_eq!(soon("a result", other).await.unwrap().unwrap().unwrap(), 2);
        }
        assert_eq!(ran.get(), 2);
    })
    .await;
}

#[tokio::test]
async fn a_call_that_does_not_wait_is_refused_while_another_runs() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let _runs = one.lock(KEY).acquire().await.unwrap();
        let request = two.lock(KEY).wait(Duration::ZERO);
        let refused = request.run_once(DAY, async { Ok::<u32, BodyError>(1) }).await;
        assert!(refused.unwrap_err().is_conflict());
    })
    .await;
}

#[tokio::test]
async fn a_result_is_forgotten_after_its_time_and_by_an_operator() {
    each_backend(async |fixture: Fixture| {
        let (locks, ran) = (fixture.manager(), Count::default());
        assert!(!locks.forget(KEY).await.unwrap());
        let body = async {
            ran.add();
            Ok::<(), BodyError>(())
        };
        locks.lock(KEY).run_once(ms(200), body).await.unwrap().unwrap();
        let again = async {
            while ran.get() == 1 {
                let body = async {
                    ran.add();
                    Ok::<(), BodyError>(())
                };
                locks.lock(KEY).run_once(DAY, body).await.unwrap().unwrap();
            }
        };
        within(SOON, "the result is forgotten", again).await;
        assert!(fixture.another_manager().forget(KEY).await.unwrap());
        job(locks, &ran).await.unwrap().unwrap();
        assert_eq!(ran.get(), 3);
    })
    .await;
}

#[tokio::test]
async fn a_result_of_another_type_is_an_error_and_the_body_does_not_run() {
    each_backend(async |fixture: Fixture| {
        let (locks, ran) = (fixture.manager(), Count::default());
        let text = async { Ok::<String, BodyError>("ninety rows".to_owned()) };
        locks.lock(KEY).run_once(DAY, text).await.unwrap().unwrap();
        let unreadable = job(locks, &ran).await.unwrap_err();
        assert!(matches!(unreadable, LockError::UnreadableResult { .. }), "{unreadable}");
        assert!(unreadable.to_string().contains("manager.forget(key)"), "{unreadable}");
        assert_eq!((ran.get(), unreadable.key().unwrap().as_str()), (0, KEY));
        locks.forget(KEY).await.unwrap();
        job(locks, &ran).await.unwrap().unwrap();
    })
    .await;
}

#[tokio::test]
async fn options_that_contradict_a_cached_result_are_errors() {
    each_backend(async |fixture: Fixture| {
        let locks = fixture.manager();
        for (option, request) in [
            ("shared", locks.lock(KEY).shared()),
            ("permits", locks.lock(KEY).permits(2)),
            ("reentrant", locks.lock(KEY).reentrant()),
            ("lock_all", locks.lock_all([KEY, "b"])),
        ] {
            let refused = request
                .run_once(DAY, async { Ok::<(), BodyError>(()) })
                .await
                .unwrap_err();
            assert!(refused.to_string().contains(option), "{refused}");
        }
        for duration in [Duration::ZERO, Duration::MAX] {
            let refused = locks
                .lock(KEY)
                .run_once(duration, async { Ok::<(), BodyError>(()) })
                .await;
            let refused = refused.unwrap_err();
            assert!(
                matches!(refused, LockError::InvalidOption { option: "once", .. }),
                "{refused}"
            );
        }
    })
    .await;
}
