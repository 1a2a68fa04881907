//! Calls with `once` that wait in the server's queue, which stores do not have.

use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::common::{Count, Gate, held, ms, soon};
use lock_tests::{each_backend, spawn};

use crate::once::{DAY, KEY};
use crate::support::BodyError;

#[tokio::test]
async fn one_waiter_runs_after_failure_and_others_get_its_result() {
    each_backend(async |fixture| {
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
                request.fingerprint(()).run_once(DAY, body).await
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
async fn cache_hit_releases_lock_despite_hold_at_least() {
    each_backend(async |fixture| {
        let (one, two, ran) = (fixture.manager(), fixture.another_manager(), Count::default());
        let (began, has_begun) = tokio::sync::oneshot::channel();
        let first = one.lock("job").fingerprint(()).run_once(DAY, async {
            began.send(()).unwrap();
            lock_tests::until_waited_for(one, "job").await;
            Ok::<_, ()>(())
        });
        let second = async {
            has_begun.await.unwrap();
            let body = async {
                ran.add();
                Ok::<_, ()>(())
            };
            two.lock("job")
                .hold_at_least(DAY)
                .fingerprint(())
                .run_once(DAY, body)
                .await
        };
        let (first, second) = tokio::join!(first, second);
        assert_eq!((first.unwrap(), second.unwrap(), ran.get()), (Ok(()), Ok(()), 0));
        assert!(!held(one, "job").await);
    })
    .await;
}
