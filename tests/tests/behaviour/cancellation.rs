//! Cancellation at each await point, for each mode and policy, with and without a shield: it leaves
//! no lock or waiter and causes no second success.

use std::pin::Pin;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, distributed_lock, shield};
use lock_tests::{DropPoint, Fixture, Topology, drop_at, eventually};

use crate::support::{Count, SOON, free_soon, ms, soon};

/// One call, with keys of its own.
#[derive(Clone)]
struct Work {
    locks: LockManager,
    id: u32,
    begun: Count,
    ended: Count,
}

impl Work {
    async fn body(&self) -> Result<(), LockError> {
        self.begun.add();
        tokio::time::sleep(ms(1)).await;
        self.ended.add();
        Ok(())
    }
}

type Call = fn(Work) -> Pin<Box<dyn Future<Output = Result<(), LockError>> + Send>>;

macro_rules! calls {
    ($($name:ident($($option:tt)*);)*) => {
        [$({
            #[distributed_lock($($option)*, ttl = "10m", manager = work.locks)]
            async fn $name(work: Work) -> Result<(), LockError> {
                work.body().await
            }
            (stringify!($name), (|work| Box::pin($name(work))) as Call)
        }),*]
    };
}

fn calls() -> [(&'static str, Call); 9] {
    calls! {
        fail(key = "a:<work.id>");
        skip(key = "a:<work.id>", on_conflict = "skip");
        retry(key = "a:<work.id>", on_conflict = "retry");
        retry_shared(key = "a:<work.id>", on_conflict = "retry", shared);
        retry_permits(key = "a:<work.id>", on_conflict = "retry", permits = 2);
        retry_two_keys(key = ["a:<work.id>", "b:<work.id>"], on_conflict = "retry");
        fail_once(key = "a:<work.id>", once = "1h");
        skip_once(key = "a:<work.id>", on_conflict = "skip", once = "1h");
        retry_once(key = "a:<work.id>", on_conflict = "retry", once = "1h");
    }
}

/// Drops one call at `point`, and checks what is left. Returns true if the call has ended before.
async fn drop_and_check(
    fixture: &Fixture,
    (name, call): (&str, Call),
    work: Work,
    point: DropPoint,
    is_shielded: bool,
) -> bool {
    let (other, keys) = (
        fixture.another_manager(),
        ["a", "b"].map(|key| format!("{key}:{}", work.id)),
    );
    let case = format!("{name} at {point:?}, shielded: {is_shielded}");
    // A call that waits finds its lock taken, until it is listed as a waiter or dropped.
    let mut holder = match name.starts_with("retry") {
        true => Some(other.lock(&*keys[0]).acquire().await.unwrap()),
        false => None,
    };
    let release = async {
        if holder.is_some() {
            lock_tests::until_waited_for(other, &keys[0]).await;
            drop(holder.take());
        }
        std::future::pending().await
    };
    let future = match is_shielded {
        true => Box::pin(shield(call(work.clone()))),
        false => call(work.clone()),
    };
    let output = tokio::select! {
        output = drop_at(point, future) => output,
        never = release => never,
    };
    drop(holder);

    // A waiter that was left behind would be granted the lock, for ten minutes.
    let next = soon(&case, other.lock_all(keys.clone()).wait(SOON).acquire())
        .await
        .expect(&case);
    if is_shielded {
        assert_eq!(work.begun.get(), work.ended.get(), "{case}");
    }
    let has_no_waiter = async || other.inspect(&*keys[0]).await.unwrap().unwrap().waiters() == 0;
    eventually(&case, SOON, has_no_waiter).await;
    next.release().await.unwrap();
    if name.ends_with("once") {
        eventually(&case, SOON, async || {
            call(work.clone()).await.is_ok() && work.ended.get() > 0
        })
        .await;
        assert_eq!(work.ended.get(), 1, "{case}");
    }
    free_soon(other, &keys[0]).await;
    output.map(|output| output.expect(&case)).is_some()
}

async fn each_call_at_each_await(fixture: Fixture) {
    let ids = Count::default();
    let cases = calls().into_iter().flat_map(|call| [(call, false), (call, true)]);
    futures_util::future::join_all(cases.map(async |(call, is_shielded)| {
        for point in DropPoint::all().take(200) {
            ids.add();
            let work = Work {
                locks: fixture.manager().clone(),
                id: ids.get(),
                begun: Count::default(),
                ended: Count::default(),
            };
            if drop_and_check(&fixture, call, work, point, is_shielded).await {
                return;
            }
        }
        panic!("{} does not end", call.0);
    }))
    .await;
}

/// So that each request suspends its call.
const RTT: Duration = Duration::from_millis(10);

#[tokio::test]
async fn in_memory_a_dropped_call_leaves_nothing_behind() {
    each_call_at_each_await(Fixture::memory().await).await;
}

#[tokio::test]
async fn on_redis_a_dropped_call_leaves_nothing_behind() {
    each_call_at_each_await(Fixture::remote(Topology::Redis, RTT).await).await;
}

#[tokio::test]
async fn on_postgres_a_dropped_call_leaves_nothing_behind() {
    each_call_at_each_await(Fixture::remote(Topology::Postgres, RTT).await).await;
}
