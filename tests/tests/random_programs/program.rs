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
    ForceRelease(char),
    RestartWorker,
    Shutdown { grace: Duration },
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
    pub(crate) nested: Vec<Arc<Node>>,
    /// Whether the nested calls run side by side.
    pub(crate) joins: bool,
    pub(crate) fails: bool,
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
    timeout_chance: f64,
    shield_chance: f64,
}

impl Program {
    pub(crate) fn generate(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut functions: Vec<_> = (0..rng.usize(1..=4)).map(|_| rng.choice(FUNCTIONS).unwrap()).collect();
        // As in a service, the plain lock is the most common one.
        functions.extend(std::iter::repeat_n(&FUNCTIONS[0], rng.choice([0, 0, 1, 4]).unwrap()));
        let mut generator = Generator {
            functions,
            keys: ('a'..).take(rng.choice([2, 2, 3, 4]).unwrap()).collect(),
            depth: rng.choice([0, 1, 1, 1, 2]).unwrap(),
            repeats_keys: rng.u8(..3) == 0,
            timeout_chance: rng.choice([0.0, 0.0, 0.2, 0.5]).unwrap(),
            shield_chance: rng.choice([0.0, 0.2, 0.8]).unwrap(),
            rng: rng.fork(),
        };
        let replicas: Vec<_> = (0..rng.usize(2..=3)).map(|_| rng.usize(1..=3)).collect();
        let mut steps = Vec::new();
        for number in 0..rng.usize(2..=6) {
            // The first calls begin on different replicas and keys, so that they run side by side.
            let replica = number % replicas.len();
            let key = generator.keys[number % generator.keys.len()];
            let at = ms(rng.choice([0, 0, 100, 300]).unwrap() * (number / 2) as u64);
            let action = Action::Call(generator.node(0, key));
            steps.push(Step { at, replica, action });
        }
        for _ in 0..rng.usize(0..=2) {
            steps.push(generator.fault(replicas.len()));
        }
        steps.sort_by_key(|step| step.at);
        Self { seed, replicas, steps }
    }
}

impl Generator {
    fn node(&mut self, depth: usize, key: char) -> Arc<Node> {
        let others: Vec<_> = self.keys.iter().copied().filter(|other| *other != key).collect();
        let keys = [key, *self.rng.choice(&others).unwrap()];
        let mut nested = Vec::new();
        if depth < self.depth {
            for _ in 0..self.rng.choice([0, 1, 1, 1, 1, 2]).unwrap() {
                let choices = if self.repeats_keys { &self.keys } else { &others };
                let key = *self.rng.choice(choices).unwrap();
                nested.push(self.node(depth + 1, key));
            }
        }
        let rng = &mut self.rng;
        let function = *rng.choice(&self.functions).unwrap();
        Arc::new(Node {
            function,
            keys,
            is_enqueued: function.has("queue") && rng.bool(),
            shield: (rng.f64() < self.shield_chance).then(|| ms(rng.choice([500, 30_000, 30_000]).unwrap())),
            timeout: (rng.f64() < self.timeout_chance).then(|| ms(rng.u64(0..15) * 100)),
            work: ms(rng.choice([0, 10, 100, 300, 1_500, 2_100]).unwrap()),
            nested,
            joins: rng.bool(),
            fails: rng.u8(..8) == 0,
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
                Action::ForceRelease(key) => writeln!(f, "force_release({key})")?,
                Action::RestartWorker => writeln!(f, "restart the worker")?,
                Action::Shutdown { grace } => writeln!(f, "shutdown({grace:?})")?,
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
        if self.joins && self.nested.len() > 1 {
            write!(f, ", joins")?;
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
