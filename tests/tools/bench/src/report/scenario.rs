//! A scenario's variants, and their figures in each round.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::report::{Failures, statistics};

/// One workload, which each variant runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scenario {
    /// The name for `--only`.
    pub(crate) name: String,
    pub(crate) description: String,
    /// The variants that the others are compared with.
    pub(crate) bases: Vec<String>,
    /// The name and the unit of each column.
    pub(crate) figures: Vec<(&'static str, &'static str)>,
    pub(crate) variants: Vec<Variant>,
    pub(crate) notes: Vec<String>,
    /// The round-trip time of the run, or `None` on loopback.
    pub(crate) rtt: Option<Duration>,
}

/// A library, or one way to use it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Variant {
    pub(crate) name: String,
    /// The figures of each round, by name.
    pub(crate) rounds: Vec<BTreeMap<&'static str, f64>>,
    /// The error that ended this variant early.
    pub(crate) failed: Option<String>,
    /// The failed calls of all rounds. The figures leave them out.
    pub(crate) failures: Failures,
}

impl Scenario {
    pub(crate) fn new(name: &str, description: &str) -> Scenario {
        Scenario {
            name: name.to_owned(),
            description: description.to_owned(),
            ..Scenario::default()
        }
    }

    /// Adds a variant that the others are compared with.
    pub(crate) fn base(mut self, variant: &str) -> Scenario {
        self.bases.push(variant.to_owned());
        self
    }

    pub(crate) fn figures(mut self, figures: &[(&'static str, &'static str)]) -> Scenario {
        self.figures.extend(figures);
        self
    }

    pub(crate) fn note(mut self, text: impl Into<String>) -> Scenario {
        self.notes.push(text.into());
        self
    }

    /// Returns the variant with this name, and adds it if it is new.
    pub(crate) fn variant(&mut self, name: &str) -> &mut Variant {
        let index = self.variants.iter().position(|variant| variant.name == name);
        let index = index.unwrap_or_else(|| {
            self.variants.push(Variant {
                name: name.to_owned(),
                ..Variant::default()
            });
            self.variants.len() - 1
        });
        &mut self.variants[index]
    }

    /// Divides `variant`'s figure by `base`'s in each round, and returns the median.
    pub(crate) fn ratio(&self, variant: &Variant, base: &str, figure: &str) -> Option<f64> {
        let base = self.variants.iter().find(|variant| variant.name == base)?;
        statistics::ratio(&variant.values(figure), &base.values(figure))
    }
}

impl Variant {
    /// Adds the figures of one round.
    pub(crate) fn round(&mut self, figures: &[(&'static str, f64)]) {
        // A round in which every call failed has no percentiles.
        let finite = figures.iter().filter(|(_, value)| value.is_finite());
        self.rounds.push(finite.copied().collect());
    }

    /// The figure's value in each round that has it.
    pub(crate) fn values(&self, figure: &str) -> Vec<f64> {
        self.rounds
            .iter()
            .filter_map(|round| round.get(figure).copied())
            .collect()
    }
}
