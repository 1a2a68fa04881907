//! Child processes that enqueue or run jobs, for tests to kill.

use lock_runtime::jobs::Ticket;
use lock_tests::RedisServer;
use lock_tests::process::{self, Piped};

/// How soon the calls of a killed child come back: the least that there is.
const LEASE: &str = "500";

/// The process of `src/bin/test-child/queue.rs`.
pub(crate) struct Child(Piped);

impl Child {
    fn start(arguments: &[&str]) -> Child {
        let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
        command.arg("queue").args(arguments);
        Child(Piped::spawn(command))
    }

    /// Stores calls for one order, whose lock must be taken, by that way; the bodies of calls that
    /// run write down what they do on `record`.
    pub(crate) fn enqueue(url: &str, record: &RedisServer, namespace: &str, order: u64, names: &[&str]) -> Child {
        let (record, order) = (record.url(), order.to_string());
        let mut arguments = vec!["store", url, &record, namespace, &order];
        arguments.extend(names);
        Child::start(&arguments)
    }

    /// Runs jobs.
    pub(crate) fn work(url: &str, record: &RedisServer, namespace: &str) -> Child {
        Child::start(&["work", url, &record.url(), namespace, LEASE, "passes"])
    }

    /// As [`Child::work`]; each body waits in its middle until [`Child::open_gate`].
    pub(crate) fn work_gated(url: &str, record: &RedisServer, namespace: &str) -> Child {
        Child::start(&["work", url, &record.url(), namespace, LEASE, "waits"])
    }

    /// Lets one body continue.
    pub(crate) fn open_gate(&mut self) {
        self.0.write_line("go");
    }

    pub(crate) fn line(&mut self) -> String {
        self.0.line()
    }

    /// SIGSTOP.
    pub(crate) fn pause(&self) {
        self.0.pause();
    }

    /// SIGCONT.
    pub(crate) fn resume(&self) {
        self.0.resume();
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.0.kill();
    }

    /// Ends its standard input, and waits until it is gone.
    pub(crate) fn finish(self) {
        let (status, _) = self.0.finish();
        assert!(status.success(), "{status}");
    }

    /// Whether it has ended.
    pub(crate) fn has_ended(&mut self) -> bool {
        self.0.ended().is_some()
    }
}

/// Takes the lock of an order as a client that knows nothing of us.
pub(crate) fn foreign_acquire(server: &RedisServer, namespace: &str, order: u64) {
    server.cli(&[
        "SET",
        &format!("{namespace}order:{order}"),
        "somebody-else",
        "PX",
        "60000",
    ]);
}

/// Gives it back, in silence.
pub(crate) fn foreign_release(server: &RedisServer, namespace: &str, order: u64) {
    server.cli(&["DEL", &format!("{namespace}order:{order}")]);
}

/// Stores calls whose lock is free then.
pub(crate) fn enqueue_in_child(server: &RedisServer, namespace: &str, order: u64, names: &[&str]) -> Vec<Ticket> {
    foreign_acquire(server, namespace, order);
    let mut child = Child::enqueue(&server.url(), server, namespace, order, names);
    let tickets = names.iter().map(|_| {
        let line = child.line();
        let ticket = line.strip_prefix("stored ").unwrap_or_else(|| panic!("{line}"));
        ticket.parse().unwrap()
    });
    let tickets = tickets.collect();
    child.finish();
    foreign_release(server, namespace, order);
    tickets
}

/// What the bodies wrote down.
pub(crate) fn record(server: &RedisServer, namespace: &str) -> Vec<String> {
    let lines = server.cli(&["LRANGE", &format!("record:{namespace}"), "0", "-1"]);
    lines.lines().map(str::to_owned).collect()
}

/// How often this line was written down.
pub(crate) fn times_recorded(server: &RedisServer, namespace: &str, line: &str) -> usize {
    record(server, namespace)
        .iter()
        .filter(|written| *written == line)
        .count()
}

/// How many calls are stored: waiting, running or dead.
pub(crate) fn job_count(server: &RedisServer, namespace: &str) -> usize {
    let payloads = format!("{namespace}distributed-lock:{{queue:{namespace}}}:payloads");
    server.cli(&["HLEN", &payloads]).parse().unwrap()
}
