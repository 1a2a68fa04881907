//! [`Window`]: how many bytes a budget may have in flight.

use std::time::Duration;

use crate::background::clock::BootInstant;
use crate::background::latency::MAX_ROUND_TRIP;

/// A window has room for the bytes that the link has lately carried in this time. It would not open
/// on a link whose round trip is much longer.
const TARGET_DELAY: Duration = MAX_ROUND_TRIP;

/// Opens as fast as transfers are answered, and closes when they are slow or stop.
///
/// All budgets may share one link, with traffic that we do not see. A fixed size that suits a fast
/// link would let each of them add its own delay to the renewals on a slow one. Windows follow
/// their share of the link, so that together they add about [`TARGET_DELAY`] to their minimums.
pub(super) struct Window {
    min_bytes: usize,
    max_bytes: usize,
    /// The answered bytes, whose weight decays exponentially, as of `answered_at`.
    answered_bytes: f64,
    answered_at: Option<BootInstant>,
}

impl Window {
    pub(super) fn new(min_bytes: usize, max_bytes: usize) -> Self {
        Self {
            min_bytes,
            max_bytes,
            answered_bytes: 0.0,
            answered_at: None,
        }
    }

    pub(super) fn bytes(&self, now: BootInstant) -> usize {
        let answered = self.recently_answered(now) as usize;
        self.min_bytes.saturating_add(answered).min(self.max_bytes)
    }

    /// Records the answer to a transfer that was `sent` then.
    pub(super) fn record_answer(&mut self, bytes: usize, sent: BootInstant, now: BootInstant) {
        // A slow batch is answered all at once, but only a part of it was carried lately.
        let recent_part = TARGET_DELAY.div_duration_f64(now.since(sent).max(TARGET_DELAY));
        self.answered_bytes = self.recently_answered(now) + bytes as f64 * recent_part;
        self.answered_at = Some(now);
    }

    fn recently_answered(&self, now: BootInstant) -> f64 {
        let age = self.answered_at.map_or(Duration::ZERO, |then| now.since(then));
        self.answered_bytes * (-age.div_duration_f64(TARGET_DELAY)).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: usize = 64_000;
    const MAX: usize = 256_000;
    const START: BootInstant = BootInstant::from_nanos(0);

    /// Sends `rounds` full windows, each as one batch. Returns the last answer's time.
    fn fill(window: &mut Window, rounds: usize, round_trip: Duration, time_per_byte: Duration) -> BootInstant {
        let mut now = START;
        for _ in 0..rounds {
            let sent = now;
            let bytes = window.bytes(sent);
            now = sent.plus(round_trip + time_per_byte * u32::try_from(bytes).unwrap());
            window.record_answer(bytes, sent, now);
        }
        now
    }

    #[test]
    fn fast_link_opens_window_within_three_round_trips() {
        for millis in [0, 80, 250] {
            let mut window = Window::new(MIN, MAX);
            let now = fill(&mut window, 3, Duration::from_millis(millis), Duration::ZERO);
            assert_eq!(window.bytes(now), MAX, "{millis} ms");
        }
    }

    #[test]
    fn window_stays_at_its_share_of_slow_link() {
        // A quarter of 4 Mbit/s carries 31 kB in the target delay.
        let mut window = Window::new(MIN, MAX);
        let now = fill(&mut window, 50, Duration::ZERO, Duration::from_micros(8));
        assert!(
            (MIN + 31_000..MIN + 34_000).contains(&window.bytes(now)),
            "{}",
            window.bytes(now)
        );
    }

    #[test]
    fn idle_window_closes() {
        let mut window = Window::new(MIN, MAX);
        let now = fill(&mut window, 50, Duration::from_millis(1), Duration::ZERO);
        assert_eq!(window.bytes(now.plus(Duration::from_secs(5))), MIN);
    }
}
