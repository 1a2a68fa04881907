//! The thread on which a store's methods run.
//!
//! On the caller's task, a future that is no longer polled would hold on to the store's connection.
//! On the manager's background thread, a blocking store would stall the timeouts and lease timers.

use std::io;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::background::runtime::boxed;
use crate::background::thread::BackgroundThread;
use crate::mutex::Mutex;

/// The threads of dropped managers, kept for reuse. Stopping a thread would break its connections,
/// which may still be in the application's pool.
static IDLE: Mutex<Vec<(Handle, BackgroundThread)>> = Mutex::new(Vec::new());

pub(super) struct StoreThread {
    handle: Handle,
    requests: TaskTracker,
    /// `None` only during the drop.
    thread: Option<BackgroundThread>,
}

impl StoreThread {
    pub(super) fn new() -> io::Result<Self> {
        let idle = IDLE.lock().pop();
        let (handle, thread) = idle.map_or_else(|| BackgroundThread::start("lock-store"), Ok)?;
        Ok(Self {
            handle,
            requests: TaskTracker::new(),
            thread: Some(thread),
        })
    }

    pub(super) fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.handle.spawn(boxed(self.requests.track_future(future)))
    }
}

impl Drop for StoreThread {
    fn drop(&mut self) {
        let idle = self.thread.take().map(|thread| (self.handle.clone(), thread));
        let requests = self.requests.clone();
        requests.close();
        // Let the thread add itself to `IDLE`. A blocked thread cannot run this task, so it is not
        // reused.
        self.handle.spawn(boxed(async move {
            requests.wait().await;
            IDLE.lock().extend(idle);
        }));
    }
}
