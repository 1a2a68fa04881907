//! A function with `on_conflict = "replace"`, and a record of what its bodies do.

use std::sync::{Arc, Mutex};

use lock_runtime::{LockError, LockManager, distributed_lock};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::{TIMEOUT, eventually, spawn};

/// The bodies of [`Chat::answer`], which all have the key `chat`. Clones share them.
#[derive(Clone, Debug)]
pub struct Chat {
    events: Arc<Mutex<Vec<String>>>,
    finishes: Arc<Semaphore>,
}

impl Default for Chat {
    fn default() -> Self {
        Self {
            events: Arc::default(),
            finishes: Arc::new(Semaphore::new(0)),
        }
    }
}

impl Chat {
    /// Runs [`work`](Self::work) under the lock.
    #[distributed_lock(key = "chat", on_conflict = "replace", wait = "60s", manager = locks)]
    pub async fn answer(&self, locks: &LockManager, message: u32) -> Result<u32, LockError> {
        Ok(self.work(message).await)
    }

    /// Calls [`answer`](Self::answer) in a task.
    pub fn spawn(&self, locks: &LockManager, message: u32) -> JoinHandle<Result<u32, LockError>> {
        let chat = self.clone();
        let locks = locks.clone();
        spawn(async move { chat.answer(&locks, message).await })
    }

    /// Like [`spawn`](Self::spawn), and waits until the body has begun.
    pub async fn begin(&self, locks: &LockManager, message: u32) -> JoinHandle<Result<u32, LockError>> {
        let call = self.spawn(locks, message);
        self.until(&format!("{message} begins")).await;
        call
    }

    /// Notes its start, waits for [`finish`](Self::finish), and notes its end or its drop.
    pub async fn work(&self, message: u32) -> u32 {
        struct Ends<'a>(&'a Chat, u32);
        impl Drop for Ends<'_> {
            fn drop(&mut self) {
                self.0.note(format!("{} ends", self.1));
            }
        }
        self.note(format!("{message} begins"));
        let _ends = Ends(self, message);
        self.finishes.acquire().await.unwrap().forget();
        message
    }

    /// Lets one body return.
    pub fn finish(&self) {
        self.finishes.add_permits(1);
    }

    /// Adds an event.
    pub fn note(&self, event: impl Into<String>) {
        self.events.lock().unwrap().push(event.into());
    }

    /// Returns the events so far, with commas between them.
    pub fn events(&self) -> String {
        self.events.lock().unwrap().join(", ")
    }

    /// Waits for an event.
    pub async fn until(&self, event: &str) {
        let has_happened = async || self.events.lock().unwrap().iter().any(|it| it == event);
        eventually(event, TIMEOUT, has_happened).await;
    }
}

/// Asserts that the call ends with `is_replaced()`.
pub async fn assert_replaced(call: JoinHandle<Result<u32, LockError>>) {
    let error = crate::within(TIMEOUT, "the older call", call)
        .await
        .unwrap()
        .unwrap_err();
    assert!(error.is_replaced(), "{error}");
}
