//! Child processes that enqueue or run jobs, for tests to kill.

use lock_runtime::jobs::JobId;
use lock_tests::common::LONG;
use lock_tests::process::{self, Piped};
use lock_tests::{Backend, Proxy, RedisServer, Server};

/// The job ttl in milliseconds. It is short, so that a killed worker's jobs soon run again.
const LEASE: &str = "500";

/// A child process that runs `src/bin/test-child/queue.rs`.
pub(crate) struct Child(Piped);

impl Child {
    fn start(arguments: &[&str]) -> Child {
        let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
        command.arg("queue").args(arguments);
        Child(Piped::spawn(command))
    }

    /// Starts a process that enqueues jobs for `order`, whose lock must be held. The jobs log their
    /// start and end.
    pub(crate) fn enqueue(url: &str, servers: &Servers, namespace: &str, order: u64, names: &[&str]) -> Child {
        let (record, order) = (servers.record.url(), order.to_string());
        let mut arguments = vec!["store", url, &record, namespace, &order];
        arguments.extend(names);
        Child::start(&arguments)
    }

    /// Starts a process that receives webhooks for order 1. It acknowledges each with a line.
    pub(crate) fn receive(url: &str, servers: &Servers, namespace: &str, names: &[&str]) -> Child {
        Child::start(&[&["receive", url, &servers.record.url(), namespace, "1"], names].concat())
    }

    /// Starts a worker process.
    pub(crate) fn work(url: &str, servers: &Servers, namespace: &str) -> Child {
        Child::start(&["work", url, &servers.record.url(), namespace, LEASE, "passes"])
    }

    /// Like [`Child::work`], but each body waits for [`Child::open_gate`].
    pub(crate) fn work_gated(url: &str, servers: &Servers, namespace: &str) -> Child {
        Child::start(&["work", url, &servers.record.url(), namespace, LEASE, "waits"])
    }

    /// Lets one body continue.
    pub(crate) fn open_gate(&mut self) {
        self.0.write_line("go");
    }

    pub(crate) fn line(&mut self) -> String {
        self.0.line()
    }

    /// Sends SIGSTOP.
    pub(crate) fn pause(&self) {
        self.0.pause();
    }

    /// Sends SIGCONT.
    pub(crate) fn resume(&self) {
        self.0.resume();
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.0.kill();
    }

    /// Closes the child's standard input, and waits for a successful exit.
    pub(crate) fn finish(self) {
        let (status, _) = self.0.finish();
        assert!(status.success(), "{status}");
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.0.ended().is_some()
    }
}

/// A server for the jobs of child processes, and a Redis server on which their bodies log.
pub(crate) struct Servers {
    pub(crate) jobs: Box<dyn Server>,
    record: RedisServer,
}

impl Servers {
    pub(crate) fn start(backend: Backend) -> Servers {
        let servers = Servers {
            jobs: backend.start(),
            record: RedisServer::start(),
        };
        // A foreign holder needs the schema, which the first client installs.
        Child::enqueue(&servers.url(), &servers, "setup:", 0, &[]).finish();
        servers
    }

    pub(crate) fn url(&self) -> String {
        self.jobs.url()
    }

    pub(crate) fn proxy(&self) -> Proxy {
        Proxy::to(&*self.jobs)
    }

    /// Gives the lock of an order to a holder that no process renews or releases.
    pub(crate) fn foreign_acquire(&self, namespace: &str, order: u64) {
        self.jobs.add_foreign_holder(&format!("{namespace}order:{order}"), LONG);
    }

    /// Deletes the lock without notifying any worker.
    pub(crate) fn foreign_release(&self, namespace: &str, order: u64) {
        self.jobs.delete_lock(&format!("{namespace}order:{order}"));
    }

    /// Enqueues jobs from a child process, and leaves their lock free.
    pub(crate) fn enqueue_in_child(&self, namespace: &str, order: u64, names: &[&str]) -> Vec<JobId> {
        self.foreign_acquire(namespace, order);
        let mut child = Child::enqueue(&self.url(), self, namespace, order, names);
        let job_ids = names.iter().map(|_| {
            let line = child.line();
            let job_id = line.strip_prefix("stored ").unwrap_or_else(|| panic!("{line}"));
            job_id.parse().unwrap()
        });
        let job_ids = job_ids.collect();
        child.finish();
        self.foreign_release(namespace, order);
        job_ids
    }

    /// The lines that the bodies have logged.
    pub(crate) fn record(&self, namespace: &str) -> Vec<String> {
        let lines = self.record.cli(&["LRANGE", &format!("record:{namespace}"), "0", "-1"]);
        lines.lines().map(str::to_owned).collect()
    }

    /// How often the bodies have logged `line`.
    pub(crate) fn times_recorded(&self, namespace: &str, line: &str) -> usize {
        self.record(namespace).iter().filter(|written| *written == line).count()
    }
}
