//! Random nested calls that lock their keys in one order, so that they cannot deadlock.

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join};
use lock_runtime::LockManager;
use tokio::time::{sleep, timeout};

use crate::common::{Count, ms};

const KEYS: u8 = 5;

/// Makes a call for the key `lowest` or a higher one, and counts it and its nested calls. Panics if
/// one of them reports a deadlock.
pub fn ordered_call<'a>(locks: &'a LockManager, lowest: u8, calls: &'a Count) -> BoxFuture<'a, ()> {
    let call = async move {
        calls.add();
        let number = fastrand::u8(lowest..KEYS);
        let request = locks.lock(number.to_string()).ttl(ms(2_000)).wait(ms(5_000));
        let request = if fastrand::u8(..4) == 0 {
            request.shared()
        } else {
            request
        };
        let nested = || ordered_call(locks, number + 1, calls);
        let body = async {
            match fastrand::u8(..if number + 1 < KEYS { 12 } else { 6 }) {
                // Long enough for the waiters to look for a deadlock.
                0 => sleep(ms(fastrand::u64(500..1_500))).await,
                1..6 => sleep(ms(2)).await,
                6 => drop(join(nested(), nested()).await),
                7 => drop(timeout(ms(fastrand::u64(..1_500)), nested()).await),
                8 => drop(request.clone().reentrant().run(nested()).await),
                _ => nested().await,
            }
        };
        if let Err(error) = request.clone().run(body).await {
            assert!(!error.is_deadlock(), "{error}");
        }
    };
    call.boxed()
}
