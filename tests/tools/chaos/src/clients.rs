//! Starts, kills, pauses and stops the client processes.

use std::io::{BufRead as _, BufReader};
use std::process::{ChildStdin, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use fastrand::Rng;
use lock_tests::platform;
use lock_tests::process::Owned;

use crate::flags::Plan;
use crate::record::Shared;
use crate::revisions::{Revision, Revisions};

/// The timeout for a client to exit. A call waits up to 2 s, an acquire may take 5 s to fail, and a
/// body and a shutdown take 4 s each.
const FINISH: Duration = Duration::from_secs(40);

/// All clients of a run.
pub(crate) struct Clients {
    revisions: Revisions,
    /// The arguments of every client, except the seed.
    arguments: Vec<String>,
    record: Arc<Shared>,
    seeds: Rng,
    /// The number of the next client process.
    next: u32,
    running: Vec<Client>,
}

struct Client {
    number: u32,
    revision: Revision,
    process: Owned,
    /// Closing it tells the client to finish.
    input: Option<ChildStdin>,
}

impl Clients {
    pub(crate) fn new(plan: &Plan, url: &str, resource: &str, seeds: Rng, record: Arc<Shared>) -> Clients {
        let tasks = plan.tasks.to_string();
        let mut arguments = vec!["client", "--url", url, "--resource", resource, "--tasks", &tasks];
        if plan.without_fences {
            arguments.push("--without-fences");
        }
        Clients {
            revisions: plan.revisions.clone(),
            arguments: arguments.into_iter().map(str::to_owned).collect(),
            record,
            seeds,
            next: 0,
            running: Vec::new(),
        }
    }

    /// Starts another client.
    pub(crate) fn start(&mut self, revision: Revision) -> Result<()> {
        let mut command = self.revisions.command(revision)?;
        command
            .args(&self.arguments)
            .args(["--seed", &self.seeds.u64(..).to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = Owned::spawn(command);
        let input = process.child().stdin.take();
        let output = process.child().stdout.take().context("a client has an output")?;
        let number = self.next;
        self.next += 1;
        self.record.lock().started(number);
        let record = Arc::clone(&self.record);
        thread::spawn(move || {
            for line in BufReader::new(output).lines() {
                let Ok(line) = line else { break };
                let parsed = serde_json::from_str(&line).ok();
                record.lock().record_line(number, revision, parsed, &line);
            }
            record.lock().gone(number, platform::now());
        });
        self.running.push(Client {
            number,
            revision,
            process,
            input,
        });
        Ok(())
    }

    /// Kills a random client, and starts another one.
    pub(crate) fn kill_one(&mut self, random: &mut Rng) -> Result<()> {
        let Some(victim) = random.choice(0..self.running.len()) else {
            return Ok(());
        };
        let mut victim = self.running.swap_remove(victim);
        // Record the kill first, or the end of the output would count as a crash.
        self.record.lock().killed(victim.number);
        victim.process.kill();
        self.start(victim.revision)
    }

    /// Pauses a random client for `length`.
    pub(crate) fn pause_one(&self, length: Duration, random: &mut Rng) {
        if let Some(sleeper) = random.choice(&self.running) {
            let from = platform::now();
            sleeper.process.pause();
            thread::sleep(length);
            sleeper.process.resume();
            self.record.lock().paused(sleeper.number, from, platform::now());
        }
    }

    /// Tells all clients to finish, and waits for them to exit.
    pub(crate) fn finish(&mut self) -> Result<()> {
        for client in &mut self.running {
            client.input = None;
        }
        let start = Instant::now();
        for mut client in self.running.drain(..) {
            while client.process.ended().is_none() {
                if start.elapsed() > FINISH {
                    bail!("client {} does not end", client.number);
                }
                thread::sleep(Duration::from_millis(10));
            }
        }
        // Wait for the reader threads to drain the clients' output.
        while self.record.lock().has_open_output() {
            if start.elapsed() > FINISH {
                bail!("a client's output does not end");
            }
            thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }
}
