//! The workload of a client process: random calls during the faults, and then a liveness check.

mod actions;
mod holding;
mod overload;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fastrand::Rng;
use lock_runtime::simulation::Network;
use lock_runtime::{LockError, LockManager, LockRequest};

use crate::observer::{Mode, Observer};
use crate::plan::{Plan, millis, pick};
use crate::world::TrueClock;

/// The context of one client process.
#[derive(Clone)]
pub struct Context {
    /// The machine's index.
    pub machine: usize,
    /// The number of times that the machine has started.
    pub incarnation: u64,
    /// The true time.
    pub clock: TrueClock,
    /// The observer.
    pub observer: Arc<Mutex<Observer>>,
    /// The plan of the run.
    pub plan: Arc<Plan>,
}

/// The time within which each lock must be available after the faults. It exceeds all ttls and
/// Redlock's delayed restart.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(15);
/// A shutdown's grace period, and the limit for the whole shutdown.
const GRACE: Duration = Duration::from_secs(1);
const SHUTDOWN: Duration = Duration::from_secs(6);

impl Context {
    /// Locks the observer. Do not hold the guard across an await.
    pub(crate) fn observer(&self) -> MutexGuard<'_, Observer> {
        self.observer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn violation(&self, text: &str) {
        let now = self.clock.now();
        self.observer().violation(now, &format!("m{}: {text}", self.machine));
    }

    fn note(&self, text: &str) {
        let now = self.clock.now();
        self.observer().trace.add(now, &format!("m{} {text}", self.machine));
    }

    /// Counts a failed acquire, and reports an unexpected error as a violation.
    fn failed(&self, error: &LockError) {
        let tally = |observer: &mut Observer| {
            if error.is_conflict() {
                observer.tally.conflicts += 1;
            } else {
                observer.tally.unavailable += 1;
            }
        };
        tally(&mut self.observer());
        if error.is_conflict() || error.is_unavailable() {
            self.note(if error.is_conflict() {
                "is refused"
            } else {
                "gets no reply"
            });
        } else if !error.is_lost() {
            self.violation(&format!("an unexpected error: {error}"));
        }
    }
}

/// The client process.
pub async fn main(context: Context, network: Arc<dyn Network>) {
    let Some(manager) = connect(&context, network).await else {
        return;
    };
    let seed = |worker: u64| context.plan.seed.wrapping_mul(31).wrapping_add(worker);
    let workers: Vec<_> = (0..context.plan.workers)
        .map(|worker| {
            let worker = u64::try_from(worker + 100 * context.machine).unwrap_or_default();
            let rng = Rng::with_seed(seed(worker + 10_000 * context.incarnation));
            tokio::spawn(actions::work(context.clone(), manager.clone(), rng))
        })
        .collect();
    overload::during(&context, &manager, async {
        if context.plan.has_majority
            && let Err(error) = use_free_locks(&context, &manager).await
        {
            context.violation(&format!("a free lock has failed despite a healthy majority: {error}"));
        }
        for worker in workers {
            if let Err(error) = worker.await {
                context.violation(&format!("a worker: {error}"));
            }
        }
        after_faults(&context, &manager).await;
    })
    .await;
    let began = context.clock.now();
    context.observer().shuts_down(context.machine, began);
    manager.shutdown(GRACE).await;
    let took = context.clock.now().saturating_sub(began);
    context.note("has shut down");
    if took > SHUTDOWN {
        context.violation(&format!("the shutdown took {took:?}"));
    }
}

async fn connect(context: &Context, network: Arc<dyn Network>) -> Option<LockManager> {
    let servers = (1..=context.plan.servers).map(|server| format!("redis://s{server}:6379"));
    let servers: Vec<_> = servers.collect();
    loop {
        let builder = LockManager::builder()
            .network(Arc::clone(&network))
            .owner(format!("m{}", context.machine));
        let builder = match servers.as_slice() {
            [one] => builder.url(one),
            several => builder.redlock(several.iter().cloned()),
        };
        match builder.connect().await {
            Ok(manager) => return Some(manager),
            Err(error) if error.is_unavailable() && context.clock.now() < context.plan.chaos + LIVENESS_TIMEOUT => {
                context.note("cannot connect");
                tokio::time::sleep(millis(20)).await;
            }
            Err(error) => {
                context.violation(&format!("it cannot connect: {error}"));
                return None;
            }
        }
    }
}

/// Acquires, keeps and releases locks that nobody else wants, until the faults end.
async fn use_free_locks(context: &Context, manager: &LockManager) -> Result<(), LockError> {
    let mut rng = Rng::with_seed(context.plan.seed);
    while context.clock.now() < context.plan.chaos {
        let (requested, ttl) = (context.clock.now(), *pick(&mut rng, &context.plan.ttls));
        let key = |part| format!("free-{}-{}-{part}", context.machine, requested.as_millis());
        // Two keys take up to five round trips, which would use up a shorter ttl.
        let count = if ttl == context.plan.longest() {
            rng.u8(1..=2)
        } else {
            1
        };
        let request = manager.lock_all((0..count).map(key));
        let guard = request.ttl(ttl).wait(Duration::ZERO).acquire().await?;
        let held = holding::Held::new(context, guard.lease(), Mode::Exclusive, requested);
        tokio::time::sleep(*pick(&mut rng, &[millis(5), ttl])).await;
        drop(held);
        guard.release().await?;
    }
    Ok(())
}

/// After the faults, each lock must be available in each mode.
async fn after_faults(context: &Context, manager: &LockManager) {
    let plan = &context.plan;
    for key in 0..plan.keys {
        have(context, manager.lock(name(key)), Mode::Exclusive).await;
        // A cancelled acquire must not leave the lock taken either.
        let request = manager.lock(name(key)).ttl(plan.longest());
        let patience = plan.latency.mul_f64(0.5) + millis(1);
        if let Ok(Ok(guard)) = tokio::time::timeout(patience, request.acquire()).await {
            drop(guard);
        }
    }
    have(context, manager.lock_all((0..plan.keys).map(name)), Mode::Exclusive).await;
    if plan.servers == 1 {
        for mode in [Mode::Shared, Mode::Permits(2)] {
            have(context, manager.lock(name(0)), mode).await;
        }
    }
}

/// Acquires and releases the request's locks, which must succeed.
async fn have(context: &Context, request: LockRequest, mode: Mode) {
    let requested = context.clock.now();
    let request = in_mode(request, mode)
        .ttl(context.plan.longest())
        .wait(LIVENESS_TIMEOUT);
    let guard = match request.acquire().await {
        Ok(guard) => guard,
        Err(error) => {
            return context.violation(&format!(
                "after the faults, a lock cannot be acquired ({mode:?}): {error}"
            ));
        }
    };
    let held = holding::Held::new(context, guard.lease(), mode, requested);
    tokio::time::sleep(millis(5)).await;
    drop(held);
    if let Err(error) = guard.release().await {
        context.violation(&format!(
            "after the faults, a lock cannot be released ({mode:?}): {error}"
        ));
    }
}

fn name(key: usize) -> String {
    format!("k{key}")
}

/// A request and its mode.
struct Wanted {
    request: LockRequest,
    mode: Mode,
}

fn in_mode(request: LockRequest, mode: Mode) -> LockRequest {
    match mode {
        Mode::Exclusive => request,
        Mode::Shared => request.shared(),
        Mode::Permits(count) => request.permits(count),
    }
}

/// A request with random options.
fn request(context: &Context, manager: &LockManager, rng: &mut Rng) -> Wanted {
    let (plan, key) = (&context.plan, rng.usize(..context.plan.keys));
    // Redlock rejects the other modes.
    let mode = if plan.servers > 1 || rng.u32(..10) >= plan.sharing {
        Mode::Exclusive
    } else if rng.bool() {
        Mode::Shared
    } else {
        Mode::Permits(rng.u32(2..=4))
    };
    let request = if plan.keys > 1 && rng.u32(..5) == 0 {
        // Start at a random key, so that calls list the keys in different orders.
        manager.lock_all((key..key + plan.keys).map(|key| name(key % plan.keys)))
    } else {
        manager.lock(name(key))
    };
    Wanted {
        request: options(context, in_mode(request, mode), rng),
        mode,
    }
}

fn options(context: &Context, request: LockRequest, rng: &mut Rng) -> LockRequest {
    let ttl = *pick(rng, &context.plan.ttls);
    let mut request = request.ttl(ttl);
    request = match rng.u32(..4) {
        0 => request.wait(Duration::ZERO),
        _ => request.wait(millis(rng.u64(10..1_200))),
    };
    request = match rng.u32(..6) {
        0 if !context.plan.spared.contains(&context.machine) => request.never_renew(),
        1 => request.renew_every(ttl / 2),
        _ => request,
    };
    if rng.u32(..3) == 0 {
        request = request.backoff(millis(1), millis(20));
    }
    if rng.u32(..10) == 0 {
        request = request.max_hold(ttl + millis(rng.u64(..200)));
    }
    if rng.u32(..10) < context.plan.min_holds {
        request = request.hold_at_least(ttl.mul_f64(rng.f64()).max(millis(1)));
    }
    request
}
