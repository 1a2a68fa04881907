//! Periodic jobs (`every` and `cron`), which every replica starts and one replica runs at each
//! tick.

#[cfg(feature = "cron")]
mod calendar;
#[cfg(feature = "cron")]
mod cron;
pub(crate) mod periodic;
pub(crate) mod records;
pub(crate) mod ticks;
