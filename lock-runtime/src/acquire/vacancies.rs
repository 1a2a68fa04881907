//! [`Vacancies`]: the places of calls that have given up.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::background::clock::BootInstant;

/// An overload needs few, because more calls arrive than give up.
const MAX_VACANCIES: usize = 64;

/// Places in wait queues that the next new calls may take.
///
/// In an overload the oldest calls are about to give up too, so every grant to them would be
/// wasted. The cure is adaptive LIFO (Maurer, "Fail at Scale", 2015). Here a new call moves forward
/// only into a vacant place, so no call has more calls ahead of it than if nobody had given up.
#[derive(Default)]
pub(super) struct Vacancies {
    /// The most recently vacated place comes first.
    places: VecDeque<Vacancy>,
}

struct Vacancy {
    lock: Arc<str>,
    /// The time by which the place is ordered.
    since: BootInstant,
    until: BootInstant,
}

impl Vacancies {
    /// Keeps a place for as long again as it has been taken.
    pub(super) fn add(&mut self, lock: Arc<str>, since: BootInstant, now: BootInstant) {
        self.places.truncate(MAX_VACANCIES - 1);
        let until = now.plus(now.since(since));
        self.places.push_front(Vacancy { lock, since, until });
    }

    /// Returns the time of the lock's oldest vacancy, for a call that has just `arrived`.
    pub(super) fn take(&mut self, lock: &str, arrived: BootInstant) -> Option<BootInstant> {
        self.places.retain(|vacancy| vacancy.until > arrived);
        let is_ahead = |vacancy: &Vacancy| &*vacancy.lock == lock && vacancy.since < arrived;
        let index = self.places.iter().rposition(is_ahead)?;
        Some(self.places.remove(index)?.since)
    }
}
