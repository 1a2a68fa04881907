//! Child processes that contend for the lock.

use lock_tests::process::{self, Piped};
use lock_tests::{TIMEOUT, eventually};

/// A child process that runs `src/bin/test-child/contend.rs`.
pub(crate) struct Contender(Piped);

/// One period in which a contender held the lock. Times are nanoseconds on a clock that all processes share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hold {
    /// The contender's index in the argument of [`holds`].
    pub(crate) process: usize,
    pub(crate) fence: u64,
    pub(crate) requested: u64,
    pub(crate) began: u64,
    pub(crate) ended: u64,
}

impl Contender {
    /// Starts a process with a manager for `url`.
    pub(crate) async fn start(url: &str, hand_off: bool) -> Contender {
        let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
        command.args(["contend", url, if hand_off { "true" } else { "false" }]);
        let contender = Contender(Piped::spawn(command));
        contender.until_line("ready").await;
        contender
    }

    pub(crate) fn send(&mut self, order: &str) {
        self.0.write_line(order);
    }

    /// Waits for a line of output that begins with `start`, and returns it.
    pub(crate) async fn until_line(&self, start: &str) -> String {
        let mut found = None;
        eventually(&format!("the process prints {start}"), 4 * TIMEOUT, async || {
            found = self.0.lines().into_iter().find(|line| line.starts_with(start));
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    /// Waits until the process has held the lock `more` additional times. Do not pass the same value
    /// twice, because the earlier reply would match.
    pub(crate) async fn until_more_holds(&mut self, more: usize) {
        self.send(&format!("count {more}"));
        self.until_line(&format!("counted {more}.")).await;
    }

    /// Waits until a `keep` command has acquired its lock, and returns the fencing token.
    pub(crate) async fn until_acquired(&self) -> u64 {
        let line = self.until_line("got ").await;
        line["got ".len()..].parse().unwrap()
    }

    pub(crate) fn has_acquired(&self) -> bool {
        self.0.lines().iter().any(|line| line.starts_with("got "))
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.0.kill();
    }

    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }
}

/// Stops all contenders, and returns their holds in the order of the fencing tokens. Panics if two
/// holds overlap.
pub(crate) async fn holds(contenders: &mut [&mut Contender]) -> Vec<Hold> {
    for contender in contenders.iter_mut() {
        contender.send("stop");
    }
    let mut holds = Vec::new();
    for (process, contender) in contenders.iter().enumerate() {
        contender.until_line("stopped").await;
        holds.extend(contender.0.lines().iter().filter_map(|line| hold(process, line)));
    }
    holds.sort_by_key(|hold| hold.fence);
    for pair in holds.windows(2) {
        assert!(pair[0].fence < pair[1].fence, "a fencing token repeats: {pair:?}");
        assert!(
            pair[0].ended <= pair[1].began,
            "holds overlap, or their fencing tokens are out of order: {pair:?}"
        );
    }
    holds
}

fn hold(process: usize, line: &str) -> Option<Hold> {
    let numbers = line
        .strip_prefix("hold ")?
        .split(' ')
        .map(|number| number.parse().unwrap());
    let [fence, requested, began, ended] = numbers.collect::<Vec<u64>>()[..] else {
        panic!("{line}");
    };
    Some(Hold {
        process,
        fence,
        requested,
        began,
        ended,
    })
}
