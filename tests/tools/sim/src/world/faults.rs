//! Starts and ends the faults of the plan.

use std::time::Duration;

use super::{STEP, World, lock, machine, server};
use crate::plan::{Fault, Kind};

/// The progress through the plan's faults.
#[derive(Default)]
pub(super) struct FaultState {
    /// The number of faults that have started.
    begun: usize,
    /// The active faults.
    present: Vec<Fault>,
    /// The crashed servers, and whether each crash was silent.
    down: Vec<(usize, bool)>,
    /// All faults have ended.
    over: bool,
}

impl FaultState {
    pub(super) fn is_over(&self) -> bool {
        self.over
    }
}

impl World {
    /// Starts and ends the faults that are due.
    pub(super) fn update_faults(&mut self, now: Duration) -> std::io::Result<()> {
        if self.faults.over {
            return Ok(());
        }
        let present = std::mem::take(&mut self.faults.present);
        let over = now >= self.plan.chaos;
        let (ended, present): (Vec<_>, Vec<_>) = present.into_iter().partition(|fault| over || fault.until <= now);
        self.faults.present = present;
        for fault in ended {
            self.end(&fault.kind)?;
        }
        if over {
            self.reset_links();
            self.faults.over = true;
            return Ok(());
        }
        while let Some(fault) = self.plan.faults.get(self.faults.begun).filter(|fault| fault.at <= now) {
            let fault = fault.clone();
            self.faults.begun += 1;
            if self.begin(&fault, now) {
                lock(&self.observer)
                    .trace
                    .add(now, &format!("{:?} until {:?}", fault.kind, fault.until));
                self.faults.present.push(fault);
            }
        }
        Ok(())
    }

    /// Starts a fault. Returns false if it does not apply now.
    fn begin(&mut self, fault: &Fault, now: Duration) -> bool {
        let plan = &self.plan;
        match fault.kind {
            Kind::Hold(one, other) => self.sim.hold(machine(one), server(other)),
            Kind::Cut(one, other) => self.sim.partition(machine(one), server(other)),
            Kind::CutTo(one, other) => self.sim.partition_oneway(machine(one), server(other)),
            Kind::CutFrom(one, other) => self.sim.partition_oneway(server(other), machine(one)),
            Kind::Isolate(one) => (0..plan.servers).for_each(|other| self.sim.partition(machine(one), server(other))),
            Kind::Slow(one, other, latency) => self.set_latency(one, other, latency.max(plan.latency)),
            Kind::Crash { server, keeps, silent } => return self.crash(server, keeps, silent, now),
            Kind::Freeze(server) => self.servers[server].freeze(true),
            Kind::Full(server) => self.servers[server].server().full = true,
            Kind::ForgetScripts(server) => self.servers[server].server().forget_scripts(),
            Kind::ForgetAll(server) => {
                self.servers[server].server().forget();
                lock(&self.observer).allowance.lost(server, now);
            }
            Kind::Pause(index) => match &mut self.machines[index] {
                Some(machine) => machine.pause(fault.until),
                None => return false,
            },
            Kind::Kill(index) => {
                if self.machines[index].is_none() || !self.is_at_work(index) {
                    return false;
                }
                lock(&self.observer).killed(index, now);
                self.sim.crash(machine(index));
                // tokio 1.54 drops its tasks in an order that depends on their ids, which all runs in
                // this process share. The order decides how many random numbers the drops draw.
                let seed = fastrand::get_seed();
                self.machines[index] = None;
                fastrand::seed(seed);
            }
            Kind::Jump(server, by) => self.servers[server].server().clock.ahead += by,
        }
        true
    }

    fn end(&mut self, kind: &Kind) -> std::io::Result<()> {
        match *kind {
            Kind::Hold(one, other) => self.sim.release(machine(one), server(other)),
            Kind::Cut(one, other) => self.sim.repair(machine(one), server(other)),
            Kind::CutTo(one, other) => self.sim.repair_oneway(machine(one), server(other)),
            Kind::CutFrom(one, other) => self.sim.repair_oneway(server(other), machine(one)),
            Kind::Isolate(one) => {
                (0..self.plan.servers).for_each(|other| self.sim.repair(machine(one), server(other)));
            }
            Kind::Slow(one, other, _) => self.set_latency(one, other, self.plan.latency),
            Kind::Crash { server, .. } => self.restart(server),
            Kind::Freeze(server) => self.servers[server].freeze(false),
            Kind::Full(server) => self.servers[server].server().full = false,
            Kind::Kill(index) => {
                // Start the process first, because the restarted kernel task takes its channel.
                self.start_machine(index)?;
                self.sim.bounce(machine(index));
            }
            Kind::ForgetScripts(_) | Kind::ForgetAll(_) | Kind::Pause(_) | Kind::Jump(..) => {}
        }
        Ok(())
    }

    fn crash(&mut self, index: usize, keeps: bool, silent: bool, now: Duration) -> bool {
        if self.faults.down.iter().any(|(down, _)| *down == index) {
            return false;
        }
        self.faults.down.push((index, silent));
        if silent {
            for one in 0..self.plan.machines {
                self.sim.partition(machine(one), server(index));
            }
        }
        self.sim.crash(server(index));
        if !keeps {
            self.servers[index].server().forget();
            lock(&self.observer).allowance.lost(index, now);
        }
        true
    }

    fn restart(&mut self, index: usize) {
        let Some(place) = self.faults.down.iter().position(|(down, _)| *down == index) else {
            return;
        };
        let (_, silent) = self.faults.down.remove(place);
        if silent {
            for one in 0..self.plan.machines {
                self.sim.repair(machine(one), server(index));
            }
        }
        self.sim.bounce(server(index));
    }

    /// Resets all links, which overlapping faults may have left held or slow.
    pub(super) fn reset_links(&mut self) {
        for one in 0..self.plan.machines {
            for other in 0..self.plan.servers {
                self.sim.release(machine(one), server(other));
                self.set_latency(one, other, self.plan.latency);
            }
        }
    }

    /// Lets a message between a machine and a server take up to `most` more than their distance.
    fn set_latency(&self, one: usize, other: usize, most: Duration) {
        let (sim, distance) = (&self.sim, self.plan.round_trips[other] / 2);
        sim.set_link_latency(machine(one), server(other), distance + STEP);
        sim.set_link_max_message_latency(machine(one), server(other), distance + most);
    }

    fn is_at_work(&self, index: usize) -> bool {
        self.machines[index]
            .as_ref()
            .is_some_and(|machine| machine.main.is_some())
    }
}
