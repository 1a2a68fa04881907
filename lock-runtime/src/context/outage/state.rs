//! [`State`]: what is known of one server's outage, and how each [`Event`] changes that.
//!
//! ```text
//!       a failure                a second one, of a request that began after the first
//! Up ─────────────► Suspected ───────────────────────────────────────────────────────► Away
//!
//! Suspected, Away ── a call, 3 s into the outage ────────────► Probing
//! Probing ────────── all probes have failed ─────────────────► Down
//! Down ───────────── a call after 1.5 s without one ─────────► Away
//!
//! any state ──────── a grant, or 30 s without a failure ─────► Up
//! any state ──────── another reply ──────────────────────────► Up, unless the server is refusing
//! Probing, Down ──── a reply of a refusing server ───────────► Away
//! ```
//!
//! One failure is no evidence, because a single connection can break at any time. And a server
//! that is read-only or out of memory still reports conflicts, so only a grant ends such an outage.
//!
//! The circuit breaker is open in `Down`, once the outage has lasted for 5 s.

use std::time::Duration;

use crate::backend::Away;
use crate::background::clock::BootInstant;

/// From then on, calls do not wait for the outage to end, unless they have asked to.
const LONG_OUTAGE: Duration = Duration::from_secs(5);
/// Probes start early enough to have failed by [`LONG_OUTAGE`].
const PROBES_AFTER: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Only calls start probes, so after this long without a call, the outage may have ended unseen.
pub(super) const GAP: Duration = Duration::from_millis(1_500);
/// How long a failure counts as evidence.
const MEMORY: Duration = Duration::from_secs(30);

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Up,
    /// One request has failed, or several that were in flight together.
    Suspected(Outage),
    /// A second request has failed, which began after the first had failed.
    Away(Outage),
    /// Probes with random keys check whether more than one node of a cluster is away.
    Probing(Outage),
    /// All of them have failed.
    Down(Outage),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Outage {
    /// When the first failed request was sent.
    pub(super) since: BootInstant,
    /// When the last request has failed. In `Suspected`, this is the first failure.
    pub(super) failed_at: BootInstant,
    /// How that request has failed.
    pub(super) away: Away,
    /// When a call has last begun or failed.
    last_call: BootInstant,
    /// The earliest time of the next probes.
    next_probe: BootInstant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    Granted,
    /// A request has ended otherwise, but not in a way that suggests an outage.
    Replied,
    Failed {
        sent: BootInstant,
        away: Away,
    },
    /// A call begins, or its request has failed. It has been active `since` then.
    Call {
        since: BootInstant,
    },
    /// All of the [`Probes::First`] have failed.
    ProbesFailed,
}

/// The probes that are due after an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Probes {
    None,
    /// Enough of them to reach every node. If all fail, the breaker may open.
    First,
    /// One that looks for the end of the outage.
    Next,
}

impl State {
    pub(super) fn step(self, event: Event, now: BootInstant) -> (Self, Probes) {
        let state = self.at(now);
        let next = match event {
            Event::Granted => Self::Up,
            Event::Replied => state.after_reply(now),
            Event::Failed { sent, away } => state.after_failure(sent, away, now),
            Event::Call { since } => return state.after_call(since, now),
            Event::ProbesFailed => match state {
                Self::Probing(outage) => Self::Down(outage),
                Self::Up | Self::Suspected(_) | Self::Away(_) | Self::Down(_) => state,
            },
        };
        (next, Probes::None)
    }

    fn after_reply(self, now: BootInstant) -> Self {
        let Some(mut outage) = self.outage() else {
            return Self::Up;
        };
        if outage.away != Away::Refusing {
            return Self::Up;
        }
        outage.next_probe = now.plus(PROBES_AFTER);
        match self {
            Self::Suspected(_) => Self::Suspected(outage),
            _ => Self::Away(outage),
        }
    }

    fn after_failure(self, sent: BootInstant, away: Away, now: BootInstant) -> Self {
        let failed = |outage| Outage {
            failed_at: now,
            away,
            ..outage
        };
        match self {
            Self::Up => Self::Suspected(Outage {
                since: sent,
                failed_at: now,
                away,
                last_call: now,
                next_probe: sent.plus(PROBES_AFTER),
            }),
            // A refusal is a reply, so it voids the silence or the broken connection before it.
            Self::Suspected(first) if away == Away::Refusing && first.away != away => Self::Suspected(failed(first)),
            Self::Suspected(first) if sent < first.failed_at => self,
            Self::Suspected(outage) | Self::Away(outage) => Self::Away(failed(outage)),
            Self::Probing(outage) => Self::Probing(failed(outage)),
            Self::Down(outage) => Self::Down(failed(outage)),
        }
    }

    fn after_call(self, since: BootInstant, now: BootInstant) -> (Self, Probes) {
        let Some(mut outage) = self.outage() else {
            return (Self::Up, Probes::None);
        };
        let follows_gap = since.since(outage.last_call) >= GAP;
        let is_probe_due = now >= outage.next_probe;
        outage.last_call = now;
        if is_probe_due {
            outage.next_probe = now.plus(PROBE_INTERVAL);
        }
        let next = if is_probe_due { Probes::Next } else { Probes::None };
        match self {
            Self::Up => (Self::Up, Probes::None),
            Self::Suspected(_) | Self::Away(_) if is_probe_due => (Self::Probing(outage), Probes::First),
            Self::Suspected(_) => (Self::Suspected(outage), Probes::None),
            Self::Away(_) => (Self::Away(outage), Probes::None),
            Self::Probing(_) => (Self::Probing(outage), next),
            Self::Down(_) if follows_gap => {
                outage.next_probe = now.plus(PROBES_AFTER);
                (Self::Away(outage), next)
            }
            Self::Down(_) => (Self::Down(outage), next),
        }
    }

    /// Returns the state without evidence that is too old.
    pub(super) fn at(self, now: BootInstant) -> Self {
        match self.outage() {
            Some(outage) if now.since(outage.failed_at) > MEMORY => Self::Up,
            Some(_) | None => self,
        }
    }

    pub(super) fn outage(self) -> Option<Outage> {
        match self {
            Self::Up => None,
            Self::Suspected(outage) | Self::Away(outage) | Self::Probing(outage) | Self::Down(outage) => Some(outage),
        }
    }

    /// Returns the outage if two failures confirm it.
    pub(super) fn confirmed(self) -> Option<Outage> {
        match self {
            Self::Up | Self::Suspected(_) => None,
            Self::Away(outage) | Self::Probing(outage) | Self::Down(outage) => Some(outage),
        }
    }

    pub(super) fn is_long(self, now: BootInstant) -> bool {
        self.confirmed()
            .is_some_and(|outage| now.since(outage.since) >= LONG_OUTAGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(millis: u64) -> BootInstant {
        BootInstant::from_nanos(millis * 1_000_000)
    }

    /// An event and its time, in milliseconds.
    type Timed = (u64, Event);

    fn fails(away: Away, sent: u64, now: u64) -> Timed {
        (now, Event::Failed { sent: at(sent), away })
    }

    fn call(now: u64) -> Timed {
        (now, Event::Call { since: at(now) })
    }

    fn name(state: State) -> &'static str {
        match state {
            State::Up => "Up",
            State::Suspected(_) => "Suspected",
            State::Away(_) => "Away",
            State::Probing(_) => "Probing",
            State::Down(_) => "Down",
        }
    }

    fn after(events: &[Timed]) -> (State, Probes) {
        let step = |(state, _): (State, Probes), (now, event): &Timed| state.step(*event, at(*now));
        events.iter().fold((State::Up, Probes::None), step)
    }

    /// Returns the events that lead to each state by 4 s. The first failure ends at 4 s in
    /// `Suspected`, and the last call is at 4 s in `Probing` and `Down`.
    fn histories(away: Away) -> [Vec<Timed>; 5] {
        let confirmed = vec![fails(away, 0, 1_000), fails(away, 1_000, 4_000)];
        let probing = [&confirmed[..], &[call(4_000)]].concat();
        let down = [&probing[..], &[(4_000, Event::ProbesFailed)]].concat();
        [vec![], vec![fails(away, 0, 4_000)], confirmed, probing, down]
    }

    #[track_caller]
    fn assert_steps(away: Away, table: &[(Timed, [&str; 5])]) {
        for (event, row) in table {
            let next = histories(away).map(|history| name(after(&[&history[..], &[*event]].concat()).0));
            assert_eq!(next, *row, "{event:?} after {away:?}");
        }
    }

    #[test]
    #[rustfmt::skip]
    fn steps_while_server_does_not_reply() {
        for away in [Away::Silent, Away::Unreachable] {
            assert_steps(away, &[
                //                                     Up           Suspected    Away         Probing      Down
                ((4_100, Event::Granted),              ["Up",        "Up",        "Up",        "Up",        "Up"]),
                ((4_100, Event::Replied),              ["Up",        "Up",        "Up",        "Up",        "Up"]),
                (fails(away, 3_999, 4_100),            ["Suspected", "Suspected", "Away",      "Probing",   "Down"]),
                (fails(away, 4_000, 4_100),            ["Suspected", "Away",      "Away",      "Probing",   "Down"]),
                (fails(Away::Refusing, 4_000, 4_100),  ["Suspected", "Suspected", "Away",      "Probing",   "Down"]),
                (fails(away, 34_000, 34_000),          ["Suspected", "Away",      "Away",      "Probing",   "Down"]),
                (fails(away, 34_001, 34_001),          ["Suspected", "Suspected", "Suspected", "Suspected", "Suspected"]),
                ((4_100, Event::ProbesFailed),         ["Up",        "Suspected", "Away",      "Down",      "Down"]),
                (call(5_499),                          ["Up",        "Probing",   "Probing",   "Probing",   "Down"]),
                (call(5_500),                          ["Up",        "Probing",   "Probing",   "Probing",   "Away"]),
                // A call whose request has taken long leaves no gap.
                ((9_000, Event::Call { since: at(4_500) }),
                                                       ["Up",        "Probing",   "Probing",   "Probing",   "Down"]),
            ]);
        }
    }

    #[test]
    #[rustfmt::skip]
    fn steps_while_server_refuses() {
        assert_steps(Away::Refusing, &[
            //                                       Up           Suspected    Away    Probing    Down
            ((4_100, Event::Granted),                ["Up",        "Up",        "Up",   "Up",      "Up"]),
            ((4_100, Event::Replied),                ["Up",        "Suspected", "Away", "Away",    "Away"]),
            (fails(Away::Refusing, 3_999, 4_100),    ["Suspected", "Suspected", "Away", "Probing", "Down"]),
            (fails(Away::Refusing, 4_000, 4_100),    ["Suspected", "Away",      "Away", "Probing", "Down"]),
            (fails(Away::Unreachable, 4_000, 4_100), ["Suspected", "Away",      "Away", "Probing", "Down"]),
        ]);
    }

    #[test]
    #[rustfmt::skip]
    fn only_calls_start_probes() {
        let failed = fails(Away::Refusing, 0, 0);
        let down = (3_100, Event::ProbesFailed);
        let table: [(&[Timed], Probes); 8] = [
            (&[failed, call(2_999)],                                       Probes::None),
            (&[failed, fails(Away::Refusing, 0, 3_000)],                   Probes::None),
            (&[failed, call(3_000)],                                       Probes::First),
            (&[failed, call(3_000), call(3_199)],                          Probes::None),
            (&[failed, call(3_000), call(3_200)],                          Probes::Next),
            (&[failed, call(3_000), down, call(9_000)],                    Probes::Next),
            (&[failed, call(3_000), (3_100, Event::Replied), call(6_099)], Probes::None),
            (&[failed, call(3_000), (3_100, Event::Replied), call(6_100)], Probes::First),
        ];
        for (events, expected) in table {
            assert_eq!(after(events).1, expected, "{events:?}");
        }
    }
}
