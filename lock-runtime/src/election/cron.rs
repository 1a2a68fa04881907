//! `cron`: periodic jobs whose ticks are the planned times of a cron expression.

use std::fmt::Display;
use std::time::SystemTime;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::periodic::{self, Ticks};
use crate::error::LockError;
use crate::request::LockRequest;

const TIME_ZONE_PREFIX: &str = "CRON_TZ=";

impl LockRequest {
    /// Runs `job` at the times of a cron `expression`, on one of the replicas that call this method
    /// with the same key. Returns `Ok` when the manager shuts down. Requires the feature `cron`.
    ///
    /// This is [`every`](Self::every) with the planned times as its ticks. Runs hold the lock, and
    /// a failed run is retried.
    ///
    /// ```
    /// # async fn write_report(_: std::time::SystemTime) -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(locks: lock_runtime::LockManager) {
    /// let weekdays = "CRON_TZ=Europe/Berlin 0 6 * * MON-FRI";
    /// tokio::spawn(locks.lock("report").attempts(5).cron(weekdays, write_report));
    /// # }
    /// ```
    ///
    /// The expression has five fields (minute, hour, day of the month, month, day of the week), or
    /// six with seconds first. [croner](https://docs.rs/croner) describes the syntax. Times are
    /// in UTC, unless the text begins with `CRON_TZ=` and an IANA time zone. The time zone and the
    /// clock of the replica do not matter. The rules of the zone come from the system's time zone
    /// database, or from a bundled one if there is none; keep it the same on all replicas.
    ///
    /// - A new job, of which the server has no record, waits for its next planned time.
    /// - A known job runs at once if its most recent planned time has not succeeded. Older times
    ///   are skipped. That also applies after a change of the expression: if you move a job from
    ///   6:00 to 7:00 at 8:00, it runs again that day.
    /// - When daylight saving time ends, a time that occurs twice runs only the first time, so even
    ///   `*/5 * * * *` pauses for that hour. A time that does not occur runs right after the gap.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] if the expression or the time zone is invalid, or if the
    /// schedule never occurs. Otherwise the errors of [`every`](Self::every).
    ///
    /// # Cancel safety
    ///
    /// The same as for [`every`](Self::every).
    pub fn cron<J, F, E>(self, expression: &str, job: J) -> impl Future<Output = Result<(), LockError>> + use<J, F, E>
    where
        J: FnMut(SystemTime) -> F,
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        // Parse now, so that the future does not borrow `expression` and can be spawned.
        let ticks = Calendar::parse(expression).map(|calendar| Ticks::Cron(Box::new(calendar)));
        periodic::run(self, ticks.map_err(|reason| ("cron", reason)), job)
    }
}

pub(super) struct Calendar {
    cron: Cron,
    time_zone: TimeZone,
}

impl Calendar {
    /// Parses a cron expression with an optional time zone. The error says how to fix it.
    fn parse(text: &str) -> Result<Self, String> {
        let (time_zone, fields) = match text.trim_start().strip_prefix(TIME_ZONE_PREFIX) {
            None => (TimeZone::UTC, text),
            Some(rest) => {
                let (name, fields) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
                let unknown =
                    |_| format!("the time zone {name:?} is unknown; write an IANA name, as in `CRON_TZ=Europe/Berlin`");
                (TimeZone::get(name).map_err(unknown)?, fields)
            }
        };
        let parser = CronParser::builder()
            .year(Year::Disallowed)
            .fixed_time_rule(FixedTimeRule::All);
        let cron = parser
            .build()
            .parse(fields)
            .map_err(|error| format!("cannot parse {text:?} as `[second] minute hour day month weekday`: {error}"))?;
        let calendar = Self { cron, time_zone };
        let never = || format!("{text:?} never occurs; check its day and month");
        calendar.around(0).map(|_| calendar).ok_or_else(never)
    }

    /// Returns the planned times before and after `now_ms`. The first may equal `now_ms`, and is 0
    /// if there is none.
    pub(super) fn around(&self, now_ms: u64) -> Option<(u64, u64)> {
        let now = Timestamp::from_second((now_ms / 1_000).try_into().ok()?).ok()?;
        let now = now.to_zoned_datetime(self.time_zone.clone());
        let in_ms = |time: jiff::ZonedDateTime| u64::try_from(time.timestamp().as_millisecond()).ok();
        let next = in_ms(self.cron.find_next_occurrence(&now, false).ok()?)?;
        let latest = self.cron.find_previous_occurrence(&now, true).ok().and_then(in_ms);
        Some((latest.unwrap_or(0), next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first `count` planned times after `start`, as `MM-DD hh:mm` in UTC. Also checks
    /// that `around` returns the same pair at any moment between two planned times.
    fn planned(expression: &str, start: &str, count: usize) -> Vec<String> {
        let calendar = Calendar::parse(expression).unwrap();
        let start = start.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap();
        let next = |now| calendar.around(now).unwrap().1;
        let ticks = std::iter::successors(Some(next(start)), |tick| Some(next(*tick)));
        let text = |tick: u64| {
            for now in (tick..next(tick)).step_by(600_000).chain([tick + 999, next(tick) - 1]) {
                assert_eq!(calendar.around(now), Some((tick, next(tick))), "{expression} at {now}");
            }
            Timestamp::from_millisecond(tick.try_into().unwrap())
                .unwrap()
                .to_string()[5..16]
                .replace('T', " ")
        };
        ticks.take(count).map(text).collect()
    }

    #[test]
    fn times_are_utc_unless_expression_names_time_zone() {
        let friday = "2027-01-01T00:00:00Z";
        assert_eq!(planned("0 6 * * MON-FRI", friday, 2), ["01-01 06:00", "01-04 06:00"]);
        assert_eq!(planned("CRON_TZ=Asia/Tokyo 0 30 6 * * MON", friday, 1), ["01-03 21:30"]);
    }

    /// In Berlin, 02:00 to 03:00 does not occur on 2027-03-28.
    #[test]
    fn time_skipped_by_dst_runs_right_after_gap() {
        let planned = |fields| planned(&format!("CRON_TZ=Europe/Berlin {fields}"), "2027-03-28T00:00:00Z", 3);
        assert_eq!(planned("30 2 * * *"), ["03-28 01:00", "03-29 00:30", "03-30 00:30"]);
        assert_eq!(planned("30 2,14 * * *"), ["03-28 01:00", "03-28 12:30", "03-29 00:30"]);
        assert_eq!(planned("*/30 * * * *"), ["03-28 00:30", "03-28 01:00", "03-28 01:30"]);
    }

    /// In Berlin, 02:00 to 03:00 occurs twice on 2027-10-31.
    #[test]
    fn time_repeated_by_dst_runs_once() {
        let planned = |fields| planned(&format!("CRON_TZ=Europe/Berlin {fields}"), "2027-10-30T23:45:00Z", 3);
        assert_eq!(planned("30 2 * * *"), ["10-31 00:30", "11-01 01:30", "11-02 01:30"]);
        assert_eq!(planned("*/30 * * * *"), ["10-31 00:00", "10-31 00:30", "10-31 02:00"]);
    }
}
