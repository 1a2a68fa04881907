//! A nested call for a key that the surrounding body already holds.

use lock_runtime::{Fence, LockError, LockManager, distributed_lock};
use lock_tests::common::{Count, current_lease, free_soon, held, ms, soon};
use lock_tests::{Fixture, each_backend};

use crate::redis_layout::Commands;
use crate::support::errors_under_every_policy;

#[distributed_lock(key = "job", manager = locks)]
async fn fails(locks: &LockManager, ran: &Count) -> Result<(), LockError> {
    ran.add();
    Ok(())
}

#[distributed_lock(key = "job", reentrant, manager = locks)]
async fn joins(locks: &LockManager) -> Result<Fence, LockError> {
    Ok(current_lease().fence())
}

fn assert_reentered(error: &LockError) {
    assert!(error.is_reentered(), "{error:?}");
    assert!(matches!(error, LockError::Reentered { .. }), "{error:?}");
    assert!(error.to_string().contains("make the inner call `reentrant`"), "{error}");
    assert!(
        !error.is_conflict() && !error.is_unavailable() && !error.is_lost(),
        "{error:?}"
    );
    assert_eq!(error.key().unwrap().as_str(), "job");
}

#[tokio::test]
async fn nested_request_returns_reentered() {
    let fixture = Fixture::memory().await;
    let locks = fixture.manager();
    let body = async {
        let nested = || locks.lock("job").wait(ms(60_000));
        assert_reentered(&soon("an error", nested().acquire()).await.unwrap_err());
        assert_reentered(&soon("an error", nested().try_acquire()).await.unwrap_err());
        assert_reentered(&soon("an error", nested().run(async {})).await.unwrap_err());
    };
    locks.lock("job").run(body).await.unwrap();
}

#[tokio::test]
async fn rejected_nested_call_keeps_outer_lease() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: &LockManager, others: &LockManager) -> Result<(), LockError> {
        fails(locks, &Count::default()).await.unwrap_err();
        assert!(current_lease().is_held());
        assert!(held(others, "job").await);
        Ok(())
    }
    let fixture = Fixture::memory().await;
    outer(fixture.manager(), fixture.another_manager()).await.unwrap();
}

#[tokio::test]
async fn reentry_is_detected_through_intermediate_lock() {
    #[distributed_lock(key = "between", manager = locks)]
    async fn between(locks: &LockManager) -> Result<(), LockError> {
        fails(locks, &Count::default()).await
    }
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: &LockManager) -> Result<(), LockError> {
        between(locks).await
    }
    let locks = LockManager::in_memory();
    assert_reentered(&outer(&locks).await.unwrap_err());
}

#[tokio::test]
async fn same_key_in_another_namespace_is_not_reentry() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: &LockManager, elsewhere: &LockManager, ran: &Count) -> Result<(), LockError> {
        fails(elsewhere, ran).await
    }
    each_backend(async |fixture| {
        let elsewhere = fixture.builder().namespace("elsewhere:").connect().await.unwrap();
        let ran = Count::default();
        outer(fixture.manager(), &elsewhere, &ran).await.unwrap();
        assert_eq!(ran.get(), 1);
    })
    .await;
}

#[tokio::test]
async fn reentrant_call_shares_outer_fencing_token() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: &LockManager) -> Result<(Fence, Fence), LockError> {
        Ok((current_lease().fence(), joins(locks).await?))
    }
    each_backend(async |fixture| {
        let (outer_fence, inner_fence) = outer(fixture.manager()).await.unwrap();
        assert_eq!(outer_fence, inner_fence);
    })
    .await;
}

#[tokio::test]
async fn reentrant_function_can_recurse() {
    #[distributed_lock(key = "job", reentrant, manager = locks)]
    async fn down(locks: &LockManager, levels: u32) -> Result<Vec<Fence>, LockError> {
        let mut fences = vec![current_lease().fence()];
        if levels > 0 {
            fences.extend(Box::pin(down(locks, levels - 1)).await?);
        }
        Ok(fences)
    }
    let fixture = Fixture::memory().await;
    let fences = down(fixture.manager(), 4).await.unwrap();
    assert_eq!(fences, [fences[0]; 5]);
    assert!(!held(fixture.another_manager(), "job").await);
}

#[tokio::test]
async fn reentrant_call_that_is_not_nested_acquires_normally() {
    let fixture = Fixture::memory().await;
    joins(fixture.manager()).await.unwrap();
    let _held = fixture.another_manager().lock("job").acquire().await.unwrap();
    assert!(joins(fixture.manager()).await.unwrap_err().is_conflict());
}

#[tokio::test]
async fn only_outermost_call_releases() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: &LockManager, others: &LockManager) -> Result<(), LockError> {
        for _ in 0..3 {
            joins(locks).await?;
            assert!(current_lease().is_held());
            assert!(held(others, "job").await, "the nested call released the lock");
        }
        Ok(())
    }
    each_backend(async |fixture| {
        outer(fixture.manager(), fixture.another_manager()).await.unwrap();
        assert!(!held(fixture.another_manager(), "job").await);
    })
    .await;
}

#[tokio::test]
async fn failed_or_cancelled_nested_call_does_not_release() {
    #[distributed_lock(key = "job", reentrant, manager = locks)]
    async fn breaks(locks: &LockManager, hangs: bool) -> Result<(), Box<dyn std::error::Error>> {
        if hangs {
            std::future::pending::<()>().await;
        }
        Err("broken".into())
    }
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: &LockManager, others: &LockManager) -> Result<(), LockError> {
        assert_eq!(breaks(locks, false).await.unwrap_err().to_string(), "broken");
        assert!(held(others, "job").await, "a nested error released the lock");
        assert!(tokio::time::timeout(ms(50), breaks(locks, true)).await.is_err());
        assert!(held(others, "job").await, "a dropped nested call released the lock");
        assert!(current_lease().is_held());
        Ok(())
    }
    let fixture = Fixture::memory().await;
    outer(fixture.manager(), fixture.another_manager()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn nested_call_ignores_its_own_ttl() {
    #[distributed_lock(key = "job", reentrant, ttl = "200ms", renew = false, manager = locks)]
    async fn short(locks: &LockManager) -> Result<(), LockError> {
        tokio::time::sleep(ms(400)).await;
        assert!(current_lease().is_held());
        assert!(current_lease().remaining() > ms(1000));
        Ok(())
    }
    #[distributed_lock(key = "job", ttl = "30s", manager = locks)]
    async fn outer(locks: &LockManager) -> Result<(), LockError> {
        short(locks).await
    }
    let locks = LockManager::in_memory();
    outer(&locks).await.unwrap();
}

#[tokio::test]
async fn nested_call_sends_no_commands() {
    #[distributed_lock(key = "job", ttl = "60s", manager = locks)]
    async fn outer(locks: &LockManager, commands: &Commands<'_>) -> Result<Vec<String>, LockError> {
        commands.forget();
        for _ in 0..20 {
            joins(locks).await?;
            locks.lock("job").reentrant().run(async {}).await?;
            locks.lock("job").reentrant().acquire().await?.release().await?;
            drop(locks.lock("job").reentrant().acquire().await?);
            fails(locks, &Count::default()).await.unwrap_err();
        }
        Ok(commands.seen())
    }
    let fixture = Fixture::redis().await;
    let commands = Commands::watch(fixture.server().unwrap());
    joins(fixture.manager()).await.unwrap();
    assert_eq!(outer(fixture.manager(), &commands).await.unwrap(), [""; 0]);
}

#[tokio::test]
async fn nested_guard_shares_lease_without_releasing_it() {
    each_backend(async |fixture| {
        let (locks, others) = (fixture.manager(), fixture.another_manager());
        let body = async {
            let outer = current_lease().fence();
            let guard = locks.lock("job").reentrant().acquire().await.unwrap();
            assert_eq!(guard.fence(), outer);
            guard.release().await.unwrap();
            assert!(held(others, "job").await, "a nested release freed the lock");
            let guard = locks.lock("job").reentrant().try_acquire().await.unwrap().unwrap();
            assert_eq!(guard.fence(), outer);
            drop(guard);
            assert!(held(others, "job").await, "the drop of a nested guard freed the lock");
            assert!(current_lease().is_held());
        };
        locks.lock("job").run(body).await.unwrap();
        free_soon(others, "job").await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn loss_in_nested_call_is_returned_by_outermost_call() {
    #[distributed_lock(key = "job", reentrant, manager = locks)]
    async fn inner(locks: &LockManager) -> Result<(), LockError> {
        std::future::pending().await
    }
    #[distributed_lock(key = "job", ttl = "1s", renew = false, manager = locks)]
    async fn outer(locks: &LockManager) -> Result<(), LockError> {
        inner(locks).await
    }
    let locks = LockManager::in_memory();
    let error = soon("a loss", outer(&locks)).await.unwrap_err();
    assert!(error.is_lost(), "{error:?}");
    assert_eq!(error.key().unwrap().as_str(), "job");
}

#[tokio::test]
async fn nested_call_cannot_reenter_lost_lease() {
    #[distributed_lock(key = "job", ttl = "20s", renew = "100ms", on_lost = "continue", manager = locks)]
    async fn outer(locks: &LockManager, others: &LockManager) -> Result<(), LockError> {
        assert!(others.force_release("job").await?);
        soon("the loss is noticed", current_lease().lost()).await;
        let error = joins(locks).await.unwrap_err();
        assert!(error.is_lost(), "{error:?}");
        assert_eq!(error.key().unwrap().as_str(), "job");
        Ok(())
    }
    each_backend(async |fixture| {
        outer(fixture.manager(), fixture.another_manager()).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn nested_guard_cannot_reenter_lost_lease() {
    let fixture = Fixture::memory().await;
    let (locks, others) = (fixture.manager(), fixture.another_manager());
    let outer = locks.lock("job").ttl(ms(20_000)).renew_every(ms(100));
    let body = async {
        assert!(others.force_release("job").await.unwrap());
        soon("the loss is noticed", current_lease().lost()).await;
        locks.lock("job").reentrant().acquire().await.map(drop)
    };
    let error = outer.continue_when_lost().run(body).await.unwrap().unwrap_err();
    assert!(error.is_lost(), "{error:?}");
}

#[tokio::test]
async fn nested_guard_dropped_after_body_frees_lock() {
    each_backend(async |fixture| {
        let (locks, others) = (fixture.manager(), fixture.another_manager());
        let body = async { locks.clone().lock("job").reentrant().acquire().await.unwrap() };
        let guard = locks.lock("job").run(body).await.unwrap();
        drop(guard);
        free_soon(others, "job").await;
    })
    .await;
}

#[tokio::test]
async fn nested_call_returns_reentered_under_every_policy() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let errors = locks.lock("job").run(errors_under_every_policy(locks, "job")).await;
        errors.unwrap().iter().for_each(assert_reentered);
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}
