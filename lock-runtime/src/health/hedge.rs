//! Repeats a step of connecting that may hang, without giving the first attempt up.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::Fuse;

/// An attempt may have lost a packet, or have begun during an outage, if it takes this long.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// Runs `attempt`, and starts another one beside it each time that a `pause` ends. That replaces
/// the one before it, but never the first, because the other side may only be slow.
///
/// Returns the first success, or the failure of the first attempt. A later one may fail only
/// because the first is still running, as on a server with room for one more connection.
pub(crate) async fn hedged<T, E, A: Future<Output = Result<T, E>>, P: Future<Output = ()>>(
    mut pause: impl FnMut() -> P,
    attempt: impl Fn() -> A,
) -> Result<T, E> {
    let mut first = Box::pin(attempt());
    let mut latest = Box::pin(Fuse::terminated());
    let mut paused = pin!(pause());
    loop {
        // All branches are cancel safe, because their futures are kept.
        tokio::select! {
            biased;
            result = &mut first => return result,
            result = &mut latest => {
                if let Ok(output) = result {
                    return Ok(output);
                }
            }
            () = &mut paused => {
                latest.set(attempt().fuse());
                paused.set(pause());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::{Instant, sleep};

    use super::*;

    /// Each attempt has its milliseconds and whether it succeeds. Returns which one has decided.
    async fn race(attempts: &[(u64, bool)]) -> (Result<usize, usize>, u128) {
        let began = Instant::now();
        let count = Cell::new(0);
        let attempt = || {
            let number = count.replace(count.get() + 1);
            let (takes, succeeds) = attempts[number];
            sleep(Duration::from_millis(takes)).map(move |()| if succeeds { Ok(number) } else { Err(number) })
        };
        let result = hedged(|| sleep(HEDGE_DELAY), attempt).await;
        (result, began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn first_success_or_failure_of_first_attempt_decides() {
        assert_eq!(race(&[(900, true)]).await, (Ok(0), 900));
        assert_eq!(
            race(&[(9_000, false), (9_000, false), (40, true)]).await,
            (Ok(2), 2_040)
        );
        assert_eq!(race(&[(1_500, true), (1_500, true)]).await, (Ok(0), 1_500));
        assert_eq!(race(&[(1_500, true), (10, false)]).await, (Ok(0), 1_500));
        assert_eq!(race(&[(1_500, false), (10, false)]).await, (Err(0), 1_500));
    }
}
