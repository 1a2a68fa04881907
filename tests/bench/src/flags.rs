//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser};

const FOLDER: &str = "target/bench";

/// Measure what a lock costs, beside the raw client and other libraries
#[derive(Parser)]
pub(crate) enum Command {
    /// Measure all rows except `own-keys` and `postgres`, on the server of REDIS_SERVER
    Run(Options),
    /// Measure the row that differs between Redis servers, on the server of REDIS_SERVER
    OwnKeys(Options),
    /// Measure the rows for PostgreSQL, on the server of POSTGRES_BIN
    Postgres(Options),
    /// Print what was measured
    Table {
        /// Where the results are
        #[arg(long, default_value = FOLDER)]
        folder: PathBuf,
        /// A server program whose version is printed; may be repeated
        #[arg(long = "server", value_name = "PROGRAM")]
        servers: Vec<PathBuf>,
    },
    /// Run as one process of a row
    #[command(hide = true)]
    Work,
}

#[derive(Args)]
pub(crate) struct Options {
    /// Where the results go
    #[arg(long, default_value = FOLDER)]
    pub(crate) folder: PathBuf,
    /// Measure only the rows whose name begins like this
    #[arg(long, value_name = "ROW")]
    pub(crate) only: Option<String>,
    /// Use fewer rounds and smaller numbers
    #[arg(long)]
    pub(crate) quick: bool,
    /// Reach the servers through a proxy with this round-trip time, such as 40ms
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub(crate) rtt: Option<Duration>,
}

#[cfg(test)]
mod tests {
    //! The command line itself.

    use clap::CommandFactory;

    #[test]
    fn the_command_line_has_no_contradiction() {
        super::Command::command().debug_assert();
    }
}
