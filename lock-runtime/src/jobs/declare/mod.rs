//! What the attribute declares for a function: its entry in the registry, its arguments and its
//! result, and how a worker calls it.

pub(super) mod arguments;
pub(super) mod payload;
pub(super) mod registry;
pub(super) mod return_type;
pub(super) mod run;
pub(super) mod shown_result;
pub(super) mod state;
