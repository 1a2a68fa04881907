//! The `watch` command: a live view of the longest-held locks.

use std::time::Duration;

use crate::holders::{Held, TITLES, sort};
use crate::output::{Table, print_line, terminal_lines};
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
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        // Reserve lines for the header, the blank line, the count and the cursor.
        let most = terminal_lines().unwrap_or_default().saturating_sub(4);
        let (oldest, count) = oldest(server, prefix, most).await?;
        print_line(CLEAR)?;
        Table::new(TITLES).print(oldest.iter().map(Held::row))?;
        print_line(format!("\nheld: {count}"))?;
    }
}

/// Returns up to `most` locks, longest-held first, and the total number of held locks.
pub(crate) async fn oldest(server: &Server, prefix: &str, most: usize) -> Result<(Vec<Held>, usize), CliError> {
    let (mut oldest, mut count) = (Vec::new(), 0);
    let visited = server.visit_held(prefix, |held| {
        count += 1;
        oldest.push(held);
        // Trim the list periodically, because there may be millions of locks.
        if oldest.len() > 2 * most + 1_000 {
            sort(&mut oldest);
            oldest.truncate(most);
        }
        Ok(())
    });
    visited.await?;
    sort(&mut oldest);
    oldest.truncate(most);
    Ok((oldest, count))
}
