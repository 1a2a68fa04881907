//! The `distributed-lock` program and its web page, on real servers and in a real browser.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod browser;
mod certificates;
mod clock;
mod commands;
mod durability;
mod input;
mod namespaces;
mod page;
#[cfg(target_os = "linux")]
mod run;
mod schedules;
mod served;
mod shop;
mod show;
mod support;
