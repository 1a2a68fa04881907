//! Shares a cached result among the `once` calls of this process that wait for it. When one call
//! reads the result from the backend, the others return it too.

use std::collections::HashMap;

use tokio::sync::watch;

use crate::mutex::Mutex;

#[derive(Default)]
pub(crate) struct ResultWaiters {
    /// Do not wake tasks while holding this mutex.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// How many calls have subscribed so far.
    subscriptions: u64,
    by_name: HashMap<String, Subscribers>,
}

#[derive(Default)]
struct Subscribers {
    count: usize,
    found: watch::Sender<Found>,
}

#[derive(Default)]
struct Found {
    record: String,
    read: Read,
}

/// When a cache read began, as the value of the counter `State::subscriptions` at that moment.
///
/// A waiter compares this with its own `number`, to ignore reads that began before it subscribed.
/// Those reads may return a result that `forget` has already deleted.
#[derive(Default, Clone, Copy, PartialEq, PartialOrd)]
pub(crate) struct Read(u64);

/// A call with `once` that waits for the lock's holder to cache its result.
pub(crate) struct ResultWaiter<'a> {
    waiters: &'a ResultWaiters,
    name: &'a str,
    number: u64,
    found: watch::Receiver<Found>,
}

impl ResultWaiters {
    pub(crate) fn subscribe<'a>(&'a self, name: &'a str) -> ResultWaiter<'a> {
        let mut state = self.state.lock();
        state.subscriptions += 1;
        let number = state.subscriptions;
        let subscribers = state.by_name.entry(name.to_owned()).or_default();
        subscribers.count += 1;
        ResultWaiter {
            waiters: self,
            name,
            number,
            found: subscribers.found.subscribe(),
        }
    }

    pub(crate) fn has_subscribers(&self, name: &str) -> bool {
        self.state.lock().by_name.contains_key(name)
    }

    /// Marks the start of a cache read. Call this before reading a cached result, and pass the
    /// returned `Read` to `publish`. Waiters use it to ignore reads that began before they
    /// subscribed.
    pub(crate) fn begin_read(&self) -> Read {
        Read(self.state.lock().subscriptions)
    }

    /// Passes a cached result to the calls that wait for it.
    pub(crate) fn publish(&self, name: &str, read: Read, record: &str) {
        let sender = |subscribers: &Subscribers| subscribers.found.clone();
        let Some(found) = self.state.lock().by_name.get(name).map(sender) else {
            return;
        };
        found.send_if_modified(|found| {
            let is_newer = read > found.read;
            if is_newer {
                (found.read, found.record) = (read, record.to_owned());
            }
            is_newer
        });
    }
}

impl ResultWaiter<'_> {
    /// Waits until a cached result is published, and returns it. Ignores results of reads that
    /// began before this call subscribed. Cancel safe.
    pub(crate) fn record(&self) -> impl Future<Output = String> + use<> {
        let (mut found, number) = (self.found.clone(), self.number);
        async move {
            let found = found.wait_for(|found| found.read >= Read(number)).await;
            let record = found.map(|found| found.record.clone()).ok();
            match record {
                Some(record) => record,
                // The `ResultWaiter` was dropped and the channel is closed, so no result can
                // arrive.
                None => std::future::pending().await,
            }
        }
    }
}

impl Drop for ResultWaiter<'_> {
    fn drop(&mut self) {
        let mut state = self.waiters.state.lock();
        if let Some(subscribers) = state.by_name.get_mut(self.name) {
            subscribers.count -= 1;
            if subscribers.count == 0 {
                state.by_name.remove(self.name);
            }
        }
    }
}
