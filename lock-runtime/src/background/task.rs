//! Requests that run to completion in the background, even if nobody awaits them.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake};

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::unconstrained;

use crate::background::thread_exit;
use crate::sync::Mutex;

type Request<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub(crate) enum Task<T> {
    Done(T),
    Running(oneshot::Receiver<T>),
}

impl<T: Send + 'static> Task<T> {
    /// Polls `request` only on `runtime`, after the requests that were spawned earlier.
    pub(crate) fn spawn(runtime: &Handle, request: Request<T>) -> Self {
        let (sender, output) = oneshot::channel();
        spawn(runtime, request, sender);
        Self::Running(output)
    }

    /// Polls `request` once on this thread, and on `runtime` after it has been woken. So it begins
    /// without a thread switch, and does not need the caller to go on.
    ///
    /// The first poll must not use the current runtime, which is the caller's or none. Entering
    /// `runtime` would panic in a destructor that `tokio::spawn` runs.
    pub(crate) fn begin_here(runtime: &Handle, mut request: Request<T>) -> Self {
        if thread_exit::is_tokio_gone() {
            return Self::spawn(runtime, request);
        }
        let (sender, output) = oneshot::channel();
        let waker = Arc::new(SpawnOnWake {
            runtime: runtime.clone(),
            state: Mutex::new(State::Polling),
        });
        let first_poll = catch_unwind(AssertUnwindSafe(|| {
            let waker = Arc::clone(&waker).into();
            pin!(unconstrained(&mut request)).poll(&mut Context::from_waker(&waker))
        }));
        match first_poll {
            Ok(Poll::Ready(output)) => return Self::Done(output),
            Ok(Poll::Pending) => waker.suspend(request, sender),
            // As in a spawned task, the panic has been reported, and ends only the request.
            Err(_) => {}
        }
        Self::Running(output)
    }
}

impl<T> Task<T> {
    /// Returns the output, or `None` if the task has panicked or its runtime has shut down.
    pub(crate) async fn join(self) -> Option<T> {
        match self {
            Self::Done(output) => Some(output),
            // Opt out of tokio's cooperative budget. Under a `block_on` inside a tokio task, the
            // budget is never refilled, so this could hang.
            Self::Running(output) => unconstrained(output).await.ok(),
        }
    }
}

fn spawn<T: Send + 'static>(runtime: &Handle, request: Request<T>, sender: oneshot::Sender<T>) {
    runtime.spawn(async move { drop(sender.send(request.await)) });
}

/// Spawns a request when it is first woken. To spawn it at once would wake the runtime's thread for
/// nothing.
struct SpawnOnWake<T> {
    runtime: Handle,
    state: Mutex<State<T>>,
}

enum State<T> {
    Polling,
    Suspended(Request<T>, oneshot::Sender<T>),
    Woken,
}

impl<T: Send + 'static> SpawnOnWake<T> {
    fn suspend(&self, request: Request<T>, sender: oneshot::Sender<T>) {
        let mut state = self.state.lock();
        if matches!(*state, State::Polling) {
            *state = State::Suspended(request, sender);
        } else {
            drop(state);
            spawn(&self.runtime, request, sender);
        }
    }
}

impl<T: Send + 'static> Wake for SpawnOnWake<T> {
    fn wake(self: Arc<Self>) {
        let state = std::mem::replace(&mut *self.state.lock(), State::Woken);
        if let State::Suspended(request, sender) = state {
            spawn(&self.runtime, request, sender);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn request_begins_at_once_and_ends_without_its_caller() {
        let (began, mut has_begun) = oneshot::channel();
        let (reply, replied) = oneshot::channel();
        let (ended, has_ended) = oneshot::channel();
        let request = async move {
            began.send(()).unwrap();
            ended.send(replied.await).unwrap();
        };
        drop(Task::begin_here(&Handle::current(), Box::pin(request)));
        assert_eq!(has_begun.try_recv(), Ok(()));
        reply.send(7).unwrap();
        assert_eq!(has_ended.await, Ok(Ok(7)));
    }

    #[tokio::test]
    async fn wake_up_during_first_poll_is_not_lost() {
        let mut is_first = true;
        let request = poll_fn(move |context| {
            context.waker().wake_by_ref();
            if std::mem::take(&mut is_first) {
                Poll::Pending
            } else {
                Poll::Ready(7)
            }
        });
        assert_eq!(
            Task::begin_here(&Handle::current(), Box::pin(request)).join().await,
            Some(7)
        );
    }
}
