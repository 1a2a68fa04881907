//! The `watch` command: a live view of the longest-held locks.

use std::time::{Duration, Instant};

use crate::held::{Held, TITLES};
use crate::holders::sort;
use crate::output::{print_line, print_table, terminal_lines};
use crate::server::Server;
use crate::{CliError, Exit};

const INTERVAL: Duration = Duration::from_secs(1);
/// The ANSI escape sequence that moves the cursor to the top left corner and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

pub(crate) async fn run(server: &Server, prefix: &str, as_json: bool) -> Result<Exit, CliError> {
    if as_json || terminal_lines().is_none() {
        let instead =
            "`watch` needs a terminal and does not support `--json`; in scripts and pipes, use `list` instead";
        return Err(CliError::Usage(instead.to_owned()));
    }
    loop {
        let began = Instant::now();
        // Reserve lines for the header, the blank line, the count and the cursor.
        let most = terminal_lines().unwrap_or_default().saturating_sub(4);
        let mut oldest = Oldest::new(most);
        server.visit_held(prefix, |held| oldest.push(held)).await?;
        let (oldest, count) = oldest.finish();
        print_line(CLEAR)?;
        print_table(TITLES, oldest.iter().map(Held::row))?;
        print_line(format!("\nheld: {count}"))?;
        // Let a large server rest between two scans.
        tokio::time::sleep(INTERVAL.max(began.elapsed() * 3)).await;
    }
}

/// Collects the longest-held locks of a scan.
pub(crate) struct Oldest {
    most: usize,
    locks: Vec<Held>,
    count: usize,
}

impl Oldest {
    pub(crate) fn new(most: usize) -> Self {
        Self {
            most,
            locks: Vec::new(),
            count: 0,
        }
    }

    pub(crate) fn push(&mut self, held: Held) {
        self.count += 1;
        self.locks.push(held);
        // There may be millions of locks.
        if self.locks.len() > 2 * self.most + 1_000 {
            self.trim();
        }
    }

    /// Returns up to `most` locks, longest-held first, and the total number of held locks.
    pub(crate) fn finish(mut self) -> (Vec<Held>, usize) {
        self.trim();
        (self.locks, self.count)
    }

    fn trim(&mut self) {
        sort(&mut self.locks);
        self.locks.truncate(self.most);
    }
}
