//! The processes of a command: the command, its process group, and on Linux all its descendants.

use std::collections::HashMap;
use std::{fs, io, thread};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpgid, getpid, kill_process, kill_process_group, test_kill_process_group, wait,
};

use super::signals;
use super::timing::POLL_INTERVAL;

// Positions after the name in `/proc/PID/stat`, which reads `pid (name) state parent group …`.
const PARENT_FIELD: usize = 1;
const GROUP_FIELD: usize = 2;

#[derive(Default)]
pub(super) struct ProcessTree {
    /// The command, until it is reaped. After that, another process may get its id.
    command: Option<Pid>,
    /// The group that the command leads, until it is empty.
    group: Option<Pid>,
    /// Children that this process had from the start, such as the `tee` of `> >(tee log)`.
    unrelated: Vec<Pid>,
    exit_code: Option<u8>,
}

impl ProcessTree {
    /// On Linux, makes this process the parent of its orphaned descendants, so that no daemon
    /// escapes.
    pub(super) fn new() -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        {
            // The `/proc` of another pid namespace would name the wrong processes.
            let own_id = std::process::id().to_string();
            if !fs::read_link("/proc/self").is_ok_and(|id| id.as_os_str() == own_id.as_str()) {
                return Err(io::Error::other("/proc does not show this process; mount it"));
            }
            rustix::process::set_child_subreaper(Some(getpid()))?;
        }
        let mut tree = Self::default();
        if !tree.reap() {
            tree.unrelated = children_by_parent().remove(&getpid()).unwrap_or_default();
        }
        Ok(tree)
    }

    pub(super) fn set_command(&mut self, command: Pid) {
        (self.command, self.group) = (Some(command), Some(command));
    }

    /// Returns the command's exit code, if [`reap`](Self::reap) has seen it end.
    pub(super) fn exit_code(&self) -> Option<u8> {
        self.exit_code
    }

    /// Reaps the children that have ended. Returns true if no process is left.
    pub(super) fn reap(&mut self) -> bool {
        let is_childless = loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Some(pid) == self.command => {
                    let code = status.exit_status().and_then(|code| code.try_into().ok());
                    self.exit_code = code.or(status.terminating_signal().map(signals::exit_code));
                    self.command = None;
                }
                Ok(Some(_)) => {}
                Ok(None) => break false,
                Err(error) => break error == Errno::CHILD,
            }
        };
        self.group = self.group.filter(|group| test_kill_process_group(*group).is_ok());
        // Prefer the answer of `wait`, because a scan of `/proc` can miss a process that forks.
        self.group.is_none() && (is_childless || (!self.unrelated.is_empty() && self.descendants().is_empty()))
    }

    /// Signals each process once, because many programs take a second signal as "skip the cleanup".
    /// A process that may not be signalled stays in the tree, and so keeps the lock held.
    pub(super) fn signal(&self, signal: Signal) {
        // Scan first, so that the signal does not hit a process that a handler starts to clean up.
        let mut others = self.descendants();
        others.extend(self.command.filter(|command| !others.contains(command)));
        if let Some(group) = self.group {
            others.retain(|pid| getpgid(Some(*pid)) != Ok(group));
            let _ = kill_process_group(group, signal);
        }
        for pid in others {
            let _ = kill_process(pid, signal);
        }
    }

    pub(super) fn signal_command(&self, signal: Signal) {
        let _ = self.command.map(|command| kill_process(command, signal));
    }

    /// Blocks until no process is left.
    pub(super) fn kill(&mut self) {
        // These need no scan, which is slow on a machine with many processes.
        let _ = self.group.map(|group| kill_process_group(group, Signal::KILL));
        self.signal_command(Signal::KILL);
        while !self.reap() {
            self.signal(Signal::KILL);
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns parents before their children. A shell that saw its child die would run its next
    /// line.
    fn descendants(&self) -> Vec<Pid> {
        let mut children = children_by_parent();
        let (mut found, mut unvisited) = (Vec::new(), children.remove(&getpid()).unwrap_or_default());
        unvisited.retain(|pid| !self.unrelated.contains(pid));
        while let Some(pid) = unvisited.pop() {
            found.push(pid);
            unvisited.extend(children.remove(&pid).unwrap_or_default());
        }
        found
    }
}

/// The map is empty on systems without Linux's `/proc`.
fn children_by_parent() -> HashMap<Pid, Vec<Pid>> {
    let mut children: HashMap<_, Vec<_>> = HashMap::new();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    for (pid, parent) in entries.filter_map(|entry| pid_and_parent(&entry)) {
        children.entry(parent).or_default().push(pid);
    }
    children
}

fn pid_and_parent(entry: &fs::DirEntry) -> Option<(Pid, Pid)> {
    let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
    Some((pid, stat_field(pid, PARENT_FIELD)?))
}

/// Returns false in a sandbox whose process group began outside its pid namespace. That group
/// cannot be joined, and rustix's `getpgrp` must not be called.
pub(super) fn own_group_has_id() -> bool {
    !cfg!(target_os = "linux") || stat_field(getpid(), GROUP_FIELD).is_some()
}

fn stat_field(pid: Pid, index: usize) -> Option<Pid> {
    let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    // The name may contain any bytes.
    let stat = String::from_utf8_lossy(&stat);
    let field = stat.rsplit_once(')')?.1.split_whitespace().nth(index)?;
    Pid::from_raw(field.parse().ok()?)
}
