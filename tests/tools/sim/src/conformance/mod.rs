//! Cases for one server, in two suites.
//!
//! - [`server`]: the simulated server must reply as a real one of the same version does.
//! - [`scripts`]: the library's scripts must reply as recorded.

mod commands;

mod holders;
mod locks;
mod lua;
mod simulated;
mod transcript;
mod waiters;

use std::path::Path;
use std::time::Duration;

pub use simulated::Simulated;

use crate::server::resp;

/// A server under comparison.
pub trait Target {
    /// Sends bytes over a connection, which is opened if it does not exist.
    fn send(&mut self, connection: usize, bytes: &[u8]);
    /// Waits for the next bytes of a connection.
    fn receive(&mut self, connection: usize) -> Vec<u8>;
    /// Lets `time` pass.
    fn wait(&mut self, time: Duration);
}

/// A test case, whose steps start on an empty server.
pub struct Case {
    /// The behaviour that it checks.
    pub name: &'static str,
    steps: Vec<Step>,
}

enum Step {
    /// Sends a command over a connection, and reads this number of replies.
    Send(usize, Vec<Vec<u8>>, usize, Compare),
    /// Sends commands over the first connection, one after the other.
    Sequence(Vec<Step>),
    /// Reads a message of a subscription from a connection.
    Message(usize),
    /// Reads all messages that connection 1 has received. It must be subscribed to `free`.
    Messages,
    /// Waits until the key does not exist.
    UntilGone(&'static str),
}

/// How a reply is compared.
#[derive(Clone, Copy)]
enum Compare {
    /// Replies must be equal, except that fencing tokens and stream ids need only the same order.
    Ordered,
    /// Fencing tokens and ids must be equal, too.
    Exact,
    /// An integer may be somewhat below this value, as a remaining ttl is.
    About(i64),
    /// Only the structure must match, and strings may differ.
    Shape,
    /// Timestamps inside strings may differ.
    WithoutTimes,
    /// Array elements may be in any order.
    AnyOrder,
    /// These fields of a reply to INFO or HELLO must be equal.
    Fields(&'static [&'static str]),
}

/// The cases for commands and the Lua binding. Their keys live for minutes, so a slow machine gets
/// the same replies.
pub fn server() -> Vec<Case> {
    let groups = [
        commands::data(),
        commands::collections(),
        commands::locks(),
        commands::connections(),
        lua::binding(),
    ];
    groups.into_iter().flatten().collect()
}

/// The cases for rare branches of the scripts, which tests can hardly reach through the library.
/// They depend on milliseconds, so they need the simulated server's clock.
pub fn scripts() -> Vec<Case> {
    let groups = [
        locks::acquire(),
        locks::votes(),
        locks::others(),
        locks::results(),
        locks::fences(),
        waiters::cases(),
        holders::cases(),
    ];
    groups.into_iter().flatten().collect()
}

const FENCES: &str = "distributed-lock:fences";
/// The keys of a lock with a wait queue.
const KEYS: [&str; 4] = ["lock:a", "waiters", "holders", FENCES];
/// The timeout for [`Step::UntilGone`].
const GONE: Duration = Duration::from_secs(5);

impl Case {
    fn new(name: &'static str, steps: impl IntoIterator<Item = Step>) -> Self {
        Self {
            name,
            steps: steps.into_iter().collect(),
        }
    }

    /// Runs the case on an empty server. Returns a line for each reply.
    pub fn run(&self, target: &mut dyn Target) -> Vec<String> {
        let mut transcript = transcript::Transcript::default();
        let steps = self.steps.iter().flat_map(|step| match step {
            Step::Sequence(steps) => steps.as_slice(),
            step => std::slice::from_ref(step),
        });
        for step in steps {
            match step {
                Step::Send(connection, command, replies, compared) => {
                    target.send(*connection, &resp::command(command));
                    for _ in 0..*replies {
                        let reply = transcript.read(target, *connection);
                        transcript.add(command, &reply, *compared);
                    }
                }
                Step::Sequence(_) => unreachable!("sequences are not nested"),
                Step::Message(connection) => {
                    let message = transcript.read(target, *connection);
                    transcript.add(&[b"a message".to_vec()], &message, Compare::Ordered);
                }
                Step::Messages => {
                    target.send(0, &resp::command(&["PUBLISH", "free", "last"]));
                    transcript.read(target, 0);
                    let last = transcript::Read::Text(b"last".to_vec());
                    loop {
                        match transcript.read(target, 1) {
                            transcript::Read::Array(parts) if parts.last() == Some(&last) => break,
                            message => transcript.add(&[b"a message".to_vec()], &message, Compare::Ordered),
                        }
                    }
                }
                Step::UntilGone(key) => {
                    let step = Duration::from_millis(5);
                    let mut waited = Duration::ZERO;
                    loop {
                        target.send(0, &resp::command(&["EXISTS", key]));
                        if transcript.read(target, 0) == transcript::Read::Int(0) {
                            break;
                        }
                        assert!(waited < GONE, "{}: `{key}` does not expire", self.name);
                        target.wait(step);
                        waited += step;
                    }
                }
            }
        }
        transcript.lines()
    }
}

/// Sends commands, separated by `; `, over the first connection.
fn send(commands: &str) -> Step {
    match commands.contains("; ") {
        true => Step::Sequence(commands.split("; ").map(send).collect()),
        false => on(0, commands),
    }
}

/// A command whose arguments may contain spaces.
fn words(words: &[&str]) -> Step {
    let words = words.iter().map(|word| word.as_bytes().to_vec()).collect();
    Step::Send(0, words, 1, Compare::Ordered)
}

/// Adds a stream entry with this id, using the same `XADD` options as the library.
fn xadd(stream: &str, id: &str) -> Step {
    words(&["XADD", stream, "MAXLEN", "~", "1", id, "f", ""])
}

/// A command over this connection.
fn on(connection: usize, words: &str) -> Step {
    let words = words.split(' ').map(|word| word.as_bytes().to_vec()).collect();
    Step::Send(connection, words, 1, Compare::Ordered)
}

/// Reads the wait queue, without the expiry times of its entries.
fn positions() -> Step {
    send("ZRANGE waiters 0 -1").compared(Compare::WithoutTimes)
}

/// Subscribes connection 1 to the waiters' channel and to `free`.
fn subscribe() -> Step {
    on(1, "SUBSCRIBE a:granted:1 free").replies(2)
}

impl Step {
    fn compared(self, compared: Compare) -> Self {
        match self {
            Self::Send(connection, command, replies, _) => Self::Send(connection, command, replies, compared),
            other => other,
        }
    }

    fn over(self, connection: usize) -> Self {
        match self {
            Self::Send(_, command, replies, compared) => Self::Send(connection, command, replies, compared),
            other => other,
        }
    }

    fn about(self, number: i64) -> Self {
        self.compared(Compare::About(number))
    }

    fn replies(self, count: usize) -> Self {
        match self {
            Self::Send(connection, command, _, compared) => Self::Send(connection, command, count, compared),
            other => other,
        }
    }
}

/// Returns the source of a library script. `name` is the lowercase name of its `static`.
pub fn library_script(name: &str) -> String {
    files_of_script(name).iter().map(|file| read_lua(file)).collect()
}

/// Returns the files that make up a library script, relative to `lua/`.
#[allow(clippy::expect_used, reason = "a case cannot run without its script")]
pub fn files_of_script(name: &str) -> Vec<String> {
    // The statics are private, so read their declarations.
    let module = read_lua("../scripts.rs");
    let start = format!("static {}:", name.to_uppercase());
    let (_, rest) = module.split_once(&start).expect(&start);
    let (declaration, _) = rest.split_once(';').expect(&start);
    declaration.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Reads a file in the library's folder `lua/`.
#[allow(clippy::expect_used, reason = "a case cannot run without its script")]
pub fn read_lua(file: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../lock-runtime/src/backend/redis/lua");
    std::fs::read_to_string(folder.join(file)).expect(file)
}

/// A call of a script of the library.
fn eval(name: &str, keys: &[&str], args: &[&str]) -> Step {
    // Put the script's name on the first line, which is all that a transcript shows.
    call("EVAL", &format!("--{name}\n{}", library_script(name)), keys, args)
}

fn call(command: &str, which: &str, keys: &[&str], args: &[&str]) -> Step {
    let count = keys.len().to_string();
    let words = [command, which, &count].into_iter();
    let words = words.chain(keys.iter().copied()).chain(args.iter().copied());
    Step::Send(
        0,
        words.map(|word| word.as_bytes().to_vec()).collect(),
        1,
        Compare::Ordered,
    )
}
