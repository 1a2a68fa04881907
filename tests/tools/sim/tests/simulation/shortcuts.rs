//! A script's shortcuts reply and write exactly what its main file would.
//!
//! Two simulated servers with the same clock get the same random requests: one with the scripts as
//! they are, the other with scripts that lack the shortcuts. Unlike the backends' random sequences,
//! these also let holders expire, delete keys, and run out of memory.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use lock_sim::conformance::{files_of_script, read_lua};
use lock_sim::server::resp::Reply;
use lock_sim::server::{Server, ServerClock, SessionId, Write};

const SEEDS: u64 = 300;
const STEPS: usize = 40;
const CLAIMS: usize = 5;

const LOCK: &str = "lock:a";
const WAITERS: &str = "waiters";
const HOLDERS: &str = "holders";
const RESULT: &str = "result";
const KEYS: [&str; 4] = [LOCK, WAITERS, HOLDERS, "fences"];

/// A seed draws one row. Each mode is the end of a claim's value.
const MODES: &[&[&str]] = &[
    &[""],
    &["\tshared"],
    &["\t2"],
    &["\t1", "\t3"],
    &["", "\tshared", "\tshared", "\t2"],
];

#[test]
fn shortcuts_agree_with_main_files() {
    let mut short = Tested::new(Shortcuts::Kept);
    let mut long = Tested::new(Shortcuts::Removed);
    for seed in 0..SEEDS {
        short.reset();
        long.reset();
        let steps = draw_steps(seed);
        for (index, step) in steps.iter().enumerate() {
            assert_eq!(
                short.take(step),
                long.take(step),
                "seed {seed}: left with shortcuts, right without, after {:#?}",
                &steps[..=index]
            );
        }
    }
    for script in short.scripts.values() {
        for shortcut in &script.shortcuts {
            let answers = short.answers.get(shortcut).copied().unwrap_or(0);
            assert!(answers >= 20, "{shortcut} has answered only {answers} requests");
        }
    }
}

#[derive(Debug)]
enum Step {
    Script {
        name: &'static str,
        keys: Vec<&'static str>,
        arguments: Vec<String>,
    },
    Command(Vec<&'static str>),
    Wait(Duration),
}

fn draw_steps(seed: u64) -> Vec<Step> {
    let mut random = Rng::with_seed(seed);
    let modes = pick(&mut random, MODES);
    let claims: Vec<String> = (0..CLAIMS)
        .map(|number| format!("a-b-c-d-{number} owner\tfunction\t{number}{}", pick(&mut random, modes)))
        .collect();
    let mut last_claim = &claims[0];
    let mut steps = Vec::new();
    for _ in 0..STEPS {
        // Otherwise a holder would rarely release its lock before somebody waits.
        if random.u32(..3) > 0 {
            last_claim = &claims[random.usize(..CLAIMS)];
        }
        steps.push(draw_step(&mut random, last_claim));
    }
    steps
}

fn draw_step(random: &mut Rng, claim: &str) -> Step {
    let is_exclusive = claim.matches('\t').count() == 2;
    let has_once = is_exclusive && random.u32(..4) > 0;
    let ttl = pick(random, &["20", "50", "5000"]);
    let script = |name, arguments: &[&str]| Step::Script {
        name,
        keys: if has_once {
            [&KEYS[..], &[RESULT]].concat()
        } else {
            KEYS.to_vec()
        },
        arguments: arguments.iter().map(|argument| (*argument).to_owned()).collect(),
    };
    match random.u32(..40) {
        0..14 => {
            let max_result_len = pick(random, &["3", "100"]);
            script("acquire", &[claim, ttl, "1", "0", max_result_len])
        }
        14..17 => {
            let fences = pick(random, &["0", "1"]);
            let position = ["", "", "0", ttl, "30", fences, "1", "1", "channel"];
            script("acquire", &[&[claim, ttl, "1", "0", "100"][..], &position].concat())
        }
        17..30 => {
            let stay_ms = pick(random, &["0", "0", "0", "0", "30"]);
            if has_once {
                script("release", &[claim, stay_ms, "result", claim, ttl])
            } else {
                script("release", &[claim, stay_ms])
            }
        }
        30 => script("release", &[claim, "0", "force"]),
        31..33 => Step::Command(vec!["DEL", pick(random, &[LOCK, WAITERS, HOLDERS, RESULT])]),
        33 => Step::Command(vec!["CONFIG", "SET", "maxmemory", pick(random, &["0", "0", "1"])]),
        _ => Step::Wait(Duration::from_millis(random.u64(..30))),
    }
}

fn pick<T: Copy>(random: &mut Rng, options: &[T]) -> T {
    options[random.usize(..options.len())]
}

#[derive(Clone, Copy)]
enum Shortcuts {
    Kept,
    Removed,
}

struct Script {
    source: String,
    hash: String,
    /// The files in `shortcuts/`, in their order. Each one that does not answer publishes `passed`.
    shortcuts: Vec<String>,
}

impl Script {
    fn new(name: &str, wanted: Shortcuts) -> Self {
        let mut source = String::new();
        let mut shortcuts = Vec::new();
        for file in files_of_script(name) {
            match (file.starts_with("shortcuts/"), wanted) {
                (false, _) => source += &read_lua(&file),
                (true, Shortcuts::Kept) => {
                    source += &read_lua(&file);
                    source += "redis.call('PUBLISH', 'shortcuts', 'passed')\n";
                    shortcuts.push(file);
                }
                (true, Shortcuts::Removed) => {}
            }
        }
        Self {
            hash: redis::Script::new(&source).get_hash().to_owned(),
            source,
            shortcuts,
        }
    }
}

struct Tested {
    server: Server,
    session: SessionId,
    now: Duration,
    scripts: BTreeMap<&'static str, Script>,
    /// How many requests each shortcut has answered.
    answers: BTreeMap<String, u32>,
}

/// All that a client can see of a step.
#[derive(Debug, PartialEq)]
struct Effect {
    reply: String,
    messages: Vec<String>,
    data: Vec<String>,
}

impl Tested {
    fn new(shortcuts: Shortcuts) -> Self {
        let mut server = Server::new("s1", ServerClock::default());
        server.start(Duration::ZERO);
        let session = server.connect(tokio::sync::mpsc::unbounded_channel().0);
        let scripts = ["acquire", "release"].map(|name| (name, Script::new(name, shortcuts)));
        Self {
            server,
            session,
            now: Duration::ZERO,
            scripts: scripts.into(),
            answers: BTreeMap::new(),
        }
    }

    fn reset(&mut self) {
        self.server.forget();
        self.server.full = false;
    }

    fn take(&mut self, step: &Step) -> Effect {
        self.server.executions.clear();
        self.now += Duration::from_micros(300);
        let reply = match step {
            Step::Script { name, keys, arguments } => self.run_script(name, keys, arguments),
            Step::Command(words) => self.send(words),
            Step::Wait(time) => {
                self.now += *time;
                Reply::Nil
            }
        };
        let mut messages = self.messages();
        let passed = messages.extract_if(.., |message| message == "passed").count();
        if let Step::Script { name, .. } = step
            && let Some(shortcut) = self.scripts[name].shortcuts.get(passed)
        {
            *self.answers.entry(shortcut.clone()).or_default() += 1;
        }
        // An error ends with the script's hash.
        let reply = text(&reply.encode());
        let reply = reply.split(" script: ").next().unwrap().to_owned();
        Effect {
            reply,
            messages,
            data: self.data(),
        }
    }

    fn run_script(&mut self, name: &str, keys: &[&str], arguments: &[String]) -> Reply {
        let count = keys.len().to_string();
        let mut rest = vec![count.as_str()];
        rest.extend(keys);
        rest.extend(arguments.iter().map(String::as_str));
        let hash = self.scripts[name].hash.clone();
        match self.send(&[&["EVALSHA", &hash], &rest[..]].concat()) {
            Reply::Error(error) if error.starts_with("NOSCRIPT") => {
                let source = self.scripts[name].source.clone();
                self.send(&[&["EVAL", &source], &rest[..]].concat())
            }
            reply => reply,
        }
    }

    fn send(&mut self, words: &[&str]) -> Reply {
        let command: Vec<_> = words.iter().map(|word| word.as_bytes().to_vec()).collect();
        self.server.execute(self.session, &command, self.now)
    }

    fn messages(&self) -> Vec<String> {
        let mut messages = Vec::new();
        for execution in &self.server.executions {
            assert_eq!(execution.defects, [""; 0]);
            for write in &execution.writes {
                if let Write::Message(message) = write {
                    messages.push(text(message));
                }
            }
        }
        messages
    }

    /// Returns each key with its value and ttl, and the members of the two sorted sets.
    fn data(&mut self) -> Vec<String> {
        let mut data = Vec::new();
        for (name, value, ttl) in self.server.keys(self.now) {
            data.push(format!("{}: {:?}, {ttl:?} ms", text(name), value.map(text)));
        }
        for set in [WAITERS, HOLDERS] {
            data.push(text(&self.send(&["ZRANGE", set, "0", "-1", "WITHSCORES"]).encode()));
        }
        data
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
