//! [`Call`]: one call of an annotated function.
//!
//! Generic code and `async fn`s are compiled again in the user's crate. So the generic methods here
//! only move values, and the others return futures that are boxed or polled by hand.

use std::future::{Future, poll_fn};
#[cfg(feature = "once")]
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::backend::BoxFuture;
use crate::call::compensation::NestedCompensation;
use crate::call::key_template::{AnyManager, KeyValue, ManagerRef, Template, template_error};
use crate::call::return_type::Returns;
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::lease::Lease;
use crate::lease::handle::LeaseHandle;
use crate::lease::reentrancy::COMPENSATING;
use crate::lease::run::{self, AnyBody, BodyEnd, LossWatch};
use crate::manager::{LockManager, PendingAcquire, Precondition};
#[cfg(feature = "once")]
use crate::once::record::CachedValue;
use crate::options::{CallOptions, OnConflict, OnLost};

/// One call of an annotated function.
///
/// The generated code declares the `Call` before the body, so the body and the parameters are
/// dropped before the lock is released, even if the caller drops the future.
pub struct Call {
    options: &'static CallOptions,
    /// The call for the function's next attribute. It is declared before `handle`, so that its lock
    /// is released first.
    lower: Option<Box<Call>>,
    /// Set once the lock is granted. Dropping it releases the lock.
    handle: Option<LeaseHandle>,
    phase: CallPhase,
}

/// The output of a body, or `None` if the body did not run or has lost its lease. It is boxed to
/// keep the function's future small during the release.
pub(crate) type BodyOutput<R> = Option<Box<R>>;

/// Yields the cached result, or the lease for a body whose result is to be cached.
#[cfg(feature = "once")]
pub(crate) type PendingOnce<'a> = BoxFuture<'a, Result<ControlFlow<CachedValue, LeaseHandle>, LockError>>;

/// The progress of a call.
///
/// Large variants are boxed to keep this type small, because it is part of the future of every
/// annotated function.
enum CallPhase {
    /// The generated code is still setting the key, the manager and the options.
    NotStarted {
        key: Template,
        /// `None` means [`LockManager::current`]. The type is erased to save compile time.
        manager: Option<Arc<dyn AnyManager>>,
        rare: Option<Box<RareParts>>,
    },
    /// The option `keys` gave an empty list, so the body runs without a lock.
    NothingToLock,
    Acquiring(PendingAcquire),
    #[cfg(feature = "once")]
    AcquiringOnce(PendingOnce<'static>),
    /// The body is running, and the call watches for a loss of the lease.
    Running(LossWatch, Option<Box<NestedCompensation>>),
    /// The call returns this error instead of running its body.
    Rejected(Box<LockError>),
    /// The call returns this value instead of running its body.
    #[cfg(feature = "once")]
    Cached(Box<CachedValue>),
    Ended(BodyEnd, Option<Box<NestedCompensation>>),
}

struct RareParts {
    /// The options, including the values computed at run time.
    options: CallOptions,
    /// All keys of a multi-key call except the last, which is in `CallPhase::NotStarted`.
    keys: Vec<Key>,
}

impl Call {
    /// Creates a call whose key is not set yet.
    #[must_use]
    pub fn new(options: &'static CallOptions) -> Self {
        Self {
            options,
            lower: None,
            handle: None,
            phase: CallPhase::NotStarted {
                key: Template::new(),
                manager: None,
                rare: None,
            },
        }
    }

    /// Adds the function's next attribute, and returns its call.
    pub fn below(&mut self, options: &'static CallOptions) -> &mut Self {
        match &mut self.lower {
            Some(lower) => lower.below(options),
            none => none.insert(Box::new(Self::new(options))),
        }
    }

    /// Returns this call and those below it.
    fn stack(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |call| call.lower.as_deref())
    }

    /// Returns the call that decides the outcome: the first that has not seen its part finish.
    fn deciding(&mut self) -> &mut Self {
        match self {
            Self {
                lower: Some(lower),
                phase: CallPhase::Ended(BodyEnd::Finished, _),
                ..
            } => lower.deciding(),
            _ => self,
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
        self.set_manager(manager.manager());
    }

    fn set_manager(&mut self, LockManager(inner): &LockManager) {
        if let CallPhase::NotStarted { manager, .. } = &mut self.phase {
            *manager = Some(Arc::clone(inner) as _);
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

    /// Acquires the lock, unless the call holds it already, and polls `body` while it is held. A
    /// call that has been rejected does not poll it.
    pub fn run<F: Future>(&mut self, mut body: Pin<&mut F>) -> impl Future<Output = BodyOutput<F::Output>> {
        poll_fn(move |context| {
            let mut output = None;
            let body = poll_fn(|context| body.as_mut().poll(context).map(|it| output = Some(Box::new(it))));
            let has_finished = ready!(self.poll_body(None, pin!(body), context));
            Poll::Ready(output.filter(|_| has_finished))
        })
    }

    /// Returns true if the body has finished, and its output stands. `upper` is the lease of the
    /// attribute above.
    fn poll_body(&mut self, upper: Option<&Lease>, mut body: AnyBody<'_>, context: &mut Context<'_>) -> Poll<bool> {
        if let Err(error) = ready!(self.poll_start(upper, context)) {
            self.reject(error);
        }
        let (handle, on_lost) = (&mut self.handle, self.options.on_lost);
        let Some(lower) = &mut self.lower else {
            if let Some(upper) = upper.filter(|_| self.phase.has_started()) {
                upper.stack().for_each(|lease| lease.inner().set_used(true));
            }
            let has_finished = ready!(self.phase.poll(handle, on_lost, body, context));
            if has_finished {
                self.dismiss_compensation();
            }
            return Poll::Ready(has_finished);
        };
        let (lease, mut has_output) = (handle.as_ref().map(LeaseHandle::lease).or(upper).cloned(), false);
        let below = poll_fn(|context| {
            lower
                .poll_body(lease.as_ref(), body.as_mut(), context)
                .map(|it| has_output = it)
        });
        let has_finished = self.phase.poll(handle, on_lost, pin!(below), context);
        if let Some(handle) = handle {
            handle.awaits_lower = !lower.stack().all(|call| call.phase.has_started());
            handle.begin_body();
        }
        has_finished.map(|has_finished| has_finished && has_output)
    }

    /// Acquires the lock, unless the call is past that.
    fn poll_start(&mut self, upper: Option<&Lease>, context: &mut Context<'_>) -> Poll<Result<(), LockError>> {
        match &mut self.phase {
            CallPhase::NotStarted { .. } | CallPhase::Acquiring(_) => ready!(self.poll_acquire(None, context))?,
            #[cfg(feature = "once")]
            CallPhase::AcquiringOnce(acquiring) => match ready!(acquiring.as_mut().poll(context))? {
                ControlFlow::Continue(handle) => self.take_lease(handle)?,
                ControlFlow::Break(cached) => {
                    self.phase = CallPhase::Cached(Box::new(cached));
                    return Poll::Ready(Ok(()));
                }
            },
            _ => return Poll::Ready(Ok(())),
        }
        if let Some((handle, upper)) = self.handle.as_mut().zip(upper) {
            // Even with `on_lost = "continue"`, a body starts only with all of its locks.
            upper.ensure_held()?;
            handle.stack_below(upper);
        }
        if let CallPhase::Running(watch, _) = &mut self.phase {
            *watch = LossWatch::Checked;
        }
        Poll::Ready(Ok(()))
    }

    /// Acquires the lock. Only the first poll uses its `precondition`.
    pub(crate) fn poll_acquire(
        &mut self,
        precondition: Option<Precondition>,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), LockError>> {
        if let CallPhase::Acquiring(acquiring) = &mut self.phase {
            let outcome = ready!(acquiring.as_mut().poll(context));
            self.take_phase();
            return Poll::Ready(self.take_lease(outcome?));
        }
        let (key, manager, rare) = match self.take_phase() {
            CallPhase::NotStarted { key, manager, rare } => (key.key(), manager, rare),
            other => return Poll::Ready(Err(other.into_error())),
        };
        let manager = find_manager(&key, manager)?;
        self.phase = CallPhase::Acquiring(match rare {
            None => manager.acquire_if(key.into(), self.options, precondition),
            Some(rare) if rare.keys.is_empty() => manager.acquire_if(key.into(), &rare.options, precondition),
            Some(mut rare) => {
                rare.keys.push(key);
                manager.acquire_if(std::mem::take(&mut rare.keys).into(), &rare.options, precondition)
            }
        });
        self.poll_acquire(None, context)
    }

    /// Takes the key, the options and the manager, for a caller that acquires the lock itself. The
    /// body then runs only after [`take_lease`](Self::take_lease).
    #[cfg(feature = "once")]
    pub(crate) fn take_request(&mut self) -> Result<(Key, CallOptions, LockManager), LockError> {
        match self.take_phase() {
            CallPhase::NotStarted { key, manager, rare } => {
                let manager = find_manager(&key.0, manager)?;
                Ok((key.key(), rare.map_or(*self.options, |rare| rare.options), manager))
            }
            other => Err(other.into_error()),
        }
    }

    /// Lets the body run under this lease, unless it is lost already.
    pub(crate) fn take_lease(&mut self, handle: LeaseHandle) -> Result<(), LockError> {
        let handle = self.handle.insert(handle);
        handle.awaits_lower = self.lower.is_some();
        if self.options.compensates {
            handle.expect_compensation();
        }
        // The lease may have expired between the grant and this poll.
        if let Some(reason) = handle.inner().loss() {
            return Err(lost(handle, reason));
        }
        let nested = || NestedCompensation::new(handle.lease(), self.options.site.function);
        self.phase = CallPhase::Running(LossWatch::New, self.options.compensates.then(nested).flatten());
        Ok(())
    }

    /// Makes the call return `error` without running its body.
    pub(crate) fn reject(&mut self, error: LockError) {
        self.phase = CallPhase::Rejected(Box::new(error));
    }

    /// Returns the phase, and leaves one in which the body does not run.
    fn take_phase(&mut self) -> CallPhase {
        std::mem::replace(&mut self.phase, CallPhase::Ended(BodyEnd::Refused, None))
    }

    /// Returns the key, or `None` if it was rejected or the call has started.
    #[cfg(feature = "queue")]
    pub(crate) fn requested_key(&self) -> Option<&Key> {
        match &self.phase {
            CallPhase::NotStarted { key, .. } => Some(&key.0),
            _ => None,
        }
    }

    /// Tells the lower attributes that a worker makes this call.
    #[cfg(feature = "queue")]
    pub(crate) fn mark_as_job(&mut self) {
        if let Some(lower) = &mut self.lower {
            if let Some(rare) = lower.rare() {
                rare.options.stopped_by = crate::options::StoppedBy::Library;
            }
            lower.mark_as_job();
        }
    }

    #[cfg(feature = "queue")]
    pub(crate) fn lowest_lease(&self) -> Option<&Lease> {
        Some(self.stack().filter_map(|call| call.handle.as_ref()).last()?.lease())
    }

    /// Releases the locks, from the bottom up. Call this after the body has been dropped.
    pub fn end(&mut self) -> impl Future<Output = ()> {
        let mut ending = self.release_next(self.lost_reason());
        poll_fn(move |context| {
            while let Some(release) = &mut ending {
                ready!(release.as_mut().poll(context));
                ending = self.release_next(self.lost_reason());
            }
            Poll::Ready(())
        })
    }

    /// Starts the remaining releases, up to the first that the call must wait for.
    fn release_next(&mut self, lost: Option<LostReason>) -> Option<BoxFuture<'static, ()>> {
        if let Some(ending) = self.lower.as_mut().and_then(|lower| lower.release_next(lost)) {
            return Some(ending);
        }
        if lost.is_some() && !self.phase.has_started() {
            // Leave the wait queue now, because nothing polls this acquire any more.
            self.take_phase();
        }
        if self.handle.as_ref()?.is_released() {
            return None;
        }
        let end = match (lost, &self.phase) {
            (Some(reason), _) => BodyEnd::Lost(reason),
            (None, CallPhase::Ended(end, _)) => *end,
            (None, _) => BodyEnd::Refused,
        };
        run::end_call(&mut self.handle, end)
    }

    /// Returns the reason if the body was cancelled because a lease was lost.
    #[must_use]
    pub fn lost_reason(&self) -> Option<LostReason> {
        self.stack().find_map(|call| match call.phase {
            CallPhase::Ended(BodyEnd::Lost(reason), _) => Some(reason),
            _ => None,
        })
    }

    /// Polls the function's `compensate`, whose calls a shutdown still admits.
    pub fn compensate<F: Future>(&mut self, mut compensation: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |context| {
            let output = ready!(COMPENSATING.sync_scope((), || compensation.as_mut().poll(context)));
            self.dismiss_compensation();
            Poll::Ready(output)
        })
    }

    fn dismiss_compensation(&mut self) {
        if let CallPhase::Ended(_, Some(compensation)) = &mut self.phase {
            compensation.dismiss();
        }
    }

    /// Returns what the function returns, after [`end`](Self::end).
    pub fn output<R>(&mut self, output: BodyOutput<R>, returns: Returns<R>) -> R {
        match (output, returns.skipped) {
            (Some(output), _) => *output,
            (None, Some(skipped)) if self.deciding().is_skipped() => skipped(),
            (None, _) => (returns.refused)(self.take_error()),
        }
    }

    fn is_skipped(&self) -> bool {
        self.options.on_conflict == OnConflict::Skip
            && matches!(&self.phase, CallPhase::Rejected(error) if error.is_conflict())
    }

    /// Returns why the call has no output, or no [`requested_key`](Self::requested_key).
    pub(crate) fn take_error(&mut self) -> LockError {
        let call = self.deciding();
        match (call.take_phase(), &call.handle) {
            (CallPhase::Ended(BodyEnd::Lost(reason), _), Some(handle)) => lost(handle, reason),
            (other, _) => other.into_error(),
        }
    }
}

#[cfg(feature = "once")]
impl Call {
    pub(crate) fn acquire_with(&mut self, acquiring: PendingOnce<'static>) {
        self.phase = CallPhase::AcquiringOnce(acquiring);
    }

    /// Takes the cached value, or the one that the body had committed before it lost a lease.
    pub(crate) fn take_cached(&mut self) -> Option<CachedValue> {
        if self.lost_reason().is_some() {
            let committed = self.handle_with_once()?.inner().committed_result()?;
            self.dismiss_compensation();
            self.take_phase();
            return Some(committed);
        }
        let call = self.deciding();
        match call.take_phase() {
            CallPhase::Cached(value) => Some(*value),
            other => {
                call.phase = other;
                None
            }
        }
    }

    pub(crate) fn handle_with_once(&self) -> Option<&LeaseHandle> {
        // The `once` of a re-entered lease is the caller's.
        let own = self.stack().filter(|call| !call.options.reentrant);
        own.filter_map(|call| call.handle.as_ref())
            .find(|handle| handle.inner().result.get().is_some())
    }
}

impl CallPhase {
    /// Polls `body` if the call may run it. Returns true if it has finished, and its output stands.
    fn poll(
        &mut self,
        handle: &mut Option<LeaseHandle>,
        on_lost: OnLost,
        body: AnyBody<'_>,
        context: &mut Context<'_>,
    ) -> Poll<bool> {
        let (lost, compensation) = ready!(match self {
            Self::Running(watch, compensation) =>
                run::poll(handle, on_lost, watch, body, context).map(|lost| (lost, compensation.take())),
            Self::NothingToLock => body.poll(context).map(|()| (None, None)),
            _ => return Poll::Ready(false),
        });
        *self = Self::Ended(lost.map_or(BodyEnd::Finished, BodyEnd::Lost), compensation);
        Poll::Ready(lost.is_none())
    }

    fn has_started(&self) -> bool {
        matches!(self, Self::Running(..) | Self::NothingToLock | Self::Ended(..))
    }

    /// Returns the reason why a call in this phase cannot start.
    fn into_error(self) -> LockError {
        match self {
            Self::Rejected(error) => *error,
            // Unreachable: the generated code always sets the key first.
            _ => LockError::InvalidKey {
                key: Key::from(""),
                reason: "the call was given no key".to_owned(),
            },
        }
    }
}

#[cfg(feature = "queue")]
tokio::task_local! {
    /// Set while `enqueue` polls a future. If that is by mistake the future of a function without
    /// `on_conflict = "queue"`, its body must not run.
    pub(crate) static CAPTURING: ();
}

fn find_manager(key: &Key, manager: Option<Arc<dyn AnyManager>>) -> Result<LockManager, LockError> {
    #[cfg(feature = "queue")]
    if CAPTURING.try_with(|()| ()).is_ok() {
        let reason = "only a function with `on_conflict = \"queue\"` can be enqueued";
        return Err(LockError::invalid_option(Some(key), "enqueue", reason));
    }
    match manager.map(AnyManager::manager).or_else(LockManager::current) {
        Some(manager) => Ok(manager),
        None => {
            key.check()?;
            Err(LockError::NoManager { key: Some(key.clone()) })
        }
    }
}

fn lost(handle: &LeaseHandle, reason: LostReason) -> LockError {
    let key = handle.inner().lost_key().clone();
    LockError::Lost { key, reason }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;
    use crate::backend::Released;
    use crate::call::return_type::returns_or_skips;
    use crate::manager::mock_backend::{MockBackend, lease, ms};

    static SKIP: CallOptions = CallOptions::skip();

    async fn skippable_call(locks: Option<&LockManager>, key: &str) -> Result<Option<u8>, LockError> {
        let mut call = Call::new(&SKIP);
        call.key(Key::from(key));
        locks.inspect(|locks| call.manager(locks));
        let output = call.run(pin!(async { Ok(Some(1)) })).await;
        call.end().await;
        call.output(output, returns_or_skips())
    }

    #[tokio::test]
    async fn only_conflict_is_skipped() {
        let locks = LockManager::in_memory();
        assert_eq!(skippable_call(Some(&locks), "k").await.unwrap(), Some(1));
        let _guard = locks.lock("k").acquire().await.unwrap();
        assert_eq!(skippable_call(Some(&locks), "k").await.unwrap(), None);
        for locks in [Some(&locks), None] {
            let invalid = skippable_call(locks, "").await;
            assert!(matches!(invalid, Err(LockError::InvalidKey { .. })));
        }
        let without_manager = skippable_call(None, "k").await;
        assert!(matches!(without_manager, Err(LockError::NoManager { .. })));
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
