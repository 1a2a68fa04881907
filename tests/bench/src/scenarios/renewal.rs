//! Scenario `renewal`: the cost of keeping many leases alive.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::bench::{self, Bench, Measured, float};
use crate::clock;
use crate::protocol::{Kind, Outcome, Task};
use crate::report::Scenario;
use crate::server::Server;

const NAME: &str = "renewal";
const OURS: &str = "ours";
const TTL: Duration = Duration::from_secs(30);
/// The number of leases in each sample.
const SAMPLE_SIZE: u32 = 500;

pub(crate) fn run(bench: &Bench) -> Result<()> {
    if !bench.wants(NAME) {
        return Ok(());
    }
    let server = bench.server();
    // Acquiring a thousand leases takes four round trips.
    let leases = 1000 * bench.steps(bench.size(100, 20), 4);
    let seconds = bench.size(31, 11);
    let mut scenario = Scenario::new(NAME, &format!("{leases} held leases, ttl 30 s"))
        .figures(&[
            ("client CPU", "µs/renewal"),
            ("server CPU", "µs/renewal"),
            ("renewals", ""),
            ("late", ""),
            ("least left", "s"),
        ])
        .note("A lease is late if it is lost, causes a warning, or has less than ttl × (2/3 – 1/10) left in a sample.");
    bench.rounds(&mut scenario, 1, &[OURS], |_| held(&server, leases, seconds));
    bench.finish(scenario)
}

fn held(server: &Server, leases: u32, seconds: u64) -> Result<Measured> {
    let task = Task::Renewal {
        leases,
        ttl: u64::try_from(TTL.as_millis())?,
        seconds,
    };
    server.clear();
    let mut worker = bench::start(std::slice::from_ref(server), Kind::OursByHand, task)?;
    worker.ready()?;
    server.reset_counters();
    let before = server.usage();
    let begin = clock::now();
    worker.go(begin)?;

    let (mut seen, mut least) = (0_u32, TTL.as_secs_f64());
    let late = TTL.as_secs_f64() * (2.0 / 3.0 - 1.0 / 10.0);
    let mut connection = redis::Client::open(server.redis.url())?.get_connection()?;
    while clock::micros(begin, clock::now()) / 1e6 < float(seconds) - 1.0 {
        std::thread::sleep(Duration::from_millis(500));
        let mut sample = redis::pipe();
        for _ in 0..SAMPLE_SIZE {
            sample.cmd("PTTL").arg(crate::clients::name(fastrand::u32(0..leases)));
        }
        let left: Vec<i64> = sample.query(&mut connection)?;
        for left in left {
            let left = left as f64 / 1e3;
            seen += u32::from(left < late);
            least = least.min(left);
        }
    }
    // The worker neither acquires nor releases during the measurement, so all usage is from renewals.
    let outcome: Outcome = worker.outcome()?;
    let renewals = server.calls("pexpire");
    ensure!(
        renewals >= u64::from(leases),
        "{renewals} PEXPIRE only: are leases renewed by another command now?"
    );
    let renewals = float(renewals);
    let used = server.usage().since(before);
    Ok(Measured::of(&[
        ("client CPU", float(outcome.processor) / 1e3 / renewals),
        ("late", float(outcome.late) + f64::from(seen)),
        ("server CPU", used.processor / 1e3 / renewals),
        ("renewals", renewals),
        ("least left", least),
    ]))
}
