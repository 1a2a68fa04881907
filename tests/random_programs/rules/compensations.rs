//! When a compensation may run, and when it must.

use crate::functions::Lock;
use crate::history::{Body, BodyState, Call, Compensation, History, Outcome};

impl History {
    /// Returns the body that is compensated.
    pub(crate) fn compensation_starts(&mut self, call: usize, replica: usize) -> Option<usize> {
        let body = self.bodies_of(call).rfind(|body| {
            let body = &self.bodies[*body];
            let has_ended_late = self.has_real_clock && body.state != BodyState::Running;
            body.replica == replica
                && body.compensation == Compensation::NotStarted
                && (body.state == BodyState::Stopped || has_ended_late)
        });
        self.check(
            body.is_some(),
            "a compensation runs once, and after its body was stopped",
        );
        body
    }

    /// Returns true if the call has a compensation, and a loss would drop it together with a caller
    /// that has none.
    pub(crate) fn cannot_compensate(&self, call: usize) -> bool {
        let dropping = self.dropping_ancestors(call);
        let drops_without_compensation = |(position, body): (usize, &usize)| {
            let further_out = &dropping[position + 1..];
            let is_shared = |lock: &Lock| {
                lock.has("reentrant")
                    && further_out
                        .iter()
                        .any(|outer| self.call_of(*outer).lock(&lock.key).is_some())
            };
            let caller = self.call_of(*body);
            !caller.has("compensate") && !caller.locks.iter().all(is_shared)
        };
        self.calls[call].has("compensate") && dropping.iter().enumerate().any(drops_without_compensation)
    }

    /// Returns the ancestors whose loss would drop the call, from the innermost.
    fn dropping_ancestors(&self, call: usize) -> Vec<usize> {
        let mut bodies = Vec::new();
        let mut inner = call;
        for body in self.ancestors(call) {
            if self.calls[inner].node.shield.is_some() {
                break;
            }
            inner = self.bodies[body].call;
            if !self.calls[inner].has("continue") {
                bodies.push(body);
            }
        }
        bodies
    }

    /// Call this when the program has ended.
    pub(crate) fn check_compensations(&mut self) {
        let half_done: Vec<&Call> = self
            .bodies
            .iter()
            .filter(|body| self.lacks_compensation(body))
            .map(|body| &self.calls[body.call])
            .collect();
        let is_explained = half_done.iter().all(|call| {
            let name = call.node.function.name;
            let of_same_function = half_done.iter().filter(|other| other.node.function.name == name);
            self.warnings("compensation was dropped", call) >= of_same_function.count()
        });
        self.check(is_explained, "a stopped body is compensated, or a warning says why not");
    }

    fn lacks_compensation(&self, body: &Body) -> bool {
        self.calls[body.call].has("compensate")
            && body.state == BodyState::Stopped
            && body.compensation != Compensation::Finished
            && !self.may_exceed_shield_limit(body.call)
    }

    /// The warning of a shield cannot name the functions inside it.
    fn may_exceed_shield_limit(&self, call: usize) -> bool {
        if self.traces.warnings("shield's `limit`").is_empty() {
            return false;
        }
        let is_cut_off = |call: &Call| call.node.shield.is_some() && call.outcome == Outcome::NotReturned;
        is_cut_off(&self.calls[call]) || self.ancestors(call).any(|body| is_cut_off(self.call_of(body)))
    }
}
