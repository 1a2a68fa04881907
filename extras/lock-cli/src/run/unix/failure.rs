//! Why `run` does not exit with the command's code, and the code that it uses instead.

use std::ffi::OsString;
use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use lock_runtime::LockError;
use rustix::io::Errno;
use rustix::process::Signal;

use super::signals;
use crate::CliError;

const USAGE: u8 = 2;
// These three are `EX_UNAVAILABLE`, `EX_TEMPFAIL` and `EX_PROTOCOL` of sysexits.h.
const UNAVAILABLE: u8 = 69;
const CONFLICT: u8 = 75;
const LOST: u8 = 76;
// These two are a shell's.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{}", with_flag_names(.0))]
    Cli(#[from] CliError),
    #[error("cannot start the watchdog, so the command did not start: {0}")]
    Setup(#[from] io::Error),
    #[error("interrupted while waiting for the lock; the command did not start")]
    Interrupted(Signal),
    #[error("the lease ran out before the command could start; try again, or use a longer `--ttl`")]
    TooLate,
    #[error("cannot run {:?}: {}{}", .0, .1, remedy(*.1))]
    NotExecuted(OsString, Errno),
    #[error(
        "the lease on lock `{0}` was lost (not renewed in time), so the command was stopped; check for incomplete \
         work, and use a longer `--ttl` to outlast longer outages"
    )]
    NotRenewed(String),
    #[error("the command was stopped, because `--max-hold` was over; check for incomplete work")]
    MaxHold,
    #[error("the watchdog died, so the command was killed; check for incomplete work")]
    WatchdogDied,
}

impl From<LockError> for Failure {
    fn from(error: LockError) -> Self {
        Self::Cli(error.into())
    }
}

impl Failure {
    pub(super) fn report(&self) -> ExitCode {
        say(self);
        ExitCode::from(match self {
            Self::Cli(CliError::Lock(error)) if error.is_conflict() => CONFLICT,
            Self::Cli(CliError::Lock(error)) if error.is_lost() => LOST,
            Self::Cli(CliError::Lock(error)) if error.is_unavailable() => UNAVAILABLE,
            Self::Cli(_) => USAGE,
            Self::Setup(_) | Self::TooLate => UNAVAILABLE,
            Self::Interrupted(signal) => signals::exit_code(signal.as_raw()),
            Self::NotExecuted(_, Errno::NOENT) => NOT_FOUND,
            Self::NotExecuted(..) => NOT_EXECUTABLE,
            Self::NotRenewed(_) | Self::MaxHold | Self::WatchdogDied => LOST,
        })
    }
}

/// Unlike `eprintln!`, this does not panic if the terminal or the pipe is closed.
pub(super) fn say(text: impl Display) {
    let _ = io::stderr().write_all(format!("distributed-lock: {text}\n").as_bytes());
}

/// The library's advice after a conflict names the options of the attribute.
fn with_flag_names(error: &CliError) -> String {
    error
        .to_string()
        .replace("`on_conflict` and `wait`", "`--on-conflict retry` and `--wait`")
}

fn remedy(error: Errno) -> &'static str {
    match error {
        Errno::NOENT => "; write the program's full path, or `sh -c '…'` for a line of shell",
        Errno::ACCESS => "; make the file executable with `chmod +x`",
        Errno::NOEXEC => "; begin a script with a line such as `#!/bin/sh`",
        _ => "",
    }
}
