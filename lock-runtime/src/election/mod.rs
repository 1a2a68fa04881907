//! Work that every replica starts and one replica does: leader election (`lead` and `campaign`) and
//! periodic jobs (`every`).

pub(crate) mod campaign;
mod candidate;
mod lead;
mod periodic;
