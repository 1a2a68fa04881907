//! The flag `--arguments`. A job's arguments may hold personal data, so they are shown on request.

use std::io;

use lock_runtime::jobs::Job;
use serde_json::Value;

use crate::output::{print_line, print_table, printable};

#[derive(Debug, Default, Clone, Copy, clap::Args)]
pub(crate) struct JobArguments {
    /// Also print the arguments of each job and dead letter, which may contain personal data
    #[arg(long = "arguments")]
    pub(crate) are_shown: bool,
}

impl JobArguments {
    /// Adds the arguments to the JSON object of `job`. They stay a string, because parsing would
    /// round large integers, and a damaged job has no valid JSON.
    pub(crate) fn add_to(self, mut fields: Value, job: &Job) -> Value {
        if self.are_shown {
            fields["arguments"] = job.arguments().into();
        }
        fields
    }

    /// Prints the arguments of the jobs that were listed above, or says how to see them.
    pub(crate) fn print<'a>(self, jobs: impl Iterator<Item = &'a Job>) -> io::Result<()> {
        let mut jobs = jobs.peekable();
        if jobs.peek().is_none() {
            return Ok(());
        }
        if !self.are_shown {
            return print_line("\nPass `--arguments` to see the arguments of these jobs.");
        }
        print_line("\nArguments:")?;
        let rows = jobs.map(|job| [job.id().to_string(), printable(job.arguments())]);
        print_table(["ID", "ARGUMENTS"], rows)
    }
}
