//! `run` on Unix, as three processes: wrapper → watchdog → command.
//!
//! The [`wrapper`] holds the lease, and keeps sending its deadline. The [`watchdog`] kills the
//! command before the last deadline that it has received, so a wrapper that is killed, stopped or
//! cut off needs to do nothing. If the watchdog fails, the wrapper kills the command. The lock is
//! released only when no process of the command is left.

mod acquire;
mod channel;
mod failure;
mod process_tree;
mod signals;
mod timing;
pub(crate) mod watchdog;
mod watchdog_handle;
pub(crate) mod wrapper;
