//! A row: what is measured, by which variants, and what each of them had in each round.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::report::statistics;
use crate::report::{Check, Failures, Verdict};

/// So many samples of a variant are kept, whatever it hands in: enough to draw.
const SAMPLES: usize = 2000;

/// One thing that is measured, side by side for all variants.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    /// Its place in the table of figures to reach, from 1. Several rows may have the same.
    pub(crate) line: u32,
    /// Short, for files and `--only`.
    pub(crate) name: String,
    /// A human-readable description of what is measured.
    pub(crate) what: String,
    /// The variant against which every other one is shown as a ratio.
    pub(crate) base: Option<String>,
    /// The columns; the ratio is that of the first.
    pub(crate) figures: Vec<Figure>,
    /// How it is judged.
    pub(crate) checks: Vec<Check>,
    /// In the order in which they first ran.
    pub(crate) variants: Vec<Variant>,
    /// What the samples are, where there are any, e.g. `µs from call to return`.
    pub(crate) samples: String,
    /// What a reader has to know, a sentence each.
    pub(crate) notes: Vec<String>,
    /// The round-trip time of the run; `None` on loopback.
    pub(crate) rtt: Option<Duration>,
}

/// A column.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Figure {
    /// Its key in a round.
    pub(crate) name: String,
    /// As in the head of the column; empty for a plain number.
    pub(crate) unit: String,
}

/// One of those that are compared.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Variant {
    /// Its name in the table.
    pub(crate) name: String,
    /// The figures of each round, by name.
    pub(crate) rounds: Vec<BTreeMap<String, f64>>,
    /// Single measurements of all rounds, for the drawing.
    pub(crate) samples: Vec<f64>,
    /// Why it has no figures, or not all.
    pub(crate) failed: Option<String>,
    /// The failed calls of all rounds. The figures leave them out.
    pub(crate) failures: Failures,
}

impl Row {
    /// A row without figures.
    #[must_use]
    pub(crate) fn new(line: u32, name: &str, what: &str) -> Row {
        Row {
            line,
            name: name.to_owned(),
            what: what.to_owned(),
            base: None,
            figures: Vec::new(),
            checks: Vec::new(),
            variants: Vec::new(),
            samples: String::new(),
            notes: Vec::new(),
            rtt: None,
        }
    }

    /// A row that was not measured. It has no variants, and `what` gives the reason.
    #[must_use]
    pub(crate) fn skipped(name: &str, why: &str) -> Row {
        Row::new(0, name, why)
    }

    pub(crate) fn is_skipped(&self) -> bool {
        self.variants.is_empty()
    }

    /// The variant that the others are compared with.
    #[must_use]
    pub(crate) fn base(mut self, variant: &str) -> Row {
        self.base = Some(variant.to_owned());
        self
    }

    /// More columns, of a name and a unit each.
    #[must_use]
    pub(crate) fn figures(mut self, figures: &[(&str, &str)]) -> Row {
        self.figures
            .extend(figures.iter().map(|(name, unit)| Figure::new(name, unit)));
        self
    }

    /// One more condition.
    #[must_use]
    pub(crate) fn check(mut self, check: Check) -> Row {
        self.checks.push(check);
        self
    }

    /// What the samples of its variants are.
    #[must_use]
    pub(crate) fn samples(mut self, text: &str) -> Row {
        text.clone_into(&mut self.samples);
        self
    }

    /// What a reader has to know.
    #[must_use]
    pub(crate) fn note(mut self, text: impl Into<String>) -> Row {
        self.notes.push(text.into());
        self
    }

    /// The variant of this name; a new one at the end where there is none yet.
    pub(crate) fn variant(&mut self, name: &str) -> &mut Variant {
        let index = self.variants.iter().position(|variant| variant.name == name);
        let index = index.unwrap_or_else(|| {
            self.variants.push(Variant {
                name: name.to_owned(),
                rounds: Vec::new(),
                samples: Vec::new(),
                failed: None,
                failures: Failures::default(),
            });
            self.variants.len() - 1
        });
        &mut self.variants[index]
    }

    /// The variant of this name, where there is one.
    #[must_use]
    pub(crate) fn find(&self, name: &str) -> Option<&Variant> {
        self.variants.iter().find(|variant| variant.name == name)
    }

    /// The median of the ratios of each round, of two variants.
    #[must_use]
    pub(crate) fn ratio(&self, variant: &str, base: &str, figure: &str) -> Option<f64> {
        let (variant, base) = (self.find(variant)?, self.find(base)?);
        statistics::ratio(&variant.values(figure), &base.values(figure))
    }

    /// How each check turned out. Each target is set for its row's own round-trip time, so with
    /// `--rtt` there is no verdict.
    #[must_use]
    pub(crate) fn verdicts(&self) -> Vec<Verdict> {
        if self.rtt.is_some() {
            return Vec::new();
        }
        self.checks.iter().map(|check| check.judge(self)).collect()
    }
}

impl Figure {
    /// A column of this name, in this unit.
    #[must_use]
    pub(crate) fn new(name: &str, unit: &str) -> Figure {
        Figure {
            name: name.to_owned(),
            unit: unit.to_owned(),
        }
    }
}

impl Variant {
    /// Adds the figures of one round.
    pub(crate) fn round(&mut self, figures: &[(&str, f64)]) {
        // A round in which every call failed has no percentiles, and JSON has no NaN.
        let finite = figures.iter().filter(|(_, value)| value.is_finite());
        let figures = finite.map(|(name, value)| ((*name).to_owned(), *value));
        self.rounds.push(figures.collect());
    }

    /// Adds single measurements, for the drawing.
    pub(crate) fn sample(&mut self, samples: &[f64]) {
        self.samples.extend_from_slice(samples);
        if self.samples.len() > 2 * SAMPLES {
            self.samples = statistics::thinned(&self.samples, SAMPLES);
        }
    }

    /// It has no figures of this round, and why.
    pub(crate) fn fail(&mut self, why: impl Into<String>) {
        self.failed = Some(why.into());
    }

    /// A figure in every round that has it.
    #[must_use]
    pub(crate) fn values(&self, figure: &str) -> Vec<f64> {
        self.rounds
            .iter()
            .filter_map(|round| round.get(figure).copied())
            .collect()
    }

    /// The median over the rounds.
    #[must_use]
    pub(crate) fn median(&self, figure: &str) -> Option<f64> {
        statistics::median(&self.values(figure))
    }
}
