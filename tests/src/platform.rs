//! The code that differs between Linux and macOS.

use rustix::time::{ClockId, clock_gettime};

/// A monotonic clock that all processes share, and that keeps running during a suspend.
#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Nanoseconds since the machine was started, the same in every process.
pub fn now() -> u64 {
    let time = clock_gettime(CLOCK);
    u64::try_from(time.tv_sec * 1_000_000_000 + time.tv_nsec).expect("a machine boots at 0")
}

/// How many threads a process has.
pub fn threads(process: u32) -> usize {
    threads::count(process)
}

/// Whether all threads of a process have stopped after a SIGSTOP.
pub fn is_paused(process: u32) -> bool {
    threads::stopped(process)
}

#[cfg(target_os = "linux")]
mod threads {
    use std::fs::{DirEntry, read_dir, read_to_string};

    fn of(process: u32) -> impl Iterator<Item = DirEntry> {
        read_dir(format!("/proc/{process}/task")).unwrap().map(Result::unwrap)
    }

    pub(super) fn count(process: u32) -> usize {
        of(process).count()
    }

    pub(super) fn stopped(process: u32) -> bool {
        of(process).all(|thread| {
            // The format is "pid (name) state …". A thread that has exited counts as stopped.
            read_to_string(thread.path().join("stat")).map_or(true, |stat| {
                stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'))
            })
        })
    }
}

#[cfg(not(target_os = "linux"))]
mod threads {
    fn ps(arguments: &[&str], process: u32) -> String {
        let mut command = std::process::Command::new("ps");
        let output = command.args(arguments).args(["-p", &process.to_string()]).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    pub(super) fn count(process: u32) -> usize {
        // A heading, and a line for each thread.
        ps(&["-M"], process).lines().count() - 1
    }

    pub(super) fn stopped(process: u32) -> bool {
        ps(&["-o", "state="], process).trim().starts_with('T')
    }
}
