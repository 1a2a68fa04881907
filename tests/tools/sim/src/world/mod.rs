//! The simulated world: the servers, the machines and the links between them. It runs in steps.

mod faults;
mod host;
mod machine;
mod network;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use machine::TrueClock;

use self::faults::FaultState;
use self::host::Host;
use self::machine::Machine;
use self::network::{Socket, kernel};
use crate::observer::Observer;
use crate::plan::Plan;
use crate::program::{self, Context};
use crate::server::{Server, ServerClock};

/// The time of one step.
pub const STEP: Duration = Duration::from_millis(2);
/// All processes must end within this time after the last fault.
const LIMIT: Duration = Duration::from_secs(40);
/// Delayed messages arrive within this time after the last fault.
const SETTLED: Duration = Duration::from_millis(100);
/// How long a task may outlive its manager. It exceeds the 30 s for which a release is retried.
const LINGER: Duration = Duration::from_secs(35);

/// One run.
pub(crate) struct World {
    plan: Arc<Plan>,
    sim: turmoil::Sim<'static>,
    observer: Arc<Mutex<Observer>>,
    servers: Vec<Host>,
    machines: Vec<Option<Machine>>,
    sockets: Vec<Socket>,
    /// The number of starts of each machine.
    incarnations: Vec<u64>,
    faults: FaultState,
}

impl World {
    /// Makes the servers and starts the client processes, which begin to run at the first step.
    pub(crate) fn new(plan: &Plan, printed: bool) -> std::io::Result<Self> {
        // Seed the library's own randomness, such as its retry jitter.
        fastrand::seed(plan.seed);
        lock_runtime::simulation::NEXT_TIMESTAMP.set(Some(1_800_000_000_000));
        let plan = Arc::new(plan.clone());
        let mut sim = turmoil::Builder::new()
            .rng_seed(plan.seed)
            .tick_duration(STEP)
            .simulation_duration(Duration::from_secs(3_600))
            .epoch(std::time::UNIX_EPOCH)
            .min_message_latency(STEP)
            .max_message_latency(plan.latency)
            .tcp_capacity(4_096)
            .enable_random_order()
            .build();
        let servers: Vec<_> = (0..plan.servers)
            .map(|index| {
                let clock = ServerClock {
                    faster: plan.rates[index],
                    ahead: plan.ahead[index],
                };
                let mut server = Server::new(server(index), clock);
                server.version = plan.version;
                server.patch = plan.patch;
                Host::new(server)
            })
            .collect();
        for (index, host) in servers.iter().enumerate() {
            let host = host.clone();
            sim.host(server(index), move || host.clone().serve());
        }
        let observer = Observer::new(plan.servers, plan.beyond, printed);
        let mut world = Self {
            sim,
            observer: Arc::new(Mutex::new(observer)),
            servers,
            machines: Vec::new(),
            sockets: Vec::new(),
            incarnations: vec![0; plan.machines],
            faults: FaultState::default(),
            plan,
        };
        for index in 0..world.plan.machines {
            let socket = Socket::default();
            world.sockets.push(socket.clone());
            world.machines.push(None);
            world.sim.host(machine(index), move || kernel(socket.clone()));
            world.start_machine(index)?;
        }
        world.reset_links();
        Ok(world)
    }

    /// Runs until all processes have ended, or until there is a violation.
    pub(crate) fn run(&mut self) -> Result<(), Box<dyn std::error::Error>> {
        let plan = Arc::clone(&self.plan);
        let longest = plan.longest() + 2 * STEP;
        let farthest = plan.round_trips.iter().copied().max().unwrap_or_default();
        loop {
            let now = self.sim.elapsed();
            self.update_faults(now)?;
            self.sim.step()?;
            let now = self.sim.elapsed();
            self.report_requests();
            let mut running = false;
            for index in 0..self.machines.len() {
                running |= self.step_machine(index, now);
            }
            let guards: Vec<_> = self.servers.iter().map(Host::server).collect();
            let servers: Vec<&Server> = guards.iter().map(|guard| &**guard).collect();
            let mut observer = lock(&self.observer);
            observer.check_holders(&servers, now);
            observer.check_fences(&servers, now);
            observer.check_ttls(&servers, longest, now);
            let over = !running && now > plan.chaos && self.faults.is_over();
            if over {
                observer.check_leftovers(&servers, plan.chaos + SETTLED + farthest, now);
            } else if now > plan.chaos + LIMIT {
                observer.violation(now, "the run does not end");
            }
            if over || !observer.violations.is_empty() {
                break;
            }
        }
        self.check_tasks();
        Ok(())
    }

    /// The observer of this run.
    pub(crate) fn observer(&self) -> MutexGuard<'_, Observer> {
        lock(&self.observer)
    }

    /// Whether a server has applied the plan's patch to a script.
    pub(crate) fn has_patched(&self) -> bool {
        self.servers.iter().any(|host| host.server().has_patched)
    }

    /// The true time.
    pub(crate) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    fn start_machine(&mut self, index: usize) -> std::io::Result<()> {
        self.incarnations[index] += 1;
        let network = self.sockets[index].open();
        let (observer, plan) = (Arc::clone(&self.observer), Arc::clone(&self.plan));
        let incarnation = self.incarnations[index];
        let started = Machine::start(self.sim.elapsed(), move |clock| {
            let context = Context {
                machine: index,
                incarnation,
                clock,
                observer,
                plan,
            };
            program::main(context, network)
        })?;
        self.machines[index] = Some(started);
        Ok(())
    }

    /// Runs a machine for one step. Returns whether its process runs, or will be started again.
    fn step_machine(&mut self, index: usize, now: Duration) -> bool {
        let Some(machine) = &mut self.machines[index] else {
            return true;
        };
        machine.run_to(now, STEP);
        let ended = machine.has_ended();
        let mut observer = lock(&self.observer);
        if machine.is_awake(now, STEP) {
            let _inside = machine.enter();
            observer.check_leases(index, now, STEP);
        }
        match ended {
            Ok(ended) => !ended,
            Err(error) => {
                observer.violation(now, &format!("m{index}: {error}"));
                false
            }
        }
    }

    /// Gives the observer the commands and scripts that the servers executed in the last step.
    fn report_requests(&self) {
        let mut observer = lock(&self.observer);
        for (index, host) in self.servers.iter().enumerate() {
            let mut server = host.server();
            for execution in std::mem::take(&mut server.executions) {
                observer.executed(index, &server.name, &execution);
            }
        }
    }

    /// Checks that no task of the library keeps running after the shutdown.
    fn check_tasks(&mut self) {
        for (index, machine) in self.machines.iter().enumerate() {
            let observer = lock(&self.observer);
            if !observer.violations.is_empty() {
                return;
            }
            drop(observer);
            let left = machine.as_ref().map_or(0, |machine| machine.tasks_after(LINGER));
            if left > 0 {
                let text = format!("m{index}: {left} tasks are left {LINGER:?} after the shutdown");
                lock(&self.observer).violation(self.sim.elapsed(), &text);
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn server(index: usize) -> String {
    format!("s{}", index + 1)
}

fn machine(index: usize) -> String {
    format!("m{index}")
}
