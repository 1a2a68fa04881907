//! The thread on which a store's methods run.
//!
//! The caller's task is not used, because a call that is not polled would keep the store's
//! connection. The manager's background thread is not used, because a store that blocks would stop
//! the timers that end calls and leases.

use std::future::Future;
use std::io;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::background::runtime::boxed;
use crate::background::thread::BackgroundThread;
use crate::mutex::Mutex;

/// The threads of managers that were dropped. They are reused instead of stopped: a store may share
/// a connection pool with the application, and a connection dies with the runtime that opened it.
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
        // The thread adds itself to the list, so no other manager gets one that this store blocks.
        self.handle.spawn(boxed(async move {
            requests.wait().await;
            IDLE.lock().extend(idle);
        }));
    }
}
