//! What a benchmark found, and how it is shown: rows of variants, medians over rounds, ratios
//! within a round.

mod check;
mod draw;
mod failures;
mod machine;
mod progress;
mod row;
pub(crate) mod statistics;
mod store;
mod summary;
mod table;

pub(crate) use check::{Check, Limit, Verdict};
pub(crate) use draw::distributions;
pub(crate) use failures::Failures;
pub(crate) use machine::machine;
pub(crate) use progress::Progress;
pub(crate) use row::{Row, Variant};
pub(crate) use store::{load, save};
pub(crate) use summary::summary;
pub(crate) use table::table;
