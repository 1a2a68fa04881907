//! The `queue` command: jobs and dead letters.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, SystemTime};

use lock_runtime::admin;
use lock_runtime::jobs::{Cancellation, Job, JobState, QueueCounts};
use serde_json::{Value, json};

use crate::output::{Table, age, duration, print_line, printable, report, timestamp};
use crate::server::Server;
use crate::{CliError, Exit, QueueChange, confirm};

/// The maximum number of dead letters listed per namespace.
const DEAD_LETTERS: u32 = 100;
/// The maximum number of unfinished jobs listed per namespace and state. The limit is per state, so
/// that many due jobs cannot hide the delayed job that blocks them.
const JOBS_PER_STATE: u32 = 100;
const COUNT_TITLES: [&str; 7] = [
    "NAMESPACE",
    "DUE",
    "OLDEST DUE FOR",
    "DELAYED",
    "RUNNING",
    "UNSUPPORTED",
    "DEAD",
];

pub(crate) async fn show(server: &Server, as_json: bool) -> Result<Exit, CliError> {
    let (mut dead, mut dead_count, mut has_jobs) = (Vec::new(), 0, false);
    let (mut unfinished, mut unfinished_count) = (Vec::new(), 0);
    let mut table = Table::new(COUNT_TITLES);
    for name in server.namespaces().await? {
        let queue = server.in_namespace(&name)?.queue();
        let counts = queue.counts().await?;
        if is_empty(&counts) {
            continue;
        }
        has_jobs = true;
        if as_json {
            print_line(counts_json(&name, &counts))?;
        } else {
            table.print([counts_row(&name, &counts)])?;
        }
        for (state, count) in [
            (JobState::Running, counts.running),
            (JobState::Unsupported, counts.unsupported),
            (JobState::Delayed, counts.delayed),
            (JobState::Due, counts.due),
        ] {
            unfinished_count += count;
            let jobs = queue.list(state, 0, JOBS_PER_STATE).await?;
            unfinished.extend(jobs.into_iter().map(|job| (name.clone(), job)));
        }
        dead_count += counts.dead;
        let letters = queue.list(JobState::Dead, 0, DEAD_LETTERS).await?;
        dead.extend(letters.into_iter().map(|job| (name.clone(), job)));
    }
    // Each state is read with its own request, so a job that changed state meanwhile may appear
    // twice. Remove the duplicates.
    unfinished.sort_by_key(|(_, job)| (job.stored_at(), job.ticket().to_string()));
    unfinished.dedup_by_key(|(_, job)| job.ticket());
    dead.sort_by_key(|(_, job)| Reverse(job.died_at()));
    if as_json {
        for (namespace, job) in &unfinished {
            print_line(job_json(namespace, job))?;
        }
        for (namespace, job) in &dead {
            print_line(dead_letter_json(namespace, job))?;
        }
    } else if has_jobs {
        let title = "Unfinished jobs, the oldest first";
        print_jobs(title, unfinished.iter().map(|(_, job)| job), unfinished_count)?;
        print_dead_letters(dead.iter().map(|(_, job)| job), dead_count)?;
    } else {
        eprintln!("there are no jobs {server}");
    }
    Ok(Exit::Success)
}

pub(crate) fn print_jobs<'a>(heading: &str, jobs: impl Iterator<Item = &'a Job>, count: u64) -> io::Result<()> {
    let titles = ["TICKET", "AGE", "STATE", "ATTEMPTS", "FUNCTION", "KEY", "LAST ERROR"];
    print_section(heading, titles, jobs.map(job_row).collect(), count)
}

pub(crate) fn print_dead_letters<'a>(jobs: impl Iterator<Item = &'a Job>, count: u64) -> io::Result<()> {
    let titles = ["TICKET", "DEAD FOR", "FUNCTION", "KEY", "CAUSE", "ERROR"];
    let rows = jobs.map(dead_letter_row).collect();
    print_section("Dead letters, the latest first", titles, rows, count)
}

/// Prints a table under a heading, if it has rows. `count` is the total number, which may be larger
/// than the number of `rows`.
fn print_section<const N: usize>(
    heading: &str,
    titles: [&str; N],
    rows: Vec<[String; N]>,
    count: u64,
) -> io::Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    let omitted = count.saturating_sub(rows.len() as u64);
    print_line(format!("\n{heading}:"))?;
    Table::new(titles).print(rows)?;
    if omitted > 0 {
        print_line(format!("and {omitted} more"))?;
    }
    Ok(())
}

pub(crate) async fn change(server: &Server, change: QueueChange, as_json: bool) -> Result<Exit, CliError> {
    let mut count = 0;
    let done = match change {
        QueueChange::Retry { .. } => "retried",
        QueueChange::Cancel { .. } | QueueChange::Purge { .. } => "deleted",
    };
    let namespaces = server.namespaces().await?;
    let mut confirmed = None;
    if let QueueChange::Purge { older_than, yes: false } = change {
        confirmed = confirm_purge(server, &namespaces, older_than).await?;
        if confirmed.is_none() {
            return Ok(Exit::NothingDone);
        }
    }
    for name in namespaces {
        let queue = server.in_namespace(&name)?.queue();
        let changed = match &change {
            QueueChange::Retry { ticket, .. } => match ticket {
                Some(ticket) => u64::from(queue.retry(*ticket).await?),
                None => queue.retry_all().await?,
            },
            // Check that the job exists first: `cancel` also reports success for a job that was
            // cancelled a few minutes ago.
            QueueChange::Cancel { ticket } if queue.get(*ticket).await?.is_none() => 0,
            QueueChange::Cancel { ticket } => match queue.cancel(*ticket).await? {
                Cancellation::Cancelled => 1,
                Cancellation::Running => {
                    eprintln!("cannot cancel a running job; try again when its current attempt has ended");
                    return Ok(Exit::NothingDone);
                }
                _ => 0,
            },
            QueueChange::Purge { older_than, .. } => match confirmed.as_ref().and_then(|times| times.get(&name)) {
                Some(now) => admin::purge_at(&queue, *now, *older_than).await?,
                None => queue.purge(*older_than).await?,
            },
        };
        if changed > 0 {
            admin::announce(&queue, &format!("{changed} {done}")).await?;
        }
        count += changed;
    }
    report(as_json, &json!({ "jobs": count }), &format!("{count} {done}"))?;
    Ok(if count == 0 { Exit::NothingDone } else { Exit::Success })
}

/// Asks whether to delete the dead letters. Returns `None` if the operator declines.
///
/// Otherwise returns, for each namespace, the server time at which its dead letters were counted.
/// The purge uses that time as "now", so it does not delete jobs that die while the prompt is open.
async fn confirm_purge(
    server: &Server,
    namespaces: &BTreeSet<String>,
    older_than: Duration,
) -> Result<Option<BTreeMap<String, u64>>, CliError> {
    confirm::require_terminal("delete the dead letters")?;
    let (mut times, mut dead) = (BTreeMap::new(), Vec::new());
    for name in namespaces {
        let (counts, now) = admin::counts_and_time(&server.in_namespace(name)?.queue()).await?;
        times.insert(name.clone(), now);
        if counts.dead > 0 {
            dead.push(format!("{} in the namespace {name:?}", counts.dead));
        }
    }
    let which = if older_than.is_zero() {
        "all of them".to_owned()
    } else {
        let limit = humantime::format_duration(older_than);
        format!("those that died more than {limit} ago")
    };
    let question = format!(
        "{} has dead letters ({}). Permanently delete {which}?",
        server.url,
        dead.join(", ")
    );
    Ok((dead.is_empty() || confirm::ask(&question)?).then_some(times))
}

pub(crate) fn is_empty(counts: &QueueCounts) -> bool {
    counts.due == 0 && counts.delayed == 0 && counts.running == 0 && counts.unsupported == 0 && counts.dead == 0
}

pub(crate) fn counts_json(namespace: &str, counts: &QueueCounts) -> Value {
    json!({
        "namespace": namespace,
        "due": counts.due,
        "oldest_due_seconds": counts.oldest_due.map(|age| age.as_secs()),
        "delayed": counts.delayed,
        "running": counts.running,
        "unsupported": counts.unsupported,
        "dead": counts.dead,
    })
}

fn counts_row(namespace: &str, counts: &QueueCounts) -> [String; 7] {
    [
        printable(namespace),
        counts.due.to_string(),
        counts.oldest_due.map_or_else(|| "-".to_owned(), duration),
        counts.delayed.to_string(),
        counts.running.to_string(),
        counts.unsupported.to_string(),
        counts.dead.to_string(),
    ]
}

fn state_name(state: JobState) -> &'static str {
    match state {
        JobState::Due => "due",
        JobState::Delayed => "delayed",
        JobState::Running => "running",
        JobState::Unsupported => "unsupported",
        JobState::Dead => "dead",
        _ => "unknown",
    }
}

pub(crate) fn job_json(namespace: &str, job: &Job) -> Value {
    json!({
        "namespace": namespace,
        "ticket": job.ticket().to_string(),
        "state": state_name(job.state()),
        "function": job.function(),
        "key": job.key().as_str(),
        "enqueued_at": timestamp(job.stored_at()),
        "next_attempt_at": job.next_attempt_at().map(timestamp),
        "worker": job.worker(),
        "error": job.last_error(),
        "attempts_made": job.attempts_made(),
        "max_attempts": job.max_attempts(),
    })
}

fn job_row(job: &Job) -> [String; 7] {
    let name = state_name(job.state());
    let state = match (job.state(), job.next_attempt_at(), job.worker()) {
        (JobState::Delayed, Some(next), _) => {
            let delay = next.duration_since(SystemTime::now()).unwrap_or_default();
            format!("{name} for {}", duration(delay))
        }
        (_, _, Some(worker)) => format!("{name} on {}", printable(worker)),
        _ => name.to_owned(),
    };
    [
        job.ticket().to_string(),
        duration(age(job.stored_at())),
        state,
        format!("{}/{}", job.attempts_made(), job.max_attempts()),
        printable(job.function().unwrap_or("?")),
        printable(job.key().as_str()),
        printable(job.last_error().unwrap_or("-")),
    ]
}

pub(crate) fn dead_letter_json(namespace: &str, job: &Job) -> Value {
    json!({
        "namespace": namespace,
        "ticket": job.ticket().to_string(),
        "state": state_name(job.state()),
        "dead_seconds": dead_for(job).as_secs(),
        "function": job.function(),
        "key": job.key().as_str(),
        "cause": job.cause().map(|cause| cause.to_string()),
        "error": job.last_error(),
        "attempts_made": job.attempts_made(),
    })
}

fn dead_letter_row(job: &Job) -> [String; 6] {
    [
        job.ticket().to_string(),
        duration(dead_for(job)),
        printable(job.function().unwrap_or("?")),
        printable(job.key().as_str()),
        job.cause().map_or_else(String::new, |cause| cause.to_string()),
        printable(job.last_error().unwrap_or_default()),
    ]
}

fn dead_for(job: &Job) -> Duration {
    job.died_at().map(age).unwrap_or_default()
}
