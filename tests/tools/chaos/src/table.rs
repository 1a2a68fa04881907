//! Prints the progress and the results.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use lock_tests::holds::Violations;
use lock_tests::resource::Counter;

use crate::flags::Plan;
use crate::record::Record;

/// The state after all clients have exited.
pub(crate) struct Findings {
    pub(crate) counters: Vec<Counter>,
    pub(crate) holds: Violations,
    /// The injected faults that can make servers lose locks. Without any, no two holds may overlap.
    pub(crate) lossy_faults: Vec<String>,
    /// The locks that remained one ttl after the last client had exited.
    pub(crate) left_over: Vec<String>,
    /// Whether the run has enqueued jobs.
    pub(crate) has_jobs: bool,
}

/// The line that is printed now and then during the run.
pub(crate) fn progress(elapsed: Duration, record: &Record) -> String {
    let (lost, faults): (u64, u64) = (record.lost.values().sum(), record.faults.values().sum());
    let (seconds, acquired, latest) = (elapsed.as_secs(), record.acquired, &record.latest);
    format!("{seconds:>5} s  {acquired} acquired, {lost} lost, {faults} faults  {latest}")
}

/// Prints the table. Returns whether the run has passed.
pub(crate) fn report(plan: &Plan, took: Duration, record: &Record, findings: &Findings) -> bool {
    let total = |of: fn(&Counter) -> u64| findings.counters.iter().map(of).sum::<u64>();
    let (holds, updates) = (&findings.holds, total(|counter| counter.accepted));
    let stale_writes = total(|counter| counter.stale_writes);
    let row = |name: &str, value: &dyn Display| println!("{name:<36}{value}");
    println!();
    row("topology", &crate::servers::name_of(&plan.topology));
    row("round-trip time", &format!("{:?}", plan.distances.rtt));
    row("seed", &plan.seed);
    row("fences", &if plan.without_fences { "not checked" } else { "checked" });
    row("time", &format!("{took:.0?}"));
    row(
        "clients",
        &format!("{} at a time, {} in all", plan.clients, record.clients),
    );
    row("tasks in each client", &plan.tasks);
    row("faults", &by_name(&record.faults));
    row("acquisitions", &record.acquired);
    row("bodies completed in an overload", &record.served);
    row("conflicts", &record.conflicts);
    row("unknown outcomes", &record.unknowns);
    row("unavailable", &record.unavailable);
    row("releases without a reply", &record.unreleased);
    row("leases lost", &by_name(&record.lost));
    row("from loss to the body's end", &percentiles(&record.reactions()));
    row("updates", &updates);
    row(
        "stale reads that fences stopped",
        &(total(|counter| counter.stopped) - stale_writes),
    );
    row("stale writes that fences stopped", &stale_writes);
    let may_overlap = !findings.lossy_faults.is_empty();
    row(
        if may_overlap {
            "overlaps"
        } else {
            "overlaps (must be 0)"
        },
        &overlaps(holds),
    );
    if findings.has_jobs {
        row("jobs confirmed and checked", &record.jobs_checked);
        row("jobs not confirmed", &record.jobs_unconfirmed);
        row("jobs lost with an excuse", &by_name(&record.jobs_excused));
        row("jobs lost (must be 0)", &by_name(&record.jobs_lost));
    }

    let repeated = total(|counter| counter.repeated).max(holds.repeated.len() as u64);
    // `overwritten` also counts lost updates that the final value does not reveal.
    let lost = total(|counter| counter.overwritten.max(counter.accepted.saturating_sub(counter.value)));
    let must_be_zero = [
        ("fences given twice", repeated),
        ("fences that went back", holds.decreased.len() as u64),
        ("lost updates", lost),
        ("keys left over", findings.left_over.len() as u64),
        ("clients that crashed", record.crashed),
        ("errors of another kind", record.error_count),
    ];
    for (name, count) in must_be_zero {
        row(&format!("{name} (must be 0)"), &count);
    }
    for hold in holds.decreased.iter().chain(&holds.repeated) {
        println!("  wrong fencing token: {hold:?}");
    }
    for detail in record.errors.iter().chain(&findings.left_over) {
        println!("  {detail}");
    }
    must_be_zero.iter().all(|(_, count)| *count == 0)
        && (may_overlap || holds.overlaps.is_empty())
        && record.acquired > 0
        && updates > 0
        && record.jobs_lost.is_empty()
        && (!findings.has_jobs || record.jobs_checked > 0)
}

/// Formats the sum and its parts, as in `3: kill 1, pause 2`.
fn by_name(counts: &BTreeMap<impl Display, u64>) -> String {
    let all: u64 = counts.values().sum();
    if counts.is_empty() {
        return all.to_string();
    }
    let named: Vec<_> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
    format!("{all}: {}", named.join(", "))
}

fn overlaps(holds: &Violations) -> String {
    match holds.overlaps.iter().map(|overlap| overlap.end - overlap.start).max() {
        None => "0".to_owned(),
        Some(longest) => format!(
            "{}, the longest {:.0?}",
            holds.overlaps.len(),
            Duration::from_nanos(longest)
        ),
    }
}

/// Formats the percentiles of times in nanoseconds.
fn percentiles(times: &[u64]) -> String {
    let mut times = times.to_vec();
    times.sort_unstable();
    let at = |hundredths: usize| {
        let index = (times.len() * hundredths / 100).min(times.len().checked_sub(1)?);
        times.get(index).map(|nanos| Duration::from_nanos(*nanos))
    };
    match (at(50), at(99), at(100)) {
        (Some(half), Some(most), Some(all)) => format!("p50 {half:.1?}, p99 {most:.1?}, max {all:.1?}"),
        _ => "no loss".to_owned(),
    }
}
