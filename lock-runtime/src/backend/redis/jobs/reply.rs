//! Parses the replies of the scripts. `None` means that the reply is unexpected.

#[cfg(feature = "__admin")]
use std::ops::ControlFlow;
use std::time::Duration;

use redis::Value;
use uuid::Uuid;

use super::repair::RepairStatus;
#[cfg(feature = "__admin")]
use crate::backend::job_store::GroupPage;
use crate::backend::job_store::{
    Cancellation, EnqueueReply, FindReply, JobCounts, JobRecord, JobState, LeasedJob, LeasedJobs, QueueCounts,
    SettleReply, UnsupportedJob, UpcomingJob,
};
use crate::backend::{Applied, BackendError, BackendErrorKind};

/// Builds the error for an unexpected reply. Omits the reply, which may be megabytes of user data.
pub(super) fn unexpected(script: &str) -> BackendError {
    let reason = format!(
        "the job queue script `{script}` returned an unexpected reply; check whether another program writes to the \
         queue's Redis keys"
    );
    BackendError::new(BackendErrorKind::Permanent, Applied::Unknown, reason)
}

/// Parses a repair status. `None` means that the queue is intact and the operation ran.
pub(super) fn repair_status(reply: &Value) -> Option<RepairStatus> {
    match reply {
        Value::SimpleString(status) if status == "REPAIRING" => Some(RepairStatus::Advanced),
        Value::SimpleString(status) if status == "BUSY" => Some(RepairStatus::Busy),
        _ => None,
    }
}

pub(super) fn enqueued(reply: &Value) -> Option<EnqueueReply> {
    match array(reply)? {
        [Value::Int(1)] => Some(EnqueueReply::Stored),
        [Value::Int(2), id] => Some(EnqueueReply::Coalesced(uuid(id)?)),
        [Value::Int(0), count] => Some(EnqueueReply::Full(number(count)?)),
        _ => None,
    }
}

pub(super) fn leased_jobs(reply: &Value) -> Option<LeasedJobs> {
    let [leased, upcoming, dead, unsupported, next, lost @ ..] = array(reply)? else {
        return None;
    };
    Some(LeasedJobs {
        leased: list(leased, leased_job)?,
        upcoming: list(upcoming, |reply| match array(reply)? {
            [id, group] => Some(UpcomingJob {
                id: uuid(id)?,
                group: text(group)?,
            }),
            _ => None,
        })?,
        dead: list(dead, uuid)?,
        unsupported: list(unsupported, |reply| match array(reply)? {
            [id, position, payload] => Some(UnsupportedJob {
                id: uuid(id)?,
                position: number(position)?,
                payload: text(payload)?,
            }),
            _ => None,
        })?,
        next: duration_or_none(next)?,
        lost_to_eviction: lost.first().and_then(number),
    })
}

fn leased_job(reply: &Value) -> Option<LeasedJob> {
    let [id, token, group, payload, made, max, delay, early, age, stalls] = array(reply)? else {
        return None;
    };
    Some(LeasedJob {
        id: uuid(id)?,
        token: uuid(token)?,
        group: text(group)?,
        payload: text(payload)?,
        attempts_made: count(made)?,
        max_attempts: count(max)?,
        delay: duration(delay)?,
        early: duration(early)?,
        age: duration(age)?,
        is_suspect: count(stalls)? > 0,
    })
}

pub(super) fn extended(reply: &Value, count: usize) -> Option<Vec<bool>> {
    list(reply, flag).filter(|kept| kept.len() == count)
}

pub(super) fn settled(reply: &Value) -> Option<SettleReply> {
    match reply {
        Value::Int(0) => Some(SettleReply::NotLeased),
        Value::Int(1) => Some(SettleReply::Settled),
        Value::Int(2) => Some(SettleReply::Exhausted),
        _ => None,
    }
}

pub(super) fn counts(reply: &Value) -> Option<JobCounts> {
    let [due, delayed, running, unsupported, dead, oldest, now] = array(reply)? else {
        return None;
    };
    let counts = QueueCounts {
        due: number(due)?,
        delayed: number(delayed)?,
        running: number(running)?,
        unsupported: number(unsupported)?,
        dead: number(dead)?,
        oldest_due: duration_or_none(oldest)?,
    };
    let now = number(now)?;
    Some(JobCounts { counts, now })
}

pub(super) fn listed(reply: &Value, state: JobState) -> Option<Vec<JobRecord>> {
    list(reply, |reply| match array(reply)? {
        [id, at, text, payload] => record(uuid(id)?, state, at, text, payload),
        _ => None,
    })
}

pub(super) fn found(reply: &Value, id: Uuid) -> Option<FindReply> {
    match reply {
        Value::Int(0) => Some(FindReply::Nothing),
        Value::Int(1) => Some(FindReply::Done),
        Value::Int(2) => Some(FindReply::Cancelled),
        _ => Some(FindReply::Job(Box::new(described(reply, id)?))),
    }
}

/// Parses the reply of `list_group.lua`. `Continue((cursor, count))` means: call the script again
/// with these arguments.
#[cfg(feature = "__admin")]
pub(super) fn group(reply: &Value) -> Option<ControlFlow<GroupPage, (String, u64)>> {
    let [count, rest] = array(reply)? else {
        return None;
    };
    let count = number(count)?;
    if let Some(cursor) = text(rest) {
        return Some(ControlFlow::Continue((cursor, count)));
    }
    let jobs = list(rest, |job| match array(job)? {
        [id, job] => described(job, uuid(id)?),
        _ => None,
    })?;
    Some(ControlFlow::Break(GroupPage { jobs, count }))
}

fn described(reply: &Value, id: Uuid) -> Option<JobRecord> {
    let [state, at, text, payload] = array(reply)? else {
        return None;
    };
    record(id, self::state(&self::text(state)?)?, at, text, payload)
}

pub(super) fn cancelled(reply: &Value) -> Option<Cancellation> {
    match reply {
        Value::Int(0) => Some(Cancellation::NotFound),
        Value::Int(1) => Some(Cancellation::Cancelled),
        Value::Int(2) => Some(Cancellation::Running),
        _ => None,
    }
}

pub(super) fn flag(reply: &Value) -> Option<bool> {
    match reply {
        Value::Int(0) => Some(false),
        Value::Int(1) => Some(true),
        _ => None,
    }
}

pub(super) fn number(reply: &Value) -> Option<u64> {
    match reply {
        Value::Int(number) => u64::try_from(*number).ok(),
        _ => None,
    }
}

pub(super) fn state_name(state: JobState) -> &'static str {
    match state {
        JobState::Due => "due",
        JobState::Delayed => "delayed",
        JobState::Running => "running",
        JobState::Unsupported => "unsupported",
        JobState::Dead => "dead",
    }
}

fn state(name: &str) -> Option<JobState> {
    use JobState::{Dead, Delayed, Due, Running, Unsupported};
    let states = [Due, Delayed, Running, Unsupported, Dead];
    states.into_iter().find(|state| state_name(*state) == name)
}

fn record(id: Uuid, state: JobState, at: &Value, record: &Value, payload: &Value) -> Option<JobRecord> {
    let record: serde_json::Value = serde_json::from_slice(bytes(record)?).ok()?;
    let text = |name: &str| record[name].as_str().map(str::to_owned);
    let count = |name: &str| record[name].as_u64().and_then(|count| u32::try_from(count).ok());
    Some(JobRecord {
        id,
        state,
        group: text("group")?,
        payload: self::text(payload)?,
        stored: record["stored"].as_u64()?,
        at: number(at)?,
        attempts_made: count("tried")?,
        max_attempts: count("attempts")?,
        worker: text("worker"),
        cause: text("cause").or_else(|| text("unsupported")),
        error: text("error"),
    })
}

fn array(reply: &Value) -> Option<&[Value]> {
    match reply {
        Value::Array(parts) => Some(parts),
        _ => None,
    }
}

fn list<T>(reply: &Value, one: impl Fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    array(reply)?.iter().map(one).collect()
}

fn bytes(reply: &Value) -> Option<&[u8]> {
    match reply {
        Value::BulkString(bytes) => Some(bytes),
        _ => None,
    }
}

fn text(reply: &Value) -> Option<String> {
    String::from_utf8(bytes(reply)?.to_vec()).ok()
}

fn uuid(reply: &Value) -> Option<Uuid> {
    Uuid::try_parse_ascii(bytes(reply)?).ok()
}

fn count(reply: &Value) -> Option<u32> {
    u32::try_from(number(reply)?).ok()
}

fn duration(reply: &Value) -> Option<Duration> {
    number(reply).map(Duration::from_millis)
}

fn duration_or_none(reply: &Value) -> Option<Option<Duration>> {
    match reply {
        Value::Int(ms) => Some(u64::try_from(*ms).ok().map(Duration::from_millis)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexpected_reply_is_rejected() {
        let strange = [
            Value::Nil,
            Value::Okay,
            Value::Int(7),
            Value::Int(-1),
            Value::Array(Vec::new()),
            Value::Array(vec![Value::Int(1), Value::Int(1)]),
            Value::Array(vec![Value::BulkString(b"due".to_vec()); 4]),
        ];
        for reply in strange {
            assert_eq!(enqueued(&reply), None, "{reply:?}");
            assert_eq!(leased_jobs(&reply), None, "{reply:?}");
            assert_eq!(extended(&reply, 1), None, "{reply:?}");
            assert_eq!(settled(&reply), None, "{reply:?}");
            assert_eq!(counts(&reply), None, "{reply:?}");
            assert_eq!(found(&reply, Uuid::nil()), None, "{reply:?}");
            assert_eq!(cancelled(&reply), None, "{reply:?}");
            assert_eq!(flag(&reply), None, "{reply:?}");
        }
    }
}
