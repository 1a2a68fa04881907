//! The signals that are meant for the command, and must end neither the wrapper nor the watchdog.

use std::future::poll_fn;
use std::task::Poll;
use std::{fs, io};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Leaves out the signals that the caller ignores, as `nohup` does. With a handler here, the
    /// command would no longer ignore them.
    pub(super) fn catch() -> io::Result<Self> {
        let bit = |signal: Signal| 1 << (signal.as_raw() - 1);
        // Without `/proc`, assume `nohup`. If SIGHUP then ends the wrapper, the watchdog stops the
        // command.
        let ignored = ignored_mask().unwrap_or(bit(Signal::HUP));
        let mut caught = Vec::new();
        for signal in [
            Signal::TERM,
            Signal::INT,
            Signal::QUIT,
            Signal::HUP,
            Signal::USR1,
            Signal::USR2,
        ] {
            if ignored & bit(signal) == 0 {
                caught.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
            }
        }
        Ok(Self(caught))
    }

    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns the exit code that a shell reports for a process that `signal` has ended.
pub(super) fn exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

/// Reads `/proc`, because `sigaction` is unsafe.
fn ignored_mask() -> Option<u128> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u128::from_str_radix(mask.trim(), 16).ok()
}
