//! Calls that returned an error. They are counted, so that the other calls can still be measured.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How many calls failed, and one of their errors.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Failures {
    count: u64,
    example: Option<String>,
}

impl Failures {
    pub(crate) fn new(count: u64, example: Option<String>) -> Failures {
        Failures { count, example }
    }

    /// Returns the value of a call that succeeded, and counts one that failed.
    pub(crate) fn record<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        if let Err(error) = &result {
            self.count += 1;
            self.example.get_or_insert_with(|| format!("{error:#}"));
        }
        result.ok()
    }

    pub(crate) fn add(&mut self, other: &Failures) {
        self.count += other.count;
        if self.example.is_none() {
            self.example.clone_from(&other.example);
        }
    }

    /// Merges the values and the failures of several tasks.
    pub(crate) fn merge<T>(tasks: Vec<(Vec<T>, Failures)>) -> (Vec<T>, Failures) {
        let (mut all, mut total) = (Vec::new(), Failures::default());
        for (values, failures) in tasks {
            all.extend(values);
            total.add(&failures);
        }
        (all, total)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl fmt::Display for Failures {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let example = self.example.as_deref().unwrap_or_default();
        write!(formatter, "{} of its calls failed, for example: {example}", self.count)
    }
}
