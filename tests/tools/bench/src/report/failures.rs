//! Calls that returned an error. They are counted, so that the other calls can still be measured.

use std::fmt;

/// How many calls failed, and one of their errors.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failures {
    count: u64,
    example: Option<String>,
}

impl Failures {
    pub(crate) fn new(count: u64, example: Option<String>) -> Failures {
        Failures { count, example }
    }

    pub(crate) fn add(&mut self, other: &Failures) {
        self.count += other.count;
        if self.example.is_none() {
            self.example.clone_from(&other.example);
        }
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
