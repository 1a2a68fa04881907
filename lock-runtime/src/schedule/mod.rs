//! Periodic jobs (`every` and `cron`), which every replica starts and one replica runs at each
//! tick.

pub(crate) mod attempt;
#[cfg(feature = "cron")]
mod calendar;
#[cfg(feature = "cron")]
mod cron;
mod decision;
mod periodic;
pub(crate) mod records;
pub(crate) mod ticks;
