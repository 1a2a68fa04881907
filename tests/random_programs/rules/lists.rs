//! What becomes of the jobs of a list.

use lock_runtime::LockError;
use lock_runtime::jobs::JobId;

use crate::history::History;

impl History {
    pub(crate) fn list_returns(&mut self, list: usize, replica: usize, result: &Result<Vec<JobId>, LockError>) {
        self.note(format!("list {list} returns {result:?}"));
        let (enqueued, in_doubt) = match result {
            Ok(ids) => (ids.len(), 0),
            Err(error) => (error.enqueued_jobs().len(), error.jobs_in_doubt()),
        };
        self.lists[list].enqueued = enqueued;
        self.lists[list].in_doubt = in_doubt;
        self.check(
            result.is_ok() || self.shut_down.contains(&replica) || self.has_real_clock,
            "no list fails without a cause",
        );
    }

    /// Call this once the queue is empty.
    pub(crate) fn check_lists(&mut self) {
        for list in std::mem::take(&mut self.lists) {
            self.check(list.runs.is_sorted(), "the jobs of a list run in its order");
            self.check(
                (0..list.enqueued).all(|index| list.runs.contains(&index)),
                "each confirmed job of a list runs",
            );
            self.check(
                list.runs.iter().all(|index| *index < list.enqueued + list.in_doubt),
                "no job runs that its list has reported as not stored",
            );
        }
    }
}
