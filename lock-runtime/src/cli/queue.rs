//! The `queue` command: jobs and dead letters.

use std::cmp::Reverse;
use std::time::Duration;

use serde_json::{Value, json};

use super::output::{Output, age, duration, printable};
use super::target::Target;
use super::{CliError, Outcome, QueueChange};
use crate::backend::job_store::{Cancellation, QueueCounts};
use crate::queue::Job;

/// The maximum number of dead letters listed per namespace.
const DEAD_LETTERS: u32 = 100;

pub(super) async fn show(target: &Target, output: &mut Output) -> Result<Outcome, CliError> {
    let (mut dead, mut has_calls) = (Vec::new(), false);
    for name in target.namespaces().await? {
        let queue = target.in_namespace(&name)?.queue();
        let counts = queue.counts().await?;
        if is_empty(&counts) {
            continue;
        }
        has_calls = true;
        if output.json {
            output.object(&counts_json(&name, &counts))?;
        } else {
            output.rows(
                [
                    "NAMESPACE",
                    "DUE",
                    "OLDEST DUE FOR",
                    "DELAYED",
                    "RUNNING",
                    "UNSUPPORTED",
                    "DEAD",
                ],
                &[counts_row(&name, &counts)],
            )?;
        }
        let letters = queue.dead_letters(0, DEAD_LETTERS).await?;
        dead.extend(letters.into_iter().map(|call| (name.clone(), call)));
    }
    dead.sort_by_key(|(_, call)| Reverse(call.died_at()));
    if output.json {
        for (namespace, call) in &dead {
            output.object(&dead_letter_json(namespace, call))?;
        }
    } else if !has_calls {
        eprintln!("there are no jobs {target}");
    } else if !dead.is_empty() {
        output.end_table();
        output.line("\nDead letters, the latest first:")?;
        let rows: Vec<_> = dead.iter().map(|(_, call)| dead_letter_row(call)).collect();
        output.rows(["TICKET", "DEAD FOR", "FUNCTION", "KEY", "CAUSE", "ERROR"], &rows)?;
    }
    Ok(Outcome::Done)
}

pub(super) async fn change(target: &Target, change: QueueChange, output: &mut Output) -> Result<Outcome, CliError> {
    let mut count = 0;
    let done = match change {
        QueueChange::Retry { .. } => "retried",
        QueueChange::Cancel { .. } | QueueChange::Purge { .. } => "deleted",
    };
    for name in target.namespaces().await? {
        let queue = target.in_namespace(&name)?.queue();
        let changed = match &change {
            QueueChange::Retry {
                ticket: Some(ticket), ..
            } => u64::from(queue.retry(*ticket).await?),
            QueueChange::Retry { ticket: None, .. } => queue.retry_all().await?,
            // Check that the job exists first: `cancel` also reports success for a job that was
            // cancelled a few minutes ago.
            QueueChange::Cancel { ticket } if queue.get(*ticket).await?.is_none() => 0,
            QueueChange::Cancel { ticket } => match queue.cancel(*ticket).await? {
                Cancellation::Cancelled => 1,
                Cancellation::Running => {
                    eprintln!("the job is running, so it was not cancelled");
                    return Ok(Outcome::Nothing);
                }
                Cancellation::NotFound => 0,
            },
            QueueChange::Purge { older_than } => queue.purge(*older_than).await?,
        };
        if changed > 0 {
            queue.announce(&format!("{changed} {done}")).await?;
        }
        count += changed;
    }
    output.report(&json!({ "calls": count }), &format!("{count} {done}"))?;
    Ok(if count == 0 { Outcome::Nothing } else { Outcome::Done })
}

pub(super) fn is_empty(counts: &QueueCounts) -> bool {
    [
        counts.due,
        counts.delayed,
        counts.running,
        counts.unsupported,
        counts.dead,
    ] == [0; 5]
}

pub(super) fn counts_json(namespace: &str, counts: &QueueCounts) -> Value {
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

pub(super) fn dead_letter_json(namespace: &str, call: &Job) -> Value {
    json!({
        "namespace": namespace,
        "ticket": call.ticket().to_string(),
        "dead_seconds": dead_for(call).as_secs(),
        "function": call.function(),
        "key": call.key().as_str(),
        "cause": call.cause().map(|cause| cause.to_string()),
        "error": call.last_error(),
        "attempts_made": call.attempts_made(),
    })
}

fn dead_letter_row(call: &Job) -> [String; 6] {
    [
        call.ticket().to_string(),
        duration(dead_for(call)),
        printable(call.function().unwrap_or("?")),
        printable(call.key().as_str()),
        call.cause().map_or_else(String::new, |cause| cause.to_string()),
        printable(call.last_error().unwrap_or_default()),
    ]
}

fn dead_for(call: &Job) -> Duration {
    call.died_at().map(age).unwrap_or_default()
}
