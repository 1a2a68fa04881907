//! The program `distributed-lock`, for operators: which locks are held, by whom, since when, and who waits.

mod holders;
mod output;
mod queue;
mod release;
mod serve;
mod target;
mod watch;

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};

use self::output::Output;
use self::target::TargetArgs;
use crate::backend::postgres::schema::SCHEMA;
use crate::error::LockError;
use crate::queue::Ticket;

const AFTER_HELP: &str = "\
Exit codes:
  0  done
  1  the lock is free, there is no such call or result, or you said no
  2  wrong arguments
  3  the server cannot be reached, or refuses

The variables LOCK_URL and LOCK_NAMESPACE stand for --url and --namespace. Other users of this machine do not see a password in \
LOCK_URL.";

/// Shows who holds which lock, since when, and who waits for it. Releases locks, and looks after stored calls.
#[derive(Debug, Parser)]
#[command(name = "distributed-lock", version, after_help = AFTER_HELP)]
struct Args {
    #[command(flatten)]
    target: TargetArgs,
    /// Print one JSON object in each line, for scripts
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the held locks
    List {
        /// Only keys that begin with this, such as order:
        #[arg(default_value = "")]
        prefix: String,
        /// Only locks that are held for longer than this, such as 5m
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        older_than: Option<Duration>,
    },
    /// Show one lock, and the processes that wait for it
    Show {
        /// The key, without the namespace
        key: String,
    },
    /// Show the locks that are held for the longest time, again every second
    Watch {
        /// Only keys that begin with this, such as order:
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Take a lock away from its holder. The holder may write until it notices that, at its next renewal
    Release {
        /// The key, without the namespace
        key: String,
        /// Do not ask
        #[arg(long)]
        yes: bool,
    },
    /// Forget the result of a call with `once`, so that the next one runs
    Forget {
        /// The key, without the namespace
        key: String,
    },
    /// Count the stored calls, and list the dead letters with their reasons
    Queue {
        #[command(subcommand)]
        change: Option<QueueChange>,
    },
    /// Print the SQL that creates or upgrades the schema in PostgreSQL, for a migration
    Schema,
    /// Show all this in a browser, on 127.0.0.1
    Serve {
        /// The port; 0 takes a free one
        #[arg(long, default_value_t = 8470)]
        port: u16,
        /// Show buttons that release locks and send dead letters back
        #[arg(long)]
        allow_changes: bool,
    },
}

#[derive(Debug, Subcommand)]
enum QueueChange {
    /// Run a dead letter again, or all
    Retry {
        /// The ticket of the dead letter, as `queue` shows it
        #[arg(required_unless_present = "all")]
        ticket: Option<Ticket>,
        /// Run all dead letters again
        #[arg(long, conflicts_with = "ticket")]
        all: bool,
    },
    /// Delete a stored call or a dead letter. A call that is running is left alone
    Cancel {
        /// Its ticket
        ticket: Ticket,
    },
    /// Delete the dead letters
    Purge {
        /// Only those that died longer ago than this, such as 7days
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, default_value = "0s")]
        older_than: Duration,
    },
}

/// The result of a command that worked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Done,
    /// Nothing was found or changed.
    Nothing,
}

#[derive(Debug, thiserror::Error)]
enum CliError {
    /// The caller has to write something else.
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl CliError {
    /// Returns true if the same arguments will never work.
    fn is_usage(&self) -> bool {
        match self {
            Self::Usage(_) => true,
            Self::Lock(error) => matches!(
                error,
                LockError::InvalidUrl { .. } | LockError::InvalidKey { .. } | LockError::InvalidOption { .. }
            ),
            Self::Io(_) => false,
        }
    }
}

/// Runs the program with these arguments. The first one is its name.
#[must_use]
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let args = Args::parse_from(arguments);
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error.into()),
    };
    match runtime.block_on(run(args)) {
        Ok(Outcome::Done) => ExitCode::SUCCESS,
        Ok(Outcome::Nothing) => ExitCode::from(1),
        Err(error) => failed(&error),
    }
}

async fn run(args: Args) -> Result<Outcome, CliError> {
    let target = args.target.connect();
    let mut output = Output::new(args.json);
    match args.command {
        Command::List { prefix, older_than } => holders::list(&target.await?, &prefix, older_than, &mut output).await,
        Command::Show { key } => holders::show(&target.await?, &key, &mut output).await,
        Command::Watch { prefix } => watch::run(&target.await?, &prefix, &mut output).await,
        Command::Release { key, yes } => release::run(&target.await?, &key, yes, &mut output).await,
        Command::Forget { key } => holders::forget(&target.await?, &key, &mut output).await,
        Command::Queue { change: None } => queue::show(&target.await?, &mut output).await,
        Command::Queue { change: Some(change) } => queue::change(&target.await?, change, &mut output).await,
        Command::Schema => {
            io::stdout().write_all(SCHEMA.as_bytes())?;
            Ok(Outcome::Done)
        }
        Command::Serve { port, allow_changes } => serve::run(target.await?, port, allow_changes, &mut output).await,
    }
}

fn failed(error: &CliError) -> ExitCode {
    match error {
        // The reader has seen enough, as `head` has.
        CliError::Io(error) if error.kind() == io::ErrorKind::BrokenPipe => return ExitCode::SUCCESS,
        CliError::Usage(_) | CliError::Lock(_) | CliError::Io(_) => eprintln!("distributed-lock: {error}"),
    }
    ExitCode::from(if error.is_usage() { 2 } else { 3 })
}
