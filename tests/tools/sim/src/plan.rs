//! Derives the parameters and faults of a run from its seed.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;

use crate::server::{Patch, Version};

/// The parameters and faults of one run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The seed from which the plan is derived.
    pub seed: u64,
    /// The number of servers. More than one means Redlock.
    pub servers: usize,
    /// The program and version of the servers.
    pub version: Version,
    /// The number of client processes. Each has its own machine.
    pub machines: usize,
    /// The number of tasks in each process that acquire locks.
    pub workers: usize,
    /// The number of locks.
    pub keys: usize,
    /// How many calls in ten use a shared lock or permits. Redlock runs ignore it.
    pub sharing: u32,
    /// True if calls for one more lock begin faster than it can serve them, and give up.
    pub overload: bool,
    /// The length of the initial phase in which faults occur.
    pub chaos: Duration,
    /// The maximum latency of a healthy link.
    pub latency: Duration,
    /// How much each server's distance adds to a round trip.
    pub round_trips: Vec<Duration>,
    /// True if a majority of the servers stays healthy. Each free lock must then be granted, kept
    /// and released.
    pub has_majority: bool,
    /// How many of ten calls have `hold_at_least`.
    pub min_holds: u32,
    /// The ttls of the leases.
    pub ttls: Vec<Duration>,
    /// How much faster each server's clock runs, in parts per million.
    pub rates: Vec<i64>,
    /// How far each server's clock is ahead, in microseconds.
    pub ahead: Vec<i64>,
    /// True if clock drift or data loss exceed what the library tolerates. Overlaps are then
    /// counted, but are not violations.
    pub beyond: bool,
    /// The faults, in the order of time.
    pub faults: Vec<Fault>,
    /// The machines that no fault affects. They must not lose a lease.
    pub spared: Range<usize>,
    /// A bug to inject into the Lua scripts. Only tests set it.
    pub patch: Option<Patch>,
}

/// A fault and its time.
#[derive(Debug, Clone)]
pub struct Fault {
    /// The time at which it begins.
    pub at: Duration,
    /// The time at which it ends.
    pub until: Duration,
    /// The kind of fault.
    pub kind: Kind,
}

/// The kinds of faults. Machines and servers are numbered from 0.
#[derive(Debug, Clone)]
pub enum Kind {
    /// Messages between a machine and a server are held back, and arrive together at the end of the
    /// fault.
    Hold(usize, usize),
    /// Messages between a machine and a server are lost.
    Cut(usize, usize),
    /// Only messages to the server are lost.
    CutTo(usize, usize),
    /// Only messages from the server are lost.
    CutFrom(usize, usize),
    /// A machine reaches no server.
    Isolate(usize),
    /// Messages between a machine and a server are delayed by up to this time.
    Slow(usize, usize, Duration),
    /// The server's process ends, and starts again at the end of the fault.
    Crash {
        /// The number of the server.
        server: usize,
        /// True if the data survives the restart.
        keeps: bool,
        /// True if its clients do not notice that their connections are closed.
        silent: bool,
    },
    /// The server process hangs, but its host still receives data.
    Freeze(usize),
    /// The server has no memory left.
    Full(usize),
    /// The server drops its script cache (`SCRIPT FLUSH`).
    ForgetScripts(usize),
    /// The server drops all its data (`FLUSHALL`).
    ForgetAll(usize),
    /// The client's process is paused.
    Pause(usize),
    /// The client's process is killed. Another one starts at the end of the fault.
    Kill(usize),
    /// The server's clock jumps by this many microseconds.
    Jump(usize, i64),
}

/// Redis 6.2 needs a script to acquire a free lock. The others differ in their errors and replies.
const VERSIONS: [Version; 4] = [
    Version::VALKEY_9_1,
    Version::REDIS_8_6,
    Version::REDIS_7_0,
    Version::REDIS_6_2,
];

/// A clock drift just below the 1 % that leases tolerate, in parts per million.
const WITHIN: i64 = 9_000;

/// The longest round trip that the library is designed for.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(250);

impl Plan {
    /// The plan of a seed, for one server or several.
    pub fn new(seed: u64, servers: usize) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x5eed_0000_0000_0000);
        let beyond = rng.u32(..12) == 0;
        let most = if beyond { 60_000 } else { WITHIN };
        let rate = |rng: &mut Rng| match rng.u32(..3) {
            0 => most,
            1 => -most,
            _ => rng.i64(-most..=most),
        };
        let long = rng.u32(..6) == 0;
        let ttls: &[u64] = if long { &[1_000, 2_000] } else { &[100, 150, 250, 400] };
        let mut plan = Self {
            seed,
            servers,
            version: Version::default(),
            machines: rng.usize(2..=3),
            workers: rng.usize(1..=2),
            keys: rng.usize(1..=2),
            sharing: 0,
            overload: false,
            chaos: millis(rng.u64(1_200..=2_500)) + millis(if long { 2_000 } else { 0 }),
            latency: millis(*pick(&mut rng, &[3, 8, 25])),
            round_trips: vec![Duration::ZERO; servers],
            has_majority: false,
            min_holds: 1,
            ttls: ttls.iter().copied().map(millis).collect(),
            rates: (0..servers).map(|_| rate(&mut rng)).collect(),
            ahead: (0..servers).map(|_| rng.i64(-300_000..300_000)).collect(),
            beyond,
            faults: Vec::new(),
            spared: 0..0,
            patch: None,
        };
        let count = rng.usize(0..=7);
        // The servers that may lose their data. The others must be a majority.
        let minority = (servers - 1) / 2;
        let forgetful = if beyond { servers } else { minority.max(1) };
        for _ in 0..count {
            let fault = plan.fault(&mut rng, forgetful);
            plan.faults.push(fault);
        }
        if servers > 2 && rng.u32(..5) == 0 {
            plan.bare_majority_loses_data(&mut rng, minority);
        }
        plan.faults.sort_by_key(|fault| fault.at);
        plan.version = *pick(&mut rng, &VERSIONS);
        plan.sharing = *pick(&mut rng, &[0, 3, 9]);
        plan.overload = servers == 1 && !beyond && rng.u32(..8) == 0;
        if servers > 2 {
            if !beyond && rng.u32(..5) == 0 {
                plan.only_minority_fails(&mut rng, minority);
            }
            let farthest = (plan.longest() / 10).min(MAX_ROUND_TRIP - plan.latency * 2);
            let round_trip = |_| farthest.mul_f64((rng.f64() * 2.0 - 0.5).clamp(0.0, 1.0));
            plan.round_trips = (0..servers).map(round_trip).collect();
        }
        plan
    }

    /// Replaces the faults with the failure of a minority, after all clients have connected.
    fn only_minority_fails(&mut self, rng: &mut Rng, minority: usize) {
        (self.has_majority, self.chaos) = (true, millis(10_000));
        self.ttls = vec![millis(1_500), millis(2_500)];
        let (at, until) = (millis(rng.u64(4_000..6_000)), self.chaos);
        let fault = |server| {
            let (keeps, silent) = (true, rng.bool());
            let kinds = [
                Kind::Crash { server, keeps, silent },
                Kind::Freeze(server),
                Kind::Full(server),
            ];
            let kind = pick(rng, &kinds).clone();
            Fault { at, until, kind }
        };
        self.faults = (0..minority).map(fault).collect();
    }

    /// Returns a plan with a partial outage. With one server, one machine's link fails. With
    /// several, a minority is unreachable from the start, so no lease depends on it.
    pub fn partial(seed: u64, servers: usize) -> Self {
        let (mut plan, mut rng) = (Self::new(seed, servers), Rng::with_seed(seed));
        (plan.beyond, plan.rates, plan.chaos) = (false, vec![0; servers], millis(5_000));
        // The distances were chosen to fit the ttls, so these must not get shorter.
        if plan.longest() < millis(2_000) {
            plan.ttls = vec![millis(1_000), millis(2_000)];
        }
        plan.spared = usize::from(servers == 1)..plan.machines;
        let link_fault = |rng: &mut Rng, machine, server| {
            let kinds = [Kind::Hold, Kind::Cut, Kind::CutTo, Kind::CutFrom];
            pick(rng, &kinds)(machine, server)
        };
        plan.has_majority = false;
        plan.faults.clear();
        if servers == 1 {
            let (at, kind) = (millis(rng.u64(50..2_000)), link_fault(&mut rng, 0, 0));
            let until = at + millis(3_000);
            plan.faults.push(Fault { at, until, kind });
        }
        for (server, machine) in
            (0..(servers - 1) / 2).flat_map(|server| (0..plan.machines).map(move |machine| (server, machine)))
        {
            let (at, until, kind) = (Duration::ZERO, plan.chaos, link_fault(&mut rng, machine, server));
            plan.faults.push(Fault { at, until, kind });
        }
        plan
    }

    /// Returns the longest ttl of the run.
    pub fn longest(&self) -> Duration {
        self.ttls.iter().copied().max().unwrap_or_default()
    }

    /// Adds faults in which a machine reaches only a bare majority, and some of those servers then
    /// lose their data. Only the delayed restart prevents a second majority.
    fn bare_majority_loses_data(&mut self, rng: &mut Rng, minority: usize) {
        let longest = u64::try_from(self.longest().as_millis()).unwrap_or(1_000);
        for _ in 0..3 {
            let machine = rng.usize(..self.machines);
            let chaos = u64::try_from(self.chaos.as_millis()).unwrap_or(1_000);
            let at = millis(rng.u64(50..chaos));
            let until = at + millis(longest * 2);
            for server in minority + 1..self.servers {
                self.faults.push(Fault {
                    at,
                    until,
                    kind: Kind::CutTo(machine, server),
                });
            }
            let at = at + millis(rng.u64(longest / 4..longest));
            for server in 0..minority {
                let kind = Kind::Crash {
                    server,
                    keeps: false,
                    silent: false,
                };
                let until = at + millis(rng.u64(4..20));
                self.faults.push(Fault { at, until, kind });
            }
        }
    }

    fn fault(&self, rng: &mut Rng, forgetful: usize) -> Fault {
        let at = millis(rng.u64(50..u64::try_from(self.chaos.as_millis()).unwrap_or(1_000)));
        let longest = u64::try_from(self.longest().as_millis()).unwrap_or(1_000);
        let length = match rng.u32(..4) {
            0 => millis(rng.u64(5..60)),
            1 => millis(rng.u64(longest..longest * 3)),
            _ => millis(rng.u64(20..longest * 3 / 2)),
        };
        let machine = rng.usize(..self.machines);
        let server = rng.usize(..self.servers);
        let kind = match rng.u32(..24) {
            0..4 => Kind::Hold(machine, server),
            4..6 => Kind::Cut(machine, server),
            6 => Kind::CutTo(machine, server),
            7..9 => Kind::CutFrom(machine, server),
            9 => Kind::Isolate(machine),
            10 | 11 => Kind::Slow(machine, server, millis(rng.u64(20..longest))),
            12 | 13 => Kind::Crash {
                server,
                keeps: true,
                silent: rng.bool(),
            },
            14 => Kind::Crash {
                server: rng.usize(..forgetful),
                keeps: false,
                silent: rng.bool(),
            },
            15 | 16 => Kind::Freeze(server),
            17 => Kind::Full(server),
            18 => Kind::ForgetScripts(server),
            19 if self.servers == 1 || self.beyond => Kind::ForgetAll(server),
            20..22 => Kind::Pause(machine),
            22 => Kind::Kill(machine),
            _ if self.beyond => Kind::Jump(server, rng.i64(-2_000_000..2_000_000)),
            _ => Kind::Pause(machine),
        };
        Fault {
            at,
            until: at + length,
            kind,
        }
    }
}

pub(crate) fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Picks a random value.
pub(crate) fn pick<'a, T>(rng: &mut Rng, among: &'a [T]) -> &'a T {
    &among[rng.usize(..among.len())]
}
