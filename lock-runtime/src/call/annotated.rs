//! [`Call`]: one call of an annotated function.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::backend::BoxFuture;
use crate::call::key_template::{AnyManager, KeyValue, ManagerRef, Template, template_error};
use crate::call::return_type::{Lockable, Returns, Skippable, returns, returns_or_skips};
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::lease::handle::LeaseHandle;
use crate::lease::run::{self, BodyEnd, LossWatch};
use crate::manager::{LockManager, PendingAcquire, Precondition};
#[cfg(feature = "once")]
use crate::once::record::ReadResult;
use crate::options::{CallOptions, OnConflict};

/// One call of an annotated function.
///
/// The generated code declares the `Call` before the body, so the body and the parameters are
/// dropped before the lock is released, even if the caller drops the future.
pub struct Call<R> {
    options: &'static CallOptions,
    returns: Returns<R>,
    /// Set once the lock is granted. Dropping it releases the lock.
    pub(crate) handle: Option<LeaseHandle>,
    phase: CallPhase<R>,
}

/// The progress of a call.
///
/// Large variants are boxed to keep this type small, because it is part of the future of every
/// annotated function.
enum CallPhase<R> {
    /// The generated code is still setting the key, the manager and the options.
    NotStarted {
        key: Template,
        /// `None` means [`LockManager::current`]. The type is erased to save compile time.
        manager: Option<Arc<dyn AnyManager>>,
        rare: Option<Box<RareParts>>,
    },
    /// The option `keys` gave an empty list, so the body runs without a lock.
    NothingToLock,
    /// A key was rejected, so the call returns this error instead of starting.
    Rejected(Box<LockError>),
    Acquiring(PendingAcquire),
    /// The body is running, and the call watches for a loss of the lease.
    Running(LossWatch),
    /// The call waits until the lock is released, and then returns the stored output.
    Releasing(BoxFuture<'static, ()>, Box<R>),
    /// A call with `once` has started. Holds the function that decodes its result.
    #[cfg(feature = "once")]
    Once(ReadResult<R>),
    Done,
}

impl<R> CallPhase<R> {
    /// Returns the reason why a call in this phase cannot start.
    fn into_error(self) -> LockError {
        match self {
            Self::Rejected(error) => *error,
            _ => no_key(),
        }
    }
}

struct RareParts {
    /// The options, including the values computed at run time.
    options: CallOptions,
    /// All keys of a multi-key call except the last, which is in `CallPhase::NotStarted`.
    keys: Vec<Key>,
}

/// Creates the `Call` for a function with `on_conflict = "fail"` or `"retry"`.
#[must_use]
pub const fn call<R: Lockable>(options: &'static CallOptions) -> Call<R> {
    Call::new(options, returns())
}

/// Creates a call of a function that returns `R` and has `on_conflict = "skip"`.
#[must_use]
pub const fn call_or_skip<R: Skippable>(options: &'static CallOptions) -> Call<R> {
    Call::new(options, returns_or_skips())
}

impl<R> Call<R> {
    /// Creates a call whose key is not set yet.
    #[must_use]
    pub const fn new(options: &'static CallOptions, returns: Returns<R>) -> Self {
        Self {
            options,
            returns,
            handle: None,
            phase: CallPhase::NotStarted {
                key: Template::new(),
                manager: None,
                rare: None,
            },
        }
    }

    /// Sets the key.
    pub fn key(&mut self, wanted: Key) {
        if let CallPhase::NotStarted { key, .. } = &mut self.phase {
            *key = Template(wanted);
        }
    }

    /// Sets all keys of the call. If `keys` is empty, the body runs without a lock and needs no
    /// manager.
    pub fn keys(&mut self, mut keys: Vec<Key>) {
        let Some(last) = keys.pop() else {
            self.phase = CallPhase::NothingToLock;
            return;
        };
        self.key(last);
        if !keys.is_empty()
            && let Some(rare) = self.rare()
        {
            rare.keys = keys;
        }
    }

    /// Makes the call fail if the key that was set last has a placeholder for one of `parameters`.
    pub fn reject_template(&mut self, parameters: &[&str]) {
        if let CallPhase::NotStarted { key, .. } = &self.phase
            && let Some(error) = template_error("key", &key.0, parameters)
        {
            self.phase = CallPhase::Rejected(error);
        }
    }

    /// Like [`reject_template`](Self::reject_template), for all keys of the option `keys`.
    pub fn reject_templates(&mut self, parameters: &[&str]) {
        if let CallPhase::NotStarted { key, rare, .. } = &self.phase {
            let mut keys = rare.iter().flat_map(|rare| &rare.keys).chain(Some(&key.0));
            if let Some(error) = keys.find_map(|key| template_error("keys", key, parameters)) {
                self.phase = CallPhase::Rejected(error);
            }
        }
    }

    /// Appends a literal part of the key template, such as `:items` in `"order:<id>:items"`, to the
    /// key.
    pub fn text(&mut self, text: &str) {
        if let Some(key) = self.template() {
            key.text(text);
        }
    }

    /// Appends `text` and then the percent-encoded `value` to the key. It takes both, so that the
    /// macro needs only one method call for a template such as `"order:<id>"`.
    pub fn part<V: KeyValue + ?Sized>(&mut self, text: &str, value: &V) {
        if let Some(key) = self.template() {
            key.part(text, value);
        }
    }

    /// Finishes the current key and starts the next one, for a multi-key call.
    pub fn next_key(&mut self) {
        if let Some(key) = self.template() {
            let key = std::mem::take(key).key();
            if let Some(rare) = self.rare() {
                rare.keys.push(key);
            }
        }
    }

    fn rare(&mut self) -> Option<&mut RareParts> {
        match &mut self.phase {
            CallPhase::NotStarted { rare, .. } => Some(rare.get_or_insert_with(|| {
                Box::new(RareParts {
                    options: *self.options,
                    keys: Vec::new(),
                })
            })),
            _ => None,
        }
    }

    fn template(&mut self) -> Option<&mut Template> {
        match &mut self.phase {
            CallPhase::NotStarted { key, .. } => Some(key),
            _ => None,
        }
    }

    /// Sets the manager. The default is [`LockManager::current`].
    pub fn manager<M: ManagerRef + ?Sized>(&mut self, manager: &M) {
        if let CallPhase::NotStarted { manager: chosen, .. } = &mut self.phase {
            let LockManager(inner) = manager.manager().clone();
            *chosen = Some(inner);
        }
    }

    /// Sets an option to a duration that is computed at run time. `option` is the method of
    /// [`CallOptions`] that sets it.
    pub fn set(&mut self, option: fn(CallOptions, Duration) -> CallOptions, value: Duration) {
        if let Some(rare) = self.rare() {
            rare.options = option(rare.options, value);
        }
    }

    /// Sets the option `permits` to a value that is computed at run time.
    pub fn permits(&mut self, permits: u32) {
        if let Some(rare) = self.rare() {
            rare.options = rare.options.permits(permits);
        }
    }

    /// Acquires the lock, unless the call holds it already, and polls `body` while it is held.
    ///
    /// This is not an `async fn`, so that the compiler generates little code for each body.
    pub fn run<'a, F: Future<Output = R>>(
        &'a mut self,
        mut body: Pin<&'a mut F>,
    ) -> impl Future<Output = BodyOutcome<R>> {
        poll_fn(move |context| {
            let mut output = Poll::Pending;
            let end = ready!(self.poll_run(body.as_mut(), context, &mut output));
            self.body_outcome(end, output)
        })
    }

    pub(crate) fn poll_complete(&mut self, body: &mut dyn BodySlot<R>, context: &mut Context<'_>) -> Poll<R> {
        if let Some(running) = body.running() {
            // `output` is an out parameter, because returning a large value would copy it.
            let mut output = Poll::Pending;
            let end = ready!(self.poll_run(running, context, &mut output));
            body.clear();
            self.release_after(end, &mut output);
            if output.is_ready() {
                return output;
            }
        }
        self.poll_release(context)
    }

    /// Releases the lock after the body was dropped. If the release must be awaited, moves the
    /// return value into `CallPhase::Releasing` and sets `output` to `Pending`.
    fn release_after(&mut self, end: BodyEnd, output: &mut Poll<R>) {
        let lost = match end {
            BodyEnd::Lost(reason) => self.lost(reason),
            BodyEnd::Finished | BodyEnd::Refused => None,
        };
        let ending = run::end_call(&mut self.handle, end);
        if let Some(error) = lost {
            *output = Poll::Ready((self.returns.refused)(error));
        }
        if let Some(ending) = ending
            && let Poll::Ready(output) = std::mem::replace(output, Poll::Pending)
        {
            self.phase = CallPhase::Releasing(ending, Box::new(output));
        }
    }

    fn poll_release(&mut self, context: &mut Context<'_>) -> Poll<R> {
        if let CallPhase::Releasing(releasing, _) = &mut self.phase {
            ready!(releasing.as_mut().poll(context));
        }
        match std::mem::replace(&mut self.phase, CallPhase::Done) {
            CallPhase::Releasing(_, output) => Poll::Ready(*output),
            // Reached only if the future is polled after completion.
            _ => Poll::Pending,
        }
    }

    fn poll_run(
        &mut self,
        body: Pin<&mut dyn Future<Output = R>>,
        context: &mut Context<'_>,
        output: &mut Poll<R>,
    ) -> Poll<BodyEnd> {
        match self.phase {
            CallPhase::Running(_) => {}
            CallPhase::NothingToLock => {
                *output = Poll::Ready(ready!(body.poll(context)));
                return Poll::Ready(BodyEnd::Finished);
            }
            _ => {
                if let Err(error) = ready!(self.poll_acquire(context)) {
                    *output = Poll::Ready(self.refuse(error));
                    return Poll::Ready(BodyEnd::Refused);
                }
                self.phase = CallPhase::Running(LossWatch::Checked);
            }
        }
        self.poll_held(body, context, output)
    }

    /// Acquires the lock. Dropping this `Call` releases it.
    #[cfg(feature = "queue")]
    pub(crate) async fn acquire(&mut self, precondition: Option<Precondition>) -> Result<(), LockError> {
        match std::mem::replace(&mut self.phase, CallPhase::Done) {
            CallPhase::NotStarted { key, manager, rare } => self.start(key, manager, rare, precondition)?,
            other => return Err(other.into_error()),
        }
        poll_fn(|context| self.poll_acquire(context)).await
    }

    /// Returns the options of a call that has not started, including the values computed at run
    /// time.
    #[cfg(feature = "once")]
    pub(crate) fn options(&self) -> CallOptions {
        match &self.phase {
            CallPhase::NotStarted { rare: Some(rare), .. } => rare.options,
            _ => *self.options,
        }
    }

    /// Takes the key and the manager out of a call that has not started. The call cannot run
    /// afterwards.
    #[cfg(feature = "once")]
    pub(crate) fn take_key(&mut self) -> Result<(Key, LockManager), LockError> {
        match std::mem::replace(&mut self.phase, CallPhase::Done) {
            CallPhase::NotStarted { key, manager, .. } => find_manager(key, manager),
            other => Err(other.into_error()),
        }
    }

    /// Like [`take_key`](Self::take_key), for a call with `once` whose results `read` decodes.
    #[cfg(feature = "once")]
    pub(crate) fn start_once(&mut self, read: ReadResult<R>) -> Result<(Key, LockManager), LockError> {
        self.take_key().inspect(|_| self.phase = CallPhase::Once(read))
    }

    fn poll_acquire(&mut self, context: &mut Context<'_>) -> Poll<Result<(), LockError>> {
        if let CallPhase::Acquiring(acquiring) = &mut self.phase {
            let outcome = ready!(acquiring.as_mut().poll(context));
            return Poll::Ready(self.take_lease(outcome));
        }
        match std::mem::replace(&mut self.phase, CallPhase::Done) {
            CallPhase::NotStarted { key, manager, rare } => {
                self.start(key, manager, rare, None)?;
                self.poll_acquire(context)
            }
            other => Poll::Ready(Err(other.into_error())),
        }
    }

    /// Continues the call with the outcome of its acquire.
    pub(crate) fn take_lease(&mut self, outcome: Result<LeaseHandle, LockError>) -> Result<(), LockError> {
        self.phase = CallPhase::Running(LossWatch::New);
        let handle = self.handle.insert(outcome?);
        if self.options.compensates {
            handle.delay_shutdown();
        }
        // The lease may have expired between the grant and this poll.
        let lost = handle.inner().loss();
        lost.and_then(|reason| self.lost(reason)).map_or(Ok(()), Err)
    }

    fn start(
        &mut self,
        key: Template,
        manager: Option<Arc<dyn AnyManager>>,
        rare: Option<Box<RareParts>>,
        precondition: Option<Precondition>,
    ) -> Result<(), LockError> {
        let (key, manager) = find_manager(key, manager)?;
        self.phase = CallPhase::Acquiring(match rare {
            None => manager.acquire_if(key.into(), self.options, precondition),
            Some(rare) if rare.keys.is_empty() => manager.acquire_if(key.into(), &rare.options, precondition),
            Some(mut rare) => {
                rare.keys.push(key);
                manager.acquire_if(std::mem::take(&mut rare.keys).into(), &rare.options, precondition)
            }
        });
        Ok(())
    }

    fn lost(&self, reason: LostReason) -> Option<LockError> {
        let key = self.handle.as_ref()?.inner().key().clone();
        Some(LockError::Lost { key, reason })
    }

    /// Returns the key, or `None` if it was rejected or the call has started.
    #[cfg(feature = "queue")]
    pub(crate) fn requested_key(&self) -> Option<&Key> {
        match &self.phase {
            CallPhase::NotStarted { key, .. } => Some(&key.0),
            _ => None,
        }
    }

    /// Ends a call that has no [`requested_key`](Self::requested_key), and returns the reason.
    #[cfg(feature = "queue")]
    pub(crate) fn take_error(&mut self) -> LockError {
        std::mem::replace(&mut self.phase, CallPhase::Done).into_error()
    }

    fn poll_held(
        &mut self,
        body: Pin<&mut dyn Future<Output = R>>,
        context: &mut Context<'_>,
        output: &mut Poll<R>,
    ) -> Poll<BodyEnd> {
        let (Some(_), CallPhase::Running(watch)) = (&self.handle, &mut self.phase) else {
            *output = Poll::Ready(self.refuse(no_key()));
            return Poll::Ready(BodyEnd::Refused);
        };
        let on_lost = self.options.on_lost;
        let lost = ready!(run::poll(&mut self.handle, on_lost, watch, body, context, output));
        Poll::Ready(lost.map_or(BodyEnd::Finished, BodyEnd::Lost))
    }

    fn body_outcome(&self, end: BodyEnd, output: Poll<R>) -> Poll<BodyOutcome<R>> {
        match end {
            BodyEnd::Finished => output.map(BodyOutcome::Finished),
            BodyEnd::Refused => output.map(BodyOutcome::Refused),
            BodyEnd::Lost(reason) => Poll::Ready(match &self.handle {
                Some(handle) => BodyOutcome::Lost {
                    key: handle.inner().key().clone(),
                    reason,
                },
                // Unreachable: the handle is always set while a body is polled.
                None => BodyOutcome::Refused(self.refuse(no_key())),
            }),
        }
    }

    /// Releases the lock. Returns the function's output, or an error if the lease was lost.
    pub fn end(&mut self, outcome: BodyOutcome<R>) -> impl Future<Output = R> {
        let refused = self.returns.refused;
        self.release(outcome, move |outcome| match outcome {
            BodyOutcome::Finished(output) | BodyOutcome::Refused(output) => output,
            BodyOutcome::Lost { key, reason } => refused(LockError::Lost { key, reason }),
        })
    }

    /// Releases the lock, and returns the function's output. If the lease was lost, returns `Err`
    /// with the reason, so that the generated code can run the user's `compensate = …` call.
    pub fn end_or_lost(&mut self, outcome: BodyOutcome<R>) -> impl Future<Output = Result<R, LostReason>> {
        self.release(outcome, |outcome| match outcome {
            BodyOutcome::Finished(output) | BodyOutcome::Refused(output) => Ok(output),
            BodyOutcome::Lost { reason, .. } => Err(reason),
        })
    }

    /// Releases the lock, then returns `output(outcome)`. This is not an `async fn`, because its
    /// future would then store `outcome` twice.
    fn release<T>(
        &mut self,
        outcome: BodyOutcome<R>,
        output: impl FnOnce(BodyOutcome<R>) -> T,
    ) -> impl Future<Output = T> {
        let mut ending = run::end_call(&mut self.handle, outcome.without_output());
        let mut rest = Some((outcome, output));
        poll_fn(move |context| {
            if let Some(ending) = &mut ending {
                ready!(ending.as_mut().poll(context));
            }
            match rest.take() {
                Some((outcome, output)) => Poll::Ready(output(self.committed_or(outcome))),
                // Reached only if the future is polled after completion.
                None => Poll::Pending,
            }
        })
    }

    /// If the lease was lost but the body had committed a result, returns that result instead.
    fn committed_or(&self, outcome: BodyOutcome<R>) -> BodyOutcome<R> {
        match (&outcome, &self.phase, &self.handle) {
            #[cfg(feature = "once")]
            (BodyOutcome::Lost { .. }, CallPhase::Once(read), Some(handle)) => {
                let result = handle.lease().inner().result.get();
                let committed = result.and_then(|result| result.read_committed(*read));
                committed.map_or(outcome, BodyOutcome::Finished)
            }
            _ => outcome,
        }
    }

    pub(crate) fn refuse(&self, error: LockError) -> R {
        match self.returns.skipped {
            Some(skipped) if self.options.on_conflict == OnConflict::Skip && error.is_conflict() => skipped(),
            _ => (self.returns.refused)(error),
        }
    }
}

#[cfg(feature = "queue")]
tokio::task_local! {
    /// Set while `enqueue` polls a future. If that is by mistake the future of a function without
    /// `on_conflict = "queue"`, its body must not run.
    pub(crate) static CAPTURING: ();
}

fn find_manager(key: Template, manager: Option<Arc<dyn AnyManager>>) -> Result<(Key, LockManager), LockError> {
    let key = key.key();
    #[cfg(feature = "queue")]
    if CAPTURING.try_with(|()| ()).is_ok() {
        let reason = "only a function with `on_conflict = \"queue\"` can be enqueued";
        return Err(LockError::invalid_option(Some(&key), "enqueue", reason));
    }
    match manager.map(AnyManager::manager).or_else(LockManager::current) {
        Some(manager) => Ok((key, manager)),
        None => Err(key.check().err().unwrap_or(LockError::NoManager { key: Some(key) })),
    }
}

/// The error for a missing key. Unreachable: the generated code always sets the key first.
fn no_key() -> LockError {
    LockError::InvalidKey {
        key: Key::from(""),
        reason: "the call was given no key".to_owned(),
    }
}

/// A future that acquires the lock, runs the body, drops the body and its parameters, and releases
/// the lock. If the lease was lost, the output is an error.
///
/// The generated code builds this with a struct literal, because a generic constructor would be
/// compiled again for each annotated function.
pub struct Complete<'a, R, F> {
    /// A local variable of the generated code. It is declared before the body's variable, so that a
    /// cancelled body is dropped before the lock is released.
    pub call: &'a mut Call<R>,
    /// The function's body. It is set to `None` to drop it before the lock is released.
    pub body: Pin<&'a mut Option<F>>,
}

impl<R, F: Future<Output = R>> Future for Complete<'_, R, F> {
    type Output = R;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<R> {
        let Complete { call, body } = self.get_mut();
        call.poll_complete(body, context)
    }
}

/// A pinned `Option` that holds the function's body, so that the body can be dropped before the
/// release. It is used as a trait object, so the polling code is compiled once per return type
/// instead of once per function.
pub(crate) trait BodySlot<R> {
    fn running(&mut self) -> Option<Pin<&mut dyn Future<Output = R>>>;
    fn clear(&mut self);
}

impl<R, F: Future<Output = R>> BodySlot<R> for Pin<&mut Option<F>> {
    fn running(&mut self) -> Option<Pin<&mut dyn Future<Output = R>>> {
        Some(self.as_mut().as_pin_mut()?)
    }

    fn clear(&mut self) {
        self.set(None);
    }
}

/// How a body ended.
pub enum BodyOutcome<R> {
    /// The body returned its output.
    Finished(R),
    /// The body was dropped, because the lease was lost.
    Lost {
        /// The lock that was lost.
        key: Key,
        /// Why it was lost.
        reason: LostReason,
    },
    /// The body did not run. The function returns this value instead.
    Refused(R),
}

impl<R> BodyOutcome<R> {
    pub(crate) fn without_output(&self) -> BodyEnd {
        match self {
            Self::Finished(_) => BodyEnd::Finished,
            Self::Lost { reason, .. } => BodyEnd::Lost(*reason),
            Self::Refused(_) => BodyEnd::Refused,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;
    use crate::backend::Released;
    use crate::call::return_type::{returns, returns_or_skips};
    use crate::manager::mock_backend::{MockBackend, lease, ms};

    static FAIL: CallOptions = CallOptions::fail();
    static SKIP: CallOptions = CallOptions::skip();

    type Skippable = Result<Option<u8>, LockError>;

    async fn run_call<R>(
        options: &'static CallOptions,
        returns: Returns<R>,
        locks: &LockManager,
        key: &str,
        output: R,
    ) -> R {
        let mut call = Call::new(options, returns);
        call.key(Key::from(key));
        call.manager(locks);
        let outcome = {
            let body = pin!(async move { output });
            call.run(body).await
        };
        call.end(outcome).await
    }

    #[tokio::test]
    async fn conflict_is_skipped_only_under_skip_policy() {
        let locks = LockManager::in_memory();
        let guard = locks.lock("k").acquire().await.unwrap();
        let failed: Result<(), LockError> = run_call(&FAIL, returns(), &locks, "k", Ok(())).await;
        assert!(failed.unwrap_err().is_conflict());
        // The return type has a value for "skipped", but the policy is "fail".
        let failed: Skippable = run_call(&FAIL, returns_or_skips(), &locks, "k", Ok(Some(1))).await;
        assert!(failed.unwrap_err().is_conflict());
        let skipped: Skippable = run_call(&SKIP, returns_or_skips(), &locks, "k", Ok(Some(1))).await;
        assert_eq!(skipped.unwrap(), None);
        let invalid: Skippable = run_call(&SKIP, returns_or_skips(), &locks, "", Ok(Some(1))).await;
        assert!(matches!(invalid, Err(LockError::InvalidKey { .. })));
        guard.release().await.unwrap();
        let ran: Skippable = run_call(&SKIP, returns_or_skips(), &locks, "k", Ok(Some(1))).await;
        assert_eq!(ran.unwrap(), Some(1));
    }

    #[tokio::test]
    async fn call_without_key_or_manager_is_rejected() {
        let mut call = Call::<Result<(), LockError>>::new(&FAIL, returns());
        let body = pin!(async { Ok(()) });
        let outcome = call.run(body).await;
        assert!(matches!(
            outcome,
            BodyOutcome::Refused(Err(LockError::InvalidKey { .. }))
        ));
        let mut call = Call::<Result<(), LockError>>::new(&FAIL, returns());
        call.key(Key::from("k"));
        let body = pin!(async { Ok(()) });
        let outcome = call.run(body).await;
        assert!(matches!(
            outcome,
            BodyOutcome::Refused(Err(LockError::NoManager { .. }))
        ));
    }

    #[tokio::test(start_paused = true)]
    async fn call_awaits_release_unless_lease_has_expired() {
        for (ttl, waited) in [(Duration::from_secs(60), 1_300), (ms(500), 493)] {
            let (_, manager) = MockBackend::default()
                .releases([(ms(300), Ok(Released::Done))])
                .manager();
            let handle = LeaseHandle::new(
                lease(&manager, &CallOptions::fail().ttl(ttl).never_renew()),
                crate::manager::mock_backend::active_leases(&manager),
            );
            let began = Instant::now();
            let body = tokio::time::sleep(ms(1_000));
            let ran = crate::lease::run::run(handle, crate::options::OnLost::Abort, body).await;
            assert_eq!(began.elapsed(), ms(waited));
            let lost = ran.err().and_then(|error| error.lost_reason());
            assert_eq!(lost.is_some(), waited == 493);
        }
    }
}
