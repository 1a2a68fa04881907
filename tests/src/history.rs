//! Records the operations of clients on a lock, and checks that they are linearizable.
//!
//! Each client writes its requests and their outcomes to a [`Recorder`]. A [`History`] has all
//! operations on one lock. It is valid if they can be ordered, each between its start and its end,
//! so that a [`Model`] allows every step.
//!
//! As in Jepsen, an operation succeeds, fails, or has an unknown outcome. Failed operations are
//! left out. An unknown one may take effect at any time after its start, or never.
//!
//! Unlike Jepsen's locks, a lease can end without a release ([`Action::Lose`]). So these rules apply:
//!
//! - A loss or a release starts when the holder last saw its lease valid.
//! - A loss ends when it is recorded.
//! - A killed holder may lose its lease at any time after its last record.
//! - A hold that an unknown operation left behind ends before the same client gets the lock again.

mod events;
mod fast;
mod model;
mod operations;
mod record;
mod search;
#[cfg(test)]
mod tests;

pub use events::{Event, What};
pub use fast::{cores_do_not_overlap, in_the_order_of_fences};
pub use model::Model;
pub use operations::{Action, History, Operation};
pub use record::Recorder;
pub use search::{Judgement, search};

pub use crate::platform::now;
