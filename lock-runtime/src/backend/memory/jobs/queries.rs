//! The operations that read jobs: count, list, find.

use std::time::Duration;

use uuid::Uuid;

use super::table::{JobPhase, JobTable, Order};
use crate::backend::job_store::{FindReply, JobCounts, JobRecord, JobState, QueueCounts};

impl JobTable {
    pub(super) fn count(&mut self, now: u64) -> JobCounts {
        self.update_due(now);
        let count = |len: usize| u64::try_from(len).unwrap_or(u64::MAX);
        let oldest_due = self.due.first().map(|(due, _)| now.saturating_sub(*due));
        let counts = QueueCounts {
            due: count(self.due.len()),
            delayed: count(self.delayed.len()),
            running: count(self.running.len()),
            unsupported: count(self.unsupported.len()),
            dead: count(self.dead.len()),
            oldest_due: oldest_due.map(Duration::from_millis),
        };
        JobCounts { counts, now }
    }

    fn update_due(&mut self, now: u64) {
        while let Some(place) = self.delayed.first().filter(|(due, _)| *due <= now).copied() {
            self.delayed.remove(&place);
            self.due.insert(place);
        }
    }

    pub(super) fn list(&mut self, state: JobState, offset: u64, limit: u32, now: u64) -> Vec<JobRecord> {
        self.update_due(now);
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let in_order = |order: &Order| order.iter().skip(offset).take(limit).map(|(_, id)| *id).collect();
        let ids: Vec<Uuid> = match state {
            JobState::Due => in_order(&self.due),
            JobState::Delayed => in_order(&self.delayed),
            JobState::Running => in_order(&self.running),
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
