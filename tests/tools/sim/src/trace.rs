//! The trace of a run, and its hash, which proves that a seed is deterministic.

use std::collections::BTreeMap;
use std::time::Duration;

/// The events of a run. Random tokens are replaced by numbers, in order of appearance.
pub struct Trace {
    hash: u64,
    lines: u64,
    printed: bool,
    tokens: BTreeMap<Vec<u8>, usize>,
}

impl Trace {
    /// With `printed`, each line also goes to standard output.
    pub fn new(printed: bool) -> Self {
        Self {
            // FNV-1a: the same on every machine and with every toolchain.
            hash: 0xcbf2_9ce4_8422_2325,
            lines: 0,
            printed,
            tokens: BTreeMap::new(),
        }
    }

    /// Adds what happened at the true time `at`.
    pub fn add(&mut self, at: Duration, what: &str) {
        let line = format!("{:>10.3} {what}", at.as_secs_f64() * 1_000.0);
        for byte in line.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        self.lines += 1;
        if self.printed {
            println!("{line}");
        }
    }

    /// Returns a stable short name for a random token.
    pub fn token(&mut self, text: &[u8]) -> String {
        let next = self.tokens.len();
        let number = *self.tokens.entry(text.to_vec()).or_insert(next);
        format!("#{number}")
    }

    /// The hash so far, and the number of lines.
    pub fn sum(&self) -> (u64, u64) {
        (self.hash, self.lines)
    }
}
