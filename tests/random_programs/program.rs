//! A program, and how a seed builds one.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use lock_tests::common::ms;

use crate::functions::{FUNCTIONS, Function};

pub(crate) struct Program {
    pub(crate) seed: u64,
    /// Each replica has a manager, and a worker with this many slots.
    pub(crate) replicas: Vec<usize>,
    pub(crate) steps: Vec<Step>,
}

/// What one replica does at a given time, in a task of its own.
#[derive(Clone)]
pub(crate) struct Step {
    pub(crate) at: Duration,
    pub(crate) replica: usize,
    pub(crate) action: Action,
}

#[derive(Clone)]
pub(crate) enum Action {
    Call(Arc<Node>),
    /// `enqueue_all` with this many jobs.
    List(usize),
    ForceRelease(char),
    RestartWorker,
    Shutdown {
        grace: Duration,
    },
    Network(NetworkFault),
    Strain(Strain),
}

/// What the first replica suffers for a few seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Strain {
    /// It enqueues several lists at once, over a link of 4 Mbit/s.
    SlowLink,
    /// Its manager runs for less than half of the time.
    Starved,
    StarvedWithFrozenServer,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum NetworkFault {
    /// The first replica cannot reach the server for this long, or nobody can reach one node.
    Outage(Duration),
    /// The first replica's open connections carry nothing any more, but new ones work.
    DeadConnections,
    /// The first replica's manager stops twice.
    Pauses,
}

/// Whether a program has a [`NetworkFault`], or a [`Strain`] in its place.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Network {
    Reliable,
    FailsOnce,
    LosesNode,
}

/// A call, and what its body does: it works, makes the nested calls, and returns.
pub(crate) struct Node {
    pub(crate) function: &'static Function,
    pub(crate) keys: [char; 2],
    /// Whether a `"queue"` function is enqueued instead of called.
    pub(crate) is_enqueued: bool,
    /// The limit of a shield around the call.
    pub(crate) shield: Option<Duration>,
    /// When the caller gives up, and drops the call.
    pub(crate) timeout: Option<Duration>,
    pub(crate) work: Duration,
    pub(crate) place: Place,
    /// Only a run on PostgreSQL heeds this.
    pub(crate) tie: Option<Tie>,
    pub(crate) revocation: Option<Revocation>,
    pub(crate) nested: Vec<Arc<Node>>,
    pub(crate) order: Order,
    pub(crate) fails: bool,
}

/// Where a body does its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Body,
    /// In `spawn_blocking`.
    AwaitedClosure,
    /// In `spawn_blocking`, while the body goes on.
    DetachedClosure,
}

/// A tied transaction. None is open during a nested call, which could wait for its connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tie {
    pub(crate) span: TieSpan,
    pub(crate) commit_time: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TieSpan {
    BeforeWork,
    AroundWork,
    AtEnd,
}

/// A forced release while a body runs, which its lease notices at once. Most bodies have ended
/// before a renewal would notice an [`Action::ForceRelease`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Revocation {
    pub(crate) key: char,
    /// From the start of the body.
    pub(crate) after: Duration,
}

/// How a body awaits its nested calls.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Order {
    Sequential,
    /// Side by side. Whatever wakes one call polls all.
    Joined,
    /// Side by side. A call is polled only if it was woken.
    Unordered,
}

/// Each program draws from a few functions and keys only, and leaves some features out. Its calls
/// then meet far more often (Groce et al., "Swarm Testing", 2012).
struct Generator {
    rng: Rng,
    functions: Vec<&'static Function>,
    keys: Vec<char>,
    depth: usize,
    /// Whether a nested call may ask first for its caller's key.
    repeats_keys: bool,
    /// Whether the nested calls of a body differ only in their second key, as in a loop over items.
    fans_out: bool,
    timeout_chance: f64,
    shield_chance: f64,
    closure_chance: f64,
    tie_chance: f64,
    revocation_chance: f64,
}

impl Program {
    pub(crate) fn generate(seed: u64, network: Network) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut functions: Vec<_> = (0..rng.usize(1..=4)).map(|_| rng.choice(FUNCTIONS).unwrap()).collect();
        // As in a service, the plain lock is the most common one.
        functions.extend(std::iter::repeat_n(&FUNCTIONS[0], rng.choice([0, 0, 1, 4]).unwrap()));
        let repeats_keys = rng.u8(..3) == 0;
        if repeats_keys {
            // Any other function refuses a repeated key.
            let reentrant: Vec<_> = FUNCTIONS.iter().filter(|function| function.has("reentrant")).collect();
            functions.extend(std::iter::repeat_n(rng.choice(reentrant).unwrap(), rng.usize(0..=3)));
        }
        if network != Network::Reliable {
            functions.extend(std::iter::repeat_n(optional_function(&mut rng), rng.usize(1..=3)));
        }
        let mut generator = Generator {
            functions,
            keys: ('a'..).take(rng.choice([2, 2, 3, 4]).unwrap()).collect(),
            depth: rng.choice([0, 1, 1, 1, 2]).unwrap(),
            repeats_keys,
            fans_out: rng.u8(..3) == 0,
            timeout_chance: rng.choice([0.0, 0.0, 0.2, 0.5]).unwrap(),
            shield_chance: rng.choice([0.0, 0.2, 0.8]).unwrap(),
            closure_chance: rng.choice([0.0, 0.0, 0.0, 0.4]).unwrap(),
            tie_chance: rng.choice([0.0, 0.5, 0.5, 0.8]).unwrap(),
            revocation_chance: rng.choice([0.0, 0.0, 0.3, 0.6]).unwrap(),
            rng: rng.fork(),
        };
        let replicas: Vec<_> = (0..rng.usize(2..=3)).map(|_| rng.usize(1..=3)).collect();
        let mut steps = Vec::new();
        for number in 0..rng.usize(2..=6) {
            // The first calls begin on different replicas and keys, so that they run side by side.
            let replica = number % replicas.len();
            let key = generator.keys[number % generator.keys.len()];
            let at = ms(rng.choice([0, 0, 100, 300]).unwrap() * (number / 2) as u64);
            let function = generator.function();
            let keys = [key, generator.key_other_than(key)];
            let action = Action::Call(generator.node(0, function, keys));
            steps.push(Step { at, replica, action });
        }
        for _ in 0..rng.usize(0..=2) {
            steps.push(generator.fault(replicas.len()));
        }
        if network == Network::LosesNode {
            // A replica that ends while the node is away leaves its locks to expire.
            steps.retain(|step| !matches!(step.action, Action::Shutdown { .. }));
        }
        if network != Network::Reliable {
            let fault = generator.network_fault(network);
            // Most of the other calls have their locks by then.
            steps.push(generator.optional_call(fault.at + ms(50)));
            steps.push(fault);
        }
        if rng.u8(..12) == 0 {
            steps.push(Step {
                at: ms(rng.u64(0..25) * 100),
                replica: rng.usize(..replicas.len()),
                action: Action::List(rng.usize(1..=5)),
            });
        }
        steps.sort_by_key(|step| step.at);
        Self { seed, replicas, steps }
    }
}

impl Generator {
    fn node(&mut self, depth: usize, function: &'static Function, keys: [char; 2]) -> Arc<Node> {
        let mut nested = Vec::new();
        if depth < self.depth {
            for (function, keys) in self.nested_calls(keys[0]) {
                nested.push(self.node(depth + 1, function, keys));
            }
        }
        let place = self.place();
        let tie = self.tie();
        let revocation = self.revocation(keys);
        let rng = &mut self.rng;
        Arc::new(Node {
            function,
            keys,
            is_enqueued: function.has("queue") && rng.bool(),
            shield: (rng.f64() < self.shield_chance).then(|| ms(rng.choice([500, 30_000, 30_000]).unwrap())),
            timeout: (rng.f64() < self.timeout_chance).then(|| ms(rng.u64(0..15) * 100)),
            work: ms(rng.choice([0, 10, 100, 300, 1_500, 2_100]).unwrap()),
            place,
            tie,
            revocation,
            nested,
            order: rng
                .choice([Order::Sequential, Order::Joined, Order::Unordered])
                .unwrap(),
            fails: rng.u8(..8) == 0,
        })
    }

    fn nested_calls(&mut self, callers_key: char) -> Vec<(&'static Function, [char; 2])> {
        let mut calls = Vec::new();
        if self.fans_out {
            let (function, [key, _]) = self.nested_call(callers_key);
            for item in self.keys.iter().copied().cycle().filter(|item| *item != key).take(2) {
                calls.push((function, [key, item]));
            }
        } else {
            for _ in 0..self.rng.choice([0, 1, 1, 1, 1, 2]).unwrap() {
                calls.push(self.nested_call(callers_key));
            }
        }
        calls
    }

    fn nested_call(&mut self, callers_key: char) -> (&'static Function, [char; 2]) {
        let function = self.function();
        let key = if !self.repeats_keys {
            self.key_other_than(callers_key)
        } else if function.has("reentrant") && self.rng.bool() {
            callers_key
        } else {
            *self.rng.choice(&self.keys).unwrap()
        };
        (function, [key, self.key_other_than(key)])
    }

    fn function(&mut self) -> &'static Function {
        self.rng.choice(&self.functions).unwrap()
    }

    fn key_other_than(&mut self, key: char) -> char {
        let others: Vec<_> = self.keys.iter().copied().filter(|other| *other != key).collect();
        self.rng.choice(others).unwrap()
    }

    fn place(&mut self) -> Place {
        if self.rng.f64() >= self.closure_chance {
            return Place::Body;
        }
        let places = [Place::AwaitedClosure, Place::DetachedClosure];
        self.rng.choice(places).unwrap()
    }

    fn tie(&mut self) -> Option<Tie> {
        if self.rng.f64() >= self.tie_chance {
            return None;
        }
        let spans = [TieSpan::BeforeWork, TieSpan::AroundWork, TieSpan::AtEnd];
        Some(Tie {
            span: self.rng.choice(spans).unwrap(),
            commit_time: ms(self.rng.choice([0, 200, 500]).unwrap()),
        })
    }

    fn revocation(&mut self, keys: [char; 2]) -> Option<Revocation> {
        if self.rng.f64() >= self.revocation_chance {
            return None;
        }
        Some(Revocation {
            key: self.rng.choice(keys).unwrap(),
            after: ms(self.rng.choice([50, 150, 400]).unwrap()),
        })
    }

    fn fault(&mut self, replicas: usize) -> Step {
        let rng = &mut self.rng;
        let at = ms(rng.u64(0..25) * 100);
        let grace = ms(rng.choice([0, 1_000]).unwrap());
        let (replica, action) = match rng.u8(..3) {
            0 => (0, Action::ForceRelease(*rng.choice(&self.keys).unwrap())),
            1 => (rng.usize(..replicas), Action::RestartWorker),
            // The first replica stays, to run the jobs that are left.
            _ => (rng.usize(1..replicas), Action::Shutdown { grace }),
        };
        Step { at, replica, action }
    }

    /// The fault hits the first replica, which is never shut down. Another one could end during
    /// its outage, and leave its locks to expire.
    fn network_fault(&mut self, network: Network) -> Step {
        let rng = &mut self.rng;
        let at = ms(rng.choice([0, 0, 50, 200, 600]).unwrap());
        let fault = match rng.u8(..4) {
            // Long enough for the circuit breaker.
            _ if network == Network::LosesNode => NetworkFault::Outage(ms(7_000)),
            0 => NetworkFault::DeadConnections,
            1 => NetworkFault::Pauses,
            _ => NetworkFault::Outage(ms(rng.choice([100, 1_000, 2_500, 4_000]).unwrap())),
        };
        let action = if network == Network::FailsOnce && rng.u8(..4) == 0 {
            let strains = [Strain::SlowLink, Strain::Starved, Strain::StarvedWithFrozenServer];
            Action::Strain(rng.choice(strains).unwrap())
        } else {
            Action::Network(fault)
        };
        Step { at, replica: 0, action }
    }

    /// A call of the first replica that may go on without a lock.
    fn optional_call(&mut self, at: Duration) -> Step {
        let function = optional_function(&mut self.rng);
        let key = *self.rng.choice(&self.keys).unwrap();
        let keys = [key, self.key_other_than(key)];
        let action = Action::Call(self.node(0, function, keys));
        Step { at, replica: 0, action }
    }
}

fn optional_function(rng: &mut Rng) -> &'static Function {
    let optional = Vec::from_iter(FUNCTIONS.iter().filter(|function| function.has("on_unavailable")));
    rng.choice(optional).unwrap()
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "LOCK_TESTS_SEEDS={}; slots of each replica: {:?}",
            self.seed, self.replicas
        )?;
        for Step { at, replica, action } in &self.steps {
            write!(f, "at {at:?}, replica {replica}: ")?;
            match action {
                Action::Call(node) => node.write(f, 0)?,
                Action::List(jobs) => writeln!(f, "enqueue_all, with {jobs} jobs")?,
                Action::Strain(strain) => writeln!(f, "{strain:?}")?,
                Action::ForceRelease(key) => writeln!(f, "force_release({key})")?,
                Action::RestartWorker => writeln!(f, "restart the worker")?,
                Action::Shutdown { grace } => writeln!(f, "shutdown({grace:?})")?,
                Action::Network(fault) => writeln!(f, "{fault:?}")?,
            }
        }
        Ok(())
    }
}

impl Node {
    fn write(&self, f: &mut fmt::Formatter<'_>, indent: usize) -> fmt::Result {
        write!(f, "{:indent$}{self}: works for {:?}", "", self.work)?;
        if self.is_enqueued {
            write!(f, ", enqueued")?;
        }
        if let Some(limit) = self.shield {
            write!(f, ", shielded for {limit:?}")?;
        }
        if let Some(timeout) = self.timeout {
            write!(f, ", dropped after {timeout:?}")?;
        }
        if self.place != Place::Body {
            write!(f, ", {:?}", self.place)?;
        }
        if let Some(tie) = self.tie {
            write!(f, ", {tie:?}")?;
        }
        if let Some(revocation) = self.revocation {
            write!(f, ", {revocation:?}")?;
        }
        if self.nested.len() > 1 {
            write!(f, ", {:?}", self.order)?;
        }
        if self.fails {
            write!(f, ", fails")?;
        }
        writeln!(f)?;
        for node in &self.nested {
            node.write(f, indent + 4)?;
        }
        Ok(())
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({}, {})", self.function.name, self.keys[0], self.keys[1])
    }
}
