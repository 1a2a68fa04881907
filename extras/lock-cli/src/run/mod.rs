//! The `run` command: runs another program under a lock.
//!
//! This process holds the lease, and keeps sending its deadline to a watchdog. That kills the
//! command before then, so safety needs nothing from a process that is dead or stopped.

mod args;
#[cfg(unix)]
mod unix;

pub(crate) use args::{AFTER_HELP, RunArgs};
#[cfg(unix)]
pub(crate) use unix::{watchdog, wrapper::main};

#[cfg(not(unix))]
pub(crate) fn main(_: &crate::server::ServerArgs, _: &RunArgs) -> std::process::ExitCode {
    let unsupported = "`run` is not supported on this system; use Linux, WSL or macOS";
    crate::failed(&crate::CliError::Usage(unsupported.to_owned()))
}
