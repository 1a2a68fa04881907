//! The command line, as a type.

use std::ffi::OsString;

use clap::{Args, Parser};

use crate::{bench, ci, kubernetes, servers};

/// Development tasks of this workspace
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
pub(crate) enum Task {
    /// Run the unit tests, the doctests and the main suites
    ///
    /// Each test runs once, without retries: with cargo-nextest if it is installed, else with
    /// `cargo test`. The tests start Redis and PostgreSQL on 127.0.0.1, and end them. If these are
    /// missing, they are installed from Debian's packages (as root, or by sudo without a password);
    /// their services are not started. `cargo xtask ci` runs more tests.
    Test {
        /// Only the tests that depend on the server, on this one; it is fetched from conda-forge or
        /// Debian into target/servers
        #[arg(long, value_name = "NAME", value_parser = servers::names())]
        server: Option<String>,
    },
    /// Run the tests of lock-kubernetes on a real kube-apiserver and etcd
    ///
    /// The servers are installed from conda-forge into target/servers, and run on 127.0.0.1 without
    /// a container.
    Kubernetes(kubernetes::Flags),
    /// Run the tests of lock-etcd on real clusters
    ///
    /// The servers are unpacked from Debian's packages into target/servers, and run on 127.0.0.1.
    Etcd(crate::etcd::Flags),
    /// Run the tests of lock-mysql on real servers
    ///
    /// MySQL is installed from conda-forge into target/servers, and MariaDB from Debian's packages,
    /// without a service. They run on 127.0.0.1.
    Mysql(crate::mysql::Flags),
    /// Run the compile-time tests and the snapshots of expansions
    Ui {
        /// Accept the new output: write it over the expected one
        #[arg(long)]
        bless: bool,
    },
    /// Take the guide's picture of the web page from a running example
    Screenshot,
    /// Run the deterministic simulation: --seeds N, or --seed S --trace for one run
    #[command(disable_help_flag = true)]
    Sim(Forwarded),
    /// Break real servers under real processes: --minutes N --topology T --rtt 40ms --baseline REV;
    /// or postgres, partial, soak, scale
    #[command(disable_help_flag = true)]
    Chaos(Forwarded),
    /// Send payments to a service with axum and sqlx, from clients that hang up, and kill its
    /// replicas; each must be booked once
    Payments {
        /// How many in each setup: tied, tied with retries and outages, and shielded on Redis
        #[arg(long, default_value_t = 10_000)]
        count: u32,
    },
    /// Measure what a lock costs, beside the raw client and other libraries
    ///
    /// The tables are written to target/bench. BENCHMARKS.md describes them.
    Bench(bench::Flags),
    /// Remove each safeguard from a copy of the library, and check that its test then fails
    Safeguards {
        /// Only the safeguards whose name contains this
        #[arg(long)]
        only: Option<String>,
    },
    /// Run everything that must hold before a change is merged
    ///
    /// Formatting, clippy, documentation and the tests; each step runs even if an earlier one has
    /// failed. It also installs PgBouncer, and what else a step needs.
    Ci(ci::Flags),
}

#[derive(Args)]
pub(crate) struct Forwarded {
    /// Passed on to the program
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) arguments: Vec<OsString>,
}

#[cfg(test)]
mod tests {
    //! The command line itself.

    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_has_no_contradiction() {
        super::Task::command().debug_assert();
    }
}
