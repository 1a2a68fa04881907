//! A runtime without locks, for `crate = crate::mock_runtime`. It records the expansion's calls and
//! when the lock would be released.

#![allow(unreachable_pub, missing_docs)] // it stands in for a public crate

use std::cell::RefCell;
use std::fmt;

thread_local! {
    static EVENTS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    static LOSE: RefCell<bool> = const { RefCell::new(false) };
    static HELD: RefCell<usize> = const { RefCell::new(0) };
}

/// Records an event for this thread.
pub fn note(event: impl Into<String>) {
    EVENTS.with_borrow_mut(|events| events.push(event.into()));
}

/// Takes this thread's events, joined by spaces.
pub fn events() -> String {
    EVENTS.take().join(" ")
}

/// Returns `Some` while a body is being polled.
pub fn current() -> Option<()> {
    HELD.with_borrow(|held| *held > 0).then_some(())
}

/// Aborts the next body that returns `Pending`, as if its lease were lost.
pub fn lose_next_lease() {
    LOSE.set(true);
}

/// Records its name as an event when it is dropped.
#[derive(Debug)]
pub struct Noted(pub &'static str);

impl Drop for Noted {
    fn drop(&mut self) {
        note(self.0);
    }
}

impl fmt::Display for Noted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Stands in for `LockError`.
#[derive(Debug, PartialEq, Eq)]
pub struct Refused;

/// Why a lease was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LostReason {
    /// Another holder has the lock.
    Taken,
}

/// The items that the generated code uses.
pub mod __private {
    pub use crate::mock_queue as queue;

    use super::{HELD, LOSE, LostReason, Refused, note};
    use std::fmt::Display;
    use std::future::{Future, poll_fn};
    use std::marker::PhantomData;
    use std::pin::Pin;
    use std::task::Poll;
    use std::time::Duration;

    #[derive(Debug)]
    #[allow(dead_code)] // read through Debug
    pub struct CallOptions {
        pub policy: &'static str,
        pub site: (&'static str, &'static str),
        pub ttl: Option<Duration>,
        pub wait: Option<Duration>,
        pub wait_forever: bool,
        pub backoff: Option<(Duration, Duration)>,
        pub renew_every: Option<Duration>,
        pub never_renew: bool,
        pub max_hold: Option<Duration>,
        pub hold_at_least: Option<Duration>,
        pub continue_when_lost: bool,
        pub compensate: bool,
        pub reentrant: bool,
        pub shared: bool,
        pub permits: Option<u32>,
    }

    macro_rules! setters {
        ($($name:ident ( $($arg:ident : $ty:ty),* ) = $value:expr;)*) => {
            $(pub const fn $name(mut self, $($arg: $ty),*) -> CallOptions { self.$name = $value; self })*
        };
    }

    impl CallOptions {
        const fn new(policy: &'static str) -> CallOptions {
            CallOptions {
                policy,
                site: ("", ""),
                ttl: None,
                wait: None,
                wait_forever: false,
                backoff: None,
                renew_every: None,
                never_renew: false,
                max_hold: None,
                hold_at_least: None,
                continue_when_lost: false,
                compensate: false,
                reentrant: false,
                shared: false,
                permits: None,
            }
        }
        pub const fn site(mut self, name: &'static str, function: &'static str) -> CallOptions {
            self.site = (name, function);
            self
        }
        pub const fn queue() -> CallOptions {
            CallOptions::new("queue")
        }
        pub const fn fail() -> CallOptions {
            CallOptions::new("fail")
        }
        pub const fn retry() -> CallOptions {
            CallOptions::new("retry")
        }
        pub const fn skip() -> CallOptions {
            CallOptions::new("skip")
        }
        setters! {
            ttl(it: Duration) = Some(it);
            wait(it: Duration) = Some(it);
            wait_forever() = true;
            backoff(min: Duration, max: Duration) = Some((min, max));
            renew_every(it: Duration) = Some(it);
            never_renew() = true;
            max_hold(it: Duration) = Some(it);
            hold_at_least(it: Duration) = Some(it);
            continue_when_lost() = true;
            compensate() = true;
            reentrant() = true;
            shared() = true;
            permits(it: u32) = Some(it);
        }
    }

    pub struct Returns<R>(PhantomData<fn() -> R>);

    pub trait Lockable {}
    impl<T, E: From<Refused>> Lockable for Result<T, E> {}

    pub const fn returns<R: Lockable>() -> Returns<R> {
        Returns(PhantomData)
    }
    pub const fn returns_or_skips<R: Lockable>() -> Returns<R> {
        Returns(PhantomData)
    }

    #[allow(clippy::empty_loop)] // nothing calls it
    pub const fn never<R>() -> R {
        loop {}
    }

    pub fn key(key: impl Into<String>) -> String {
        key.into()
    }

    /// A mock call. It records `UNLOCK` when it ends or is dropped, whichever happens first.
    pub struct Call {
        locked: bool,
        is_lost: bool,
        /// The key under construction, until the lock is requested.
        key: Option<String>,
    }

    impl Drop for Call {
        fn drop(&mut self) {
            self.unlock();
        }
    }

    pub type Attribute = Call;

    impl Call {
        pub fn attribute(&mut self, spec: &'static CallOptions) -> &mut Attribute {
            SPECS.with_borrow_mut(|specs| specs.push(format!("{spec:?}")));
            self
        }
        pub fn new() -> Call {
            Call {
                locked: false,
                is_lost: false,
                key: None,
            }
        }
        fn unlock(&mut self) {
            if std::mem::take(&mut self.locked) {
                note("UNLOCK");
            }
        }
        pub fn key(&mut self, key: String) {
            self.key = Some(key);
        }
        pub fn reject_template(&mut self, _: &[&str]) {}
        pub fn next_key(&mut self) {
            self.request();
        }
        pub fn request(&mut self) {
            KEYS.with_borrow_mut(|keys| keys.extend(self.key.take()));
        }
        pub fn text(&mut self, text: &str) {
            self.key.get_or_insert_default().push_str(text);
        }
        pub fn part<V: Display + ?Sized>(&mut self, text: &str, value: &V) {
            *self.key.get_or_insert_default() += &format!("{text}{value}");
        }
        pub fn manager<M: ?Sized>(&mut self, _: &M) {
            note("manager");
        }
        pub async fn run<F: Future>(&mut self, mut body: Pin<&mut F>) -> Option<F::Output> {
            self.request();
            self.locked = true;
            let output = poll_fn(|cx| {
                let _inside = Inside::enter();
                match body.as_mut().poll(cx) {
                    Poll::Pending if LOSE.take() => Poll::Ready(None),
                    polled => polled.map(Some),
                }
            });
            let output = output.await;
            self.is_lost = output.is_none();
            output
        }
        pub async fn end(&mut self) {
            self.unlock();
        }
        pub async fn compensate<F: Future>(&mut self, compensation: F) -> F::Output {
            compensation.await
        }
        pub fn lost_reason(&self) -> Option<LostReason> {
            self.is_lost.then_some(LostReason::Taken)
        }
        pub fn output<R>(&mut self, output: Option<R>, _: Returns<R>) -> R {
            output.expect("only a function with `compensate` loses its lease here")
        }
    }

    struct Inside;

    impl Inside {
        fn enter() -> Inside {
            HELD.with_borrow_mut(|held| *held += 1);
            Inside
        }
    }

    impl Drop for Inside {
        fn drop(&mut self) {
            HELD.with_borrow_mut(|held| *held -= 1);
        }
    }

    thread_local! {
        static KEYS: std::cell::RefCell<Vec<String>> = const { std::cell::RefCell::new(Vec::new()) };
        static SPECS: std::cell::RefCell<Vec<String>> = const { std::cell::RefCell::new(Vec::new()) };
    }

    /// Takes the keys that were requested on this thread.
    pub fn keys() -> Vec<String> {
        KEYS.take()
    }

    /// Takes the options of the calls on this thread.
    pub fn specs() -> Vec<String> {
        SPECS.take()
    }
}
