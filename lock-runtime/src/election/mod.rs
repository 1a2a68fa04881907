//! Work that every replica starts and one replica does: leader election (`lead` and `campaign`) and
//! periodic jobs (`every` and `cron`).

pub(crate) mod campaign;
mod candidate;
#[cfg(feature = "cron")]
mod cron;
mod lead;
pub(crate) mod periodic;
pub(crate) mod records;
