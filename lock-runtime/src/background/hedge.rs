//! Starts parallel connection attempts while the first one hangs, to reconnect quickly after an
//! outage.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use crate::background::runtime::RuntimeRef;

/// [`hedged`] starts an extra connection attempt this often. Each extra attempt has this timeout.
const INTERVAL: Duration = Duration::from_millis(400);
/// The interval between extra attempts is at least this many times the server's latency. The
/// interval is also the timeout of each extra attempt, and connecting takes up to eight round
/// trips.
const ROUND_TRIPS: u32 = 9;

/// Calls `connect`. While the circuit breaker is probing, also makes extra attempts in parallel,
/// because an attempt that began during the outage may hang.
///
/// Returns the first attempt's result, unless an extra attempt connects sooner. Needs tokio's
/// timers.
pub(crate) async fn hedged<T, E, F: Future<Output = Result<T, E>>>(
    background: &RuntimeRef,
    connect: impl Fn() -> F,
) -> Result<T, E> {
    let interval = || {
        let background = background.get().filter(|background| background.is_hedging())?;
        Some(INTERVAL.max(background.latency.get() * ROUND_TRIPS))
    };
    let extra_attempts = async {
        let mut next = Instant::now() + interval().unwrap_or(INTERVAL);
        loop {
            sleep_until(next).await;
            let interval = interval();
            next = Instant::now() + interval.unwrap_or(INTERVAL);
            if let Some(interval) = interval
                && let Ok(Ok(connection)) = timeout(interval, Box::pin(connect())).await
            {
                return connection;
            }
        }
    };
    tokio::select! {
        biased;
        first = connect() => first,
        connection = extra_attempts => Ok(connection),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::runtime::Handle;
    use tokio::time::sleep;

    use super::*;
    use crate::background::runtime::BackgroundRuntime;

    #[tokio::test(start_paused = true)]
    async fn extra_attempts_are_made_only_on_request_and_never_cut_the_first_one_short() {
        let ms = Duration::from_millis;
        // An attempt takes 3 s if it begins during the outage.
        for (hedges_for, outage, expected) in [(0, 1_000, 3_000), (9_000, 1_000, 1_200), (9_000, 9_000, 3_000)] {
            let (runtime, reference) = (
                BackgroundRuntime::on_caller_runtime(Handle::current()),
                RuntimeRef::default(),
            );
            let (runtime, began) = (Arc::new(runtime), Instant::now());
            reference.set(&runtime);
            runtime.hedge_until(runtime.clock.now().plus(ms(hedges_for)));
            let connect = || async {
                if began.elapsed() < ms(outage) {
                    sleep(ms(3_000)).await;
                }
                Ok::<_, ()>(began.elapsed())
            };
            assert_eq!(hedged(&reference, connect).await, Ok(ms(expected)));
        }
    }
}
