//! Code shared by the examples: three replicas of one service, and their lock backend.
//!
//! The tests of this package also compile and run every code block of the READMEs.

use std::fmt::Display;

use lock_runtime::{LockError, LockManager};

#[cfg(doctest)]
mod readmes;

/// One replica of a service. The examples start three in one process. In production, each would be
/// a process on its own machine, with the same code.
#[derive(Debug)]
pub struct Replica {
    /// The replica's name in the output and in the results of `inspect`.
    pub name: &'static str,
    /// The replica's lock manager. It is cheap to clone; create one per process.
    pub locks: LockManager,
}

impl Replica {
    /// Prints one line of output for this replica.
    pub fn says(&self, what: impl Display) {
        println!("   {:<10} {what}", self.name);
    }
}

/// Creates three replicas that share their locks. The locks are on the server in `LOCK_URL`, or in
/// memory if it is not set.
///
/// # Errors
/// Returns an error if `LOCK_URL` is not a supported URL or its server is unreachable.
pub async fn replicas(example: &str) -> Result<[Replica; 3], LockError> {
    if !cfg!(feature = "postgres") && server().is_some_and(|url| url.starts_with("postgres")) {
        // The library's error suggests `cargo add`, which only applies to your own project.
        eprintln!("For PostgreSQL, add `--features postgres` to `cargo run`.");
        std::process::exit(1);
    }
    let place = if is_in_this_process() {
        "in this process"
    } else {
        "on the server that LOCK_URL names"
    };
    println!("Their locks are {place}.\n");
    Ok([
        replica(example, "replica-1").await?,
        replica(example, "replica-2").await?,
        replica(example, "replica-3").await?,
    ])
}

async fn replica(example: &str, name: &'static str) -> Result<Replica, LockError> {
    // `memory://name` is one store for all managers of this process that use the same name.
    let url = server().unwrap_or_else(|| format!("memory://{example}"));
    // Each run has its own namespace, so that two runs on one server do not interfere. A real
    // service would use a fixed namespace, such as its own name.
    let run = std::process::id();
    let builder = LockManager::builder().url(url).namespace(format!("{example}-{run}:"));
    Ok(Replica {
        name,
        locks: builder.owner(name).connect().await?,
    })
}

/// Returns true if the locks are in memory, where other processes cannot see them.
fn is_in_this_process() -> bool {
    server().is_none_or(|url| url.starts_with("memory:"))
}

fn server() -> Option<String> {
    std::env::var("LOCK_URL").ok().filter(|url| !url.is_empty())
}
