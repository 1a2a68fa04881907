//! The body's locals and all parameters are dropped before the lock is released.

use lock_runtime::{LockManager, distributed_lock};
use lock_tests::common::{Gate, free_soon, soon};
use lock_tests::{Fixture, each_backend, spawn};

use crate::support::{BodyError, ENDS, End, Log, Witness, end, run_to_end};

/// A struct for a pattern that binds only one of its fields.
struct Pair {
    bound: Witness,
    #[allow(dead_code, reason = "dropped, never read")]
    unbound: Witness,
}

struct Shop {
    locks: LockManager,
    #[allow(dead_code, reason = "dropped, never read")]
    own: Witness,
}

#[distributed_lock(key = "job", ttl = "60s", manager = locks)]
#[allow(clippy::too_many_arguments, reason = "one parameter for each way to write one")]
#[allow(unused_variables, reason = "an unused parameter must be dropped too")]
async fn plain(
    locks: LockManager,
    gate: Gate,
    ends: End,
    local: Witness,
    used: Witness,
    unused: Witness,
    _underscored: Witness,
    _: Witness,
) -> Result<(), BodyError> {
    let _local = local;
    let _ = &used;
    gate.pass().await;
    end(ends).await
}

#[distributed_lock(key = "job", ttl = "60s", manager = locks)]
#[allow(unused_variables, reason = "an unused parameter must be dropped too")]
async fn patterns(
    locks: LockManager,
    gate: Gate,
    ends: End,
    (first, _): (Witness, Witness),
    Pair { bound, .. }: Pair,
    [_, last]: [Witness; 2],
) -> Result<(), BodyError> {
    gate.pass().await;
    end(ends).await
}

impl Shop {
    #[distributed_lock(key = "job", ttl = "60s", manager = self.locks)]
    async fn by_value(self, gate: Gate, ends: End) -> Result<(), BodyError> {
        gate.pass().await;
        end(ends).await
    }
}

#[distributed_lock(key = "job", ttl = "60s", compensate = never(), manager = locks)]
#[allow(unused_variables, reason = "an unused parameter must be dropped too")]
async fn compensated(
    locks: LockManager,
    gate: Gate,
    ends: End,
    local: Witness,
    _: Witness,
    (third, _): (Witness, Witness),
) -> Result<(), BodyError> {
    let _local = local;
    gate.pass().await;
    end(ends).await
}

async fn never() -> Result<(), BodyError> {
    panic!("nothing was lost")
}

/// Asserts that the lock is released, and that each named value was dropped before that.
async fn assert_all_held(fixture: &Fixture, ends: End, log: &Log, names: &[&str]) {
    free_soon(fixture.another_manager(), "job").await;
    let mut lines = log.lines();
    lines.sort();
    let mut expected: Vec<_> = names.iter().map(|name| format!("{name}: held")).collect();
    expected.sort();
    assert_eq!(lines, expected, "{ends:?}");
}

/// Returns a constructor for [`Witness`] values that check the lock through a second manager.
fn witnesses(fixture: &Fixture, log: &Log) -> impl Fn(&'static str) -> Witness {
    let (manager, log) = (fixture.another_manager().clone(), log.clone());
    move |name| Witness::new(name, "job", &manager, &log)
}

#[tokio::test]
async fn locals_and_parameters_drop_before_release() {
    each_backend(async |fixture| {
        for ends in ENDS {
            let (gate, log) = (Gate::default(), Log::default());
            let witness = witnesses(&fixture, &log);
            let call = plain(
                fixture.manager().clone(),
                gate.clone(),
                ends,
                witness("local"),
                witness("used"),
                witness("unused"),
                witness("underscored"),
                witness("unnamed"),
            );
            run_to_end(call, &gate, ends).await;
            let names = ["local", "used", "unused", "underscored", "unnamed"];
            assert_all_held(&fixture, ends, &log, &names).await;
        }
    })
    .await;
}

#[tokio::test]
async fn unbound_pattern_parts_drop_before_release() {
    let fixture = Fixture::memory().await;
    for ends in ENDS {
        let (gate, log) = (Gate::default(), Log::default());
        let witness = witnesses(&fixture, &log);
        let pair = Pair {
            bound: witness("bound"),
            unbound: witness("unbound"),
        };
        let call = patterns(
            fixture.manager().clone(),
            gate.clone(),
            ends,
            (witness("first"), witness("second")),
            pair,
            [witness("before last"), witness("last")],
        );
        run_to_end(call, &gate, ends).await;
        let names = ["first", "second", "bound", "unbound", "before last", "last"];
        assert_all_held(&fixture, ends, &log, &names).await;
    }
}

#[tokio::test]
async fn by_value_receiver_drops_before_release() {
    let fixture = Fixture::memory().await;
    for ends in ENDS {
        let (gate, log) = (Gate::default(), Log::default());
        let own = witnesses(&fixture, &log)("own");
        let shop = Shop {
            locks: fixture.manager().clone(),
            own,
        };
        run_to_end(shop.by_value(gate.clone(), ends), &gate, ends).await;
        assert_all_held(&fixture, ends, &log, &["own"]).await;
    }
}

#[tokio::test]
async fn parameters_drop_before_release_with_compensation() {
    let fixture = Fixture::memory().await;
    for ends in ENDS {
        let (gate, log) = (Gate::default(), Log::default());
        let witness = witnesses(&fixture, &log);
        let call = compensated(
            fixture.manager().clone(),
            gate.clone(),
            ends,
            witness("local"),
            witness("unnamed"),
            (witness("third"), witness("fourth")),
        );
        run_to_end(call, &gate, ends).await;
        assert_all_held(&fixture, ends, &log, &["local", "unnamed", "third", "fourth"]).await;
    }
}

#[tokio::test]
async fn captures_of_run_body_drop_before_release() {
    each_backend(async |fixture| {
        for ends in ENDS {
            let (gate, log) = (Gate::default(), Log::default());
            let witness = witnesses(&fixture, &log);
            let (captured, local) = (witness("captured"), witness("local"));
            let (locks, inside) = (fixture.manager().clone(), gate.clone());
            let call = async move {
                let body = async move {
                    let _captured = &captured;
                    let _local = local;
                    inside.pass().await;
                    end(ends).await
                };
                locks.lock("job").run(body).await?
            };
            run_to_end(call, &gate, ends).await;
            assert_all_held(&fixture, ends, &log, &["captured", "local"]).await;
        }
    })
    .await;
}

#[tokio::test]
async fn unpolled_call_drops_parameters_without_locking() {
    let fixture = Fixture::memory().await;
    let log = Log::default();
    let witness = witnesses(&fixture, &log);
    let locks = fixture.manager().clone();
    let shop = Shop {
        locks,
        own: witness("own"),
    };
    drop(shop.by_value(Gate::default(), End::Returns));
    assert_eq!(log.lines(), ["own: free"]);
}

// A shutdown waits only 500 ms for the body's drop. The clock is paused, so a slow `Witness` cannot
// exceed that.
#[tokio::test(start_paused = true)]
async fn body_stopped_by_shutdown_drops_before_release() {
    let fixture = Fixture::memory().await;
    let (gate, log) = (Gate::default(), Log::default());
    let witness = witnesses(&fixture, &log);
    let call = patterns(
        fixture.manager().clone(),
        gate.clone(),
        End::Returns,
        (witness("first"), witness("second")),
        Pair {
            bound: witness("bound"),
            unbound: witness("unbound"),
        },
        [witness("before last"), witness("last")],
    );
    let call = spawn(call);
    gate.entered().await;
    fixture.manager().shutdown(std::time::Duration::ZERO).await;
    assert!(matches!(call.await.unwrap(), Err(BodyError::Lock(error)) if error.is_lost()));
    let names = ["first", "second", "bound", "unbound", "before last", "last"];
    assert_all_held(&fixture, End::Cancelled, &log, &names).await;
}

#[distributed_lock(key = "job", ttl = "3s", renew = "300ms", max_hold = "3s", manager = locks)]
async fn at_most(locks: LockManager, local: Witness, used: Witness) -> Result<(), BodyError> {
    let (_local, _) = (local, &used);
    std::future::pending().await
}

#[tokio::test]
async fn body_stopped_by_max_hold_drops_before_release() {
    let fixture = Fixture::memory().await;
    let log = Log::default();
    let witness = witnesses(&fixture, &log);
    let call = at_most(fixture.manager().clone(), witness("local"), witness("used"));
    let error = soon("max_hold is over", call).await.unwrap_err();
    assert!(matches!(error, BodyError::Lock(error) if error.is_lost()));
    assert_all_held(&fixture, End::Cancelled, &log, &["local", "used"]).await;
}
