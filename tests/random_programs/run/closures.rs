//! Work in `spawn_blocking`.
//!
//! A closure only waits, until a task of the program tells it to end. That task then blocks until
//! the closure has ended, so the history keeps the true order.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use lock_runtime::{current, spawn_blocking};
use lock_tests::spawn;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{advance, sleep};

use super::replica::Replica;
use crate::rules::closures::ClosureView;

const CLOCK_STEP: Duration = Duration::from_millis(10);

/// Starts a closure that lasts for `work`. The receiver tells of its end.
pub(super) fn start(replica: &Replica, body: usize, work: Duration) -> oneshot::Receiver<()> {
    let (end, must_end) = mpsc::channel::<()>();
    let closure = spawn_blocking(move || {
        must_end.recv().ok()?;
        let lease = current()?;
        let is_confirmed = lease.ensure_held().is_ok();
        Some(ClosureView { lease, is_confirmed })
    });
    let id = replica.history().closure_starts(body);
    let (ended, has_ended) = oneshot::channel();
    let driver = replica.clone();
    let task = spawn(async move {
        sleep_beside_closure(&driver, work).await;
        let before = driver.history().closure_will_end(id);
        end.send(()).unwrap();
        while !closure.is_finished() {
            thread::sleep(Duration::from_micros(50));
        }
        let view = closure.await.unwrap();
        driver.history().closure_ends(id, before, view);
        // The body may be gone.
        let _ = ended.send(());
    });
    replica.history().tasks.push(task);
    has_ended
}

/// tokio does not advance a paused clock while a closure runs.
async fn sleep_beside_closure(replica: &Replica, duration: Duration) {
    if replica.history().has_real_clock {
        return sleep(duration).await;
    }
    let advance_clock = async {
        let _turn = replica.shared.clock.lock().await;
        loop {
            // Let the tasks run that the last step has woken.
            yield_now().await;
            advance(CLOCK_STEP).await;
        }
    };
    tokio::select! {
        biased;
        () = sleep(duration) => {}
        () = advance_clock => {}
    }
}
