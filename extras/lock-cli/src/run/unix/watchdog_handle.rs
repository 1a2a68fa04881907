//! The wrapper's side of the watchdog: starts it, sends it deadlines, and takes over if it fails.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::Duration;
use std::{env, io};

use lock_runtime::Lease;
use rustix::process::{Pid, Signal, getpgrp};
use rustix::termios::tcgetpgrp;
use tokio::time::sleep;

use super::channel::{Channel, Message, Outcome};
use super::process_tree::{ProcessTree, own_group_has_id};
use super::signals::Signals;
use super::timing::{Margins, POLL_INTERVAL, now};
use super::watchdog::SUBCOMMAND;
use crate::run::RunArgs;

/// A drop ends the watchdog and the command, so that not even a panic frees the lock before them.
pub(super) struct WatchdogHandle {
    process: Child,
    channel: Channel,
    tree: ProcessTree,
    margins: Margins,
    max_hold: Duration,
    terminal: Option<File>,
    state: CommandState,
}

#[derive(PartialEq, Eq)]
enum CommandState {
    NotRunning,
    Starting,
    Running,
}

impl WatchdogHandle {
    pub(super) fn spawn(args: &RunArgs) -> io::Result<Self> {
        let tree = ProcessTree::new()?;
        let (channel, stdin) = Channel::to_watchdog()?;
        let terminal = File::open("/dev/tty").ok().filter(|_| own_group_has_id());
        // A terminal gives input, Ctrl-C and Ctrl-Z to one process group, so the command joins
        // ours.
        let group = Pid::as_raw(terminal.as_ref().map(|_| getpgrp()));
        // This link leads to our own version, even if a deploy has just replaced the file.
        let program = if cfg!(target_os = "linux") {
            "/proc/self/exe".into()
        } else {
            env::current_exe()?
        };
        let ttl = format!("{}ms", args.ttl.as_millis());
        let process = Command::new(program)
            // With another name and group, it escapes most signals that kill or stop the wrapper.
            .arg0("lock-watchdog")
            .process_group(0)
            .args([SUBCOMMAND, &ttl, &group.to_string(), "--"])
            .args(&args.command)
            .env("LOCK_KEY", &args.key)
            .stdin(stdin)
            .spawn()?;
        Ok(Self {
            process,
            channel,
            tree,
            margins: Margins::of(args.ttl),
            max_hold: args.max_hold.unwrap_or(Duration::MAX),
            terminal,
            state: CommandState::NotRunning,
        })
    }

    /// Fails if the watchdog has died, as it may during a long wait.
    pub(super) fn check(&mut self) -> io::Result<()> {
        let ended = self.process.try_wait()?;
        ended.map_or(Ok(()), |status| {
            Err(io::Error::other(format!("it has ended with {status}")))
        })
    }

    /// Runs the command until none of its processes is left. Returns `None` if the watchdog died.
    pub(super) async fn run(mut self, lease: &Lease, signals: &mut Signals) -> Option<Outcome> {
        self.state = CommandState::Starting;
        // With this deadline, the watchdog sends SIGTERM when `max_hold` is over.
        let latest = self.max_hold.saturating_add(now() + self.margins.terminate);
        self.send_deadline(lease, latest);
        self.channel.send(Message::Start {
            fence: lease.fence().into(),
        });
        loop {
            // Signals come first: a Ctrl-C from before `Started` may have missed the command.
            tokio::select! {
                biased;
                signal = signals.next() => self.forward(signal),
                message = self.channel.receive() => match message? {
                    Message::Started(command) => self.started(command),
                    Message::Ended(outcome) => {
                        self.state = CommandState::NotRunning;
                        return Some(outcome);
                    }
                    _ => return None,
                },
                () = sleep(POLL_INTERVAL) => {}
            }
            if self.send_deadline(lease, latest).saturating_sub(now()) <= self.margins.take_over {
                return Some(Outcome::Stopped);
            }
        }
    }

    fn started(&mut self, command: Pid) {
        self.state = CommandState::Running;
        // On Linux, the tree finds the command itself, and needs no id that may be reused by then.
        if !cfg!(target_os = "linux") {
            self.tree.set_command(command);
        }
    }

    fn send_deadline(&self, lease: &Lease, latest: Duration) -> Duration {
        // Read the clock first, so that a pause between the two readings makes the deadline
        // earlier.
        let now = now();
        let deadline = latest.min(now + lease.remaining());
        self.channel.send(Message::Deadline(deadline));
        deadline
    }

    fn forward(&self, signal: Signal) {
        let is_foreground = |terminal| tcgetpgrp(terminal) == Ok(getpgrp());
        let is_typed =
            [Signal::INT, Signal::QUIT].contains(&signal) && self.terminal.as_ref().is_some_and(is_foreground);
        // The terminal has sent Ctrl-C to a running command too.
        if !is_typed || self.state == CommandState::Starting {
            self.channel.send(Message::Forward(signal));
        }
    }
}

impl Drop for WatchdogHandle {
    fn drop(&mut self) {
        let _ = self.process.kill();
        if self.state == CommandState::NotRunning {
            let _ = self.process.wait();
        } else {
            self.tree.kill();
        }
    }
}
