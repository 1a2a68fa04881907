//! The operations that read jobs: count, list, find.

use std::collections::btree_set::Range;
use std::time::Duration;

use uuid::Uuid;

use super::table::{JobPhase, JobTable};
use crate::backend::jobs::{FindReply, JobCounts, JobRecord, JobState};

impl JobTable {
    pub(super) fn count(&self, now: u64) -> JobCounts {
        let due = self.waiting.range(..=(now, Uuid::max())).count();
        let jobs = [
            due,
            self.waiting.len() - due,
            self.running.len(),
            self.unsupported.len(),
            self.dead.len(),
        ];
        let oldest_due = self.waiting.first().and_then(|(due, _)| now.checked_sub(*due));
        JobCounts::new(
            jobs.map(|count| count as u64),
            oldest_due.map(Duration::from_millis),
            now,
        )
    }

    pub(super) fn list(&self, state: JobState, offset: u64, limit: u32, now: u64) -> Vec<JobRecord> {
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let in_order = |jobs: Range<'_, (u64, Uuid)>| jobs.skip(offset).take(limit).map(|(_, id)| *id).collect();
        let ids: Vec<Uuid> = match state {
            JobState::Due => in_order(self.waiting.range(..=(now, Uuid::max()))),
            JobState::Delayed => in_order(self.waiting.range((now + 1, Uuid::nil())..)),
            JobState::Running => in_order(self.running.range(..)),
            JobState::Unsupported => self.unsupported.values().skip(offset).take(limit).copied().collect(),
            JobState::Dead => self.dead.values().rev().skip(offset).take(limit).copied().collect(),
        };
        ids.into_iter().filter_map(|id| self.record(id, now)).collect()
    }

    pub(super) fn find(&self, id: Uuid, now: u64) -> FindReply {
        match (self.record(id, now), self.ended.get(&id)) {
            (Some(record), _) => FindReply::Job(Box::new(record)),
            (None, Some(end)) => end.clone(),
            (None, None) => FindReply::Nothing,
        }
    }

    fn record(&self, id: Uuid, now: u64) -> Option<JobRecord> {
        let job = self.jobs.get(&id)?;
        let (state, at, worker) = match &job.phase {
            JobPhase::Waiting { .. } if job.due <= now => (JobState::Due, job.due, None),
            JobPhase::Waiting { .. } => (JobState::Delayed, job.due, None),
            JobPhase::Running { until, worker, .. } => (JobState::Running, *until, Some(worker.clone())),
            JobPhase::Unsupported { position } => (JobState::Unsupported, *position / 1_000, None),
            JobPhase::Dead { since: (since, _) } => (JobState::Dead, *since, None),
        };
        Some(JobRecord {
            id,
            state,
            group: job.group.clone(),
            payload: job.payload.clone(),
            stored: job.stored,
            at,
            attempts_made: job.attempts_made,
            max_attempts: job.max_attempts,
            worker,
            cause: job.cause.clone(),
            error: job.error.clone(),
        })
    }
}
