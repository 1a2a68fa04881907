//! Leader election: `lead` and `campaign`.

pub(crate) mod builder;
pub(crate) mod campaign;
mod lead;
