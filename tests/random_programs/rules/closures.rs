//! A closure in `spawn_blocking` keeps the locks around it, and can tell when it has lost one.

use lock_runtime::Lease;

use crate::history::{BodyState, Closure, History};

/// What a closure sees in its last moment.
pub(crate) struct ClosureView {
    /// From `current`.
    pub(crate) lease: Lease,
    /// Whether `ensure_held` has succeeded.
    pub(crate) is_confirmed: bool,
}

/// The state of the leases that a closure depends on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leases {
    Held,
    Lost,
}

impl History {
    pub(crate) fn closure_starts(&mut self, body: usize) -> usize {
        let id = self.closures.len();
        self.note(format!("closure {id} starts in body {body}"));
        let mut bodies = vec![body];
        if self.bodies[body].worker.is_none() {
            bodies.extend(self.surrounding(self.bodies[body].call));
        }
        self.closures.push(Closure {
            bodies,
            is_running: true,
        });
        id
    }

    /// Returns the state of the closure's leases before it looks at them.
    pub(crate) fn closure_will_end(&mut self, closure: usize) -> Leases {
        for body in self.closures[closure].bodies.clone() {
            self.check(
                self.bodies[body].lease.is_held() || self.is_dropped_job(body) || self.may_lose_any(body),
                "a closure keeps the locks of all bodies around it",
            );
        }
        self.closures[closure].is_running = false;
        self.leases_of(closure)
    }

    pub(crate) fn closure_ends(&mut self, closure: usize, before: Leases, view: Option<ClosureView>) {
        let is_confirmed = view.as_ref().is_some_and(|view| view.is_confirmed);
        self.note(format!(
            "closure {closure} ends; `ensure_held` succeeds: {is_confirmed}"
        ));
        let bodies = &self.closures[closure].bodies;
        let own = &self.bodies[bodies[0]].lease;
        let has_own_lease = view.is_some_and(|view| view.lease.key() == own.key() && view.lease.fence() == own.fence());
        let may_fail = bodies
            .iter()
            .any(|body| self.is_dropped_job(*body) || self.may_lose_any(*body));
        self.check(has_own_lease, "`current` in a closure is the lease of its body");
        match before {
            Leases::Lost => self.check(!is_confirmed, "`ensure_held` in a closure fails after a loss"),
            Leases::Held => self.check(
                is_confirmed || may_fail,
                "`ensure_held` in a closure fails only with a cause",
            ),
        }
    }

    /// Returns true if a closure keeps the body's lease, which it does also after the body's end.
    pub(super) fn is_held_by_closure(&self, body: usize) -> bool {
        let keeps_body = |closure: &Closure| closure.is_running && closure.bodies.contains(&body);
        let is_held = self.bodies[body].lease.is_held() || !self.may_lose_any(body);
        is_held && self.closures.iter().any(keeps_body)
    }

    fn leases_of(&self, closure: usize) -> Leases {
        for (depth, body) in self.closures[closure].bodies.iter().enumerate() {
            let counts = depth == 0 || !self.call_of(*body).has("continue");
            if counts && !self.bodies[*body].lease.is_held() {
                return Leases::Lost;
            }
        }
        Leases::Held
    }

    fn may_lose_any(&self, body: usize) -> bool {
        let call = self.bodies[body].call;
        self.may_be_replaced(call) || self.calls[call].locks.iter().any(|lock| self.may_lose(call, &lock.key))
    }

    /// The lease of a dropped job keeps its lock, but says that it is not held, to end the closure.
    fn is_dropped_job(&self, body: usize) -> bool {
        self.bodies[body].worker.is_some() && self.bodies[body].state == BodyState::Stopped
    }
}
