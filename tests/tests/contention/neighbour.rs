//! Other processes that want the same lock.

use lock_tests::eventually;
use lock_tests::process::{self, Piped};

use crate::support::LATE;

/// The process of `src/bin/test-child/contend.rs`.
pub(crate) struct Neighbour(Piped);

/// One hold of a neighbour. The times are nanoseconds on a clock that all processes share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hold {
    /// Which neighbour, by the order in which they were given.
    pub(crate) process: usize,
    pub(crate) fence: u64,
    pub(crate) asked: u64,
    pub(crate) began: u64,
    pub(crate) ended: u64,
}

impl Neighbour {
    /// A process with a manager on `url`.
    pub(crate) async fn start(url: &str, hand_off: bool) -> Neighbour {
        let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
        command.args(["contend", url, if hand_off { "true" } else { "false" }]);
        let neighbour = Neighbour(Piped::spawn(command));
        neighbour.says("ready").await;
        neighbour
    }

    pub(crate) fn tell(&mut self, order: &str) {
        self.0.write_line(order);
    }

    /// Waits until it says a line that begins like this, and gives the line.
    pub(crate) async fn says(&self, start: &str) -> String {
        let mut found = None;
        eventually(&format!("the neighbour says {start}"), LATE, async || {
            found = self.0.lines().into_iter().find(|line| line.starts_with(start));
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    /// Waits until its loops have held the lock so many more times. Each number can be waited for
    /// once.
    pub(crate) async fn until_more_holds(&mut self, more: usize) {
        self.tell(&format!("count {more}"));
        self.says(&format!("counted {more}.")).await;
    }

    /// Waits until it has the lock that it was told to keep, and gives the fencing token.
    pub(crate) async fn got(&self) -> u64 {
        let line = self.says("got ").await;
        line["got ".len()..].parse().unwrap()
    }

    pub(crate) fn has_got(&self) -> bool {
        self.0.lines().iter().any(|line| line.starts_with("got "))
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.0.kill();
    }

    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }
}

/// Stops the loops of all neighbours, and gives all their holds in the order of fencing tokens. Two
/// of them never overlap.
pub(crate) async fn holds(neighbours: &mut [&mut Neighbour]) -> Vec<Hold> {
    for neighbour in neighbours.iter_mut() {
        neighbour.tell("stop");
    }
    let mut holds = Vec::new();
    for (process, neighbour) in neighbours.iter().enumerate() {
        neighbour.says("stopped").await;
        holds.extend(neighbour.0.lines().iter().filter_map(|line| hold(process, line)));
    }
    holds.sort_by_key(|hold| hold.fence);
    for pair in holds.windows(2) {
        assert!(pair[0].fence < pair[1].fence, "one fence twice: {pair:?}");
        assert!(
            pair[0].ended <= pair[1].began,
            "two at once, or fences out of order: {pair:?}"
        );
    }
    holds
}

fn hold(process: usize, line: &str) -> Option<Hold> {
    let numbers = line
        .strip_prefix("hold ")?
        .split(' ')
        .map(|number| number.parse().unwrap());
    let [fence, asked, began, ended] = numbers.collect::<Vec<u64>>()[..] else {
        panic!("{line}");
    };
    Some(Hold {
        process,
        fence,
        asked,
        began,
        ended,
    })
}
