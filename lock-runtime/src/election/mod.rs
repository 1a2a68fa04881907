//! Leader election: `lead` and `campaign`.

pub(crate) mod campaign;
mod lead;
