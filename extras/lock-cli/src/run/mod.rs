//! The `run` command: runs another program under a lock.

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
