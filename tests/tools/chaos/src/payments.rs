//! Sends payments to three replicas of `tests/integrations/chaos_service.rs`:
//! `cargo xtask payments`.
//!
//! Clients hang up at random, and send each payment again until they have two receipts for it. The
//! table of bookings has no unique key on the payment, so only the lock keeps it from being booked
//! twice.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use lock_test_postgres::PostgresServer;
use lock_tests::process::{Piped, command};
use lock_tests::{Proxy, RedisServer};

const RTT: Duration = Duration::from_millis(20);
const REPLICAS: usize = 3;
const CLIENTS: usize = 48;
/// The approximate duration of a request that books a payment. A client may hang up during it.
const REQUEST_TIME_MS: u64 = 300;
/// A payment without two receipts after this time is a failure.
const PAYMENT_TIMEOUT: Duration = Duration::from_secs(120);
const FAULT_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than the ttl of [`Setup::Postgres`].
const PAUSE: Duration = Duration::from_millis(1_200);
/// An outage takes up to this long, so that some leases of [`Setup::Retries`] survive it.
const MAX_OUTAGE_MS: u64 = 4_000;
const BOOKINGS: &str = "SET ROLE shop; CREATE TABLE bookings (receipt bigserial, customer bigint, cents bigint,
    replica text DEFAULT current_setting('application_name'), at timestamptz DEFAULT clock_timestamp())";
/// The number of payments in the unprotected run. It is enough to book some of them twice.
const CONTROL_PAYMENTS: u32 = 300;

#[derive(Args)]
pub(crate) struct Plan {
    /// The path of the service's executable.
    service: PathBuf,
    /// How many payments each run has.
    count: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Setup {
    /// Only a tied transaction protects a payment. Replicas are killed, and paused past their ttl.
    Postgres,
    /// The same, with bodies that retry their transaction. The database also has outages.
    Retries,
    /// The locks are on Redis, which has outages, and `ShieldLayer` protects a payment.
    Redis,
    /// The service uses `once` on PostgreSQL, without a tie or a shield.
    Unprotected,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Pause,
    Kill,
    /// All connections to the server of the locks are closed, so that some replies are lost.
    Cut,
    /// The same, and the server stays away for a while.
    Outage,
}

impl Setup {
    /// The faults, which take turns.
    fn faults(self) -> &'static [Fault] {
        match self {
            Self::Postgres => &[Fault::Pause, Fault::Kill],
            Self::Retries => &[
                Fault::Cut,
                Fault::Outage,
                Fault::Cut,
                Fault::Pause,
                Fault::Cut,
                Fault::Kill,
            ],
            Self::Redis => &[Fault::Outage, Fault::Cut],
            Self::Unprotected => &[],
        }
    }
}

/// Runs each setup, and prints a table.
///
/// # Errors
/// If a protected run books a payment other than once or sends a wrong response, or if the
/// unprotected run does neither.
pub(crate) fn run(plan: &Plan) -> Result<()> {
    println!(
        "setup        payments  hang-ups  kills  pauses  cuts  outages  lost  booked twice  wrong receipts  booked but lost  seconds"
    );
    for setup in [Setup::Postgres, Setup::Retries, Setup::Redis] {
        ensure!(
            run_one(plan, setup, plan.count)? == 0,
            "{setup:?}: not every payment was booked exactly once"
        );
    }
    let harm = run_one(plan, Setup::Unprotected, CONTROL_PAYMENTS)?;
    ensure!(
        harm > 0,
        "no payment was booked twice without the protections, so this run shows nothing"
    );
    Ok(())
}

/// Runs one setup and prints its row. Returns the number of duplicate bookings and wrong responses.
fn run_one(plan: &Plan, setup: Setup, count: u32) -> Result<usize> {
    let (database, redis) = (PostgresServer::start(), RedisServer::start());
    database.sql(BOOKINGS);
    let links = [database.port(), redis.port()].map(|port| Proxy::with_rtt(port, RTT));
    let start = |addresses: &Clients, number: usize| -> Result<Piped> {
        let mut service = command(&plan.service);
        let url = format!("{}?application_name={number}", database.url_at(links[0].port()));
        service.env("DATABASE_URL", url).env("LOCK_URL", links[1].url());
        service.arg(match setup {
            Setup::Postgres => "tie",
            Setup::Retries => "retry",
            Setup::Redis => "shield",
            Setup::Unprotected => "nothing",
        });
        let mut replica = Piped::spawn(service);
        let line = replica.line();
        let address = line.strip_prefix("listening on ").context("a replica did not start")?;
        addresses.set_address(number, address);
        Ok(replica)
    };
    let clients = Clients::default();
    let mut replicas = (0..REPLICAS)
        .map(|number| start(&clients, number))
        .collect::<Result<Vec<_>>>()?;
    let (started, mut faults) = (Instant::now(), Vec::new());
    let link = &links[usize::from(setup == Setup::Redis)];
    let receipts = thread::scope(|scope| {
        let running: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(|| clients.pay_all(count))).collect();
        let has_payments = |_: &_| clients.next.load(Ordering::Relaxed) < count;
        for &fault in setup.faults().iter().cycle().take_while(has_payments) {
            sleep(FAULT_INTERVAL);
            let number = fastrand::usize(..REPLICAS);
            match fault {
                Fault::Pause => {
                    replicas[number].pause();
                    sleep(PAUSE);
                    replicas[number].resume();
                }
                Fault::Kill => {
                    replicas[number].kill();
                    replicas[number] = start(&clients, number)?;
                }
                Fault::Cut => link.cut(),
                Fault::Outage => {
                    link.refuse(true);
                    link.cut();
                    sleep(Duration::from_millis(fastrand::u64(..MAX_OUTAGE_MS)));
                    link.refuse(false);
                }
            }
            faults.push(fault);
        }
        let ended = running
            .into_iter()
            .map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?);
        ended.collect::<Result<Vec<_>>>()
    })?;

    let rows = database.sql("SELECT customer, receipt FROM bookings");
    let rows: Vec<_> = rows.lines().filter_map(|row| row.split_once('|')).collect();
    let booked: HashMap<_, _> = rows.iter().copied().collect();
    ensure!(
        booked.len() == count as usize,
        "{} of {count} payments were booked",
        booked.len()
    );
    let is_wrong = |(payment, receipt): &&(u32, String)| booked.get(&*payment.to_string()) != Some(&receipt.as_str());
    let (twice, wrong) = (
        rows.len() - booked.len(),
        receipts.iter().flatten().filter(is_wrong).count(),
    );
    let lost = clients.lost.lock().map_err(|_| anyhow!("a client panicked"))?;
    let denied: usize = database
        .sql(&format!(
            "SELECT count(*) FROM bookings WHERE false{}",
            lost.iter()
                .map(|request| format!(" OR ({request})"))
                .collect::<String>()
        ))
        .parse()?;
    let [kills, pauses, cuts, outages] = [Fault::Kill, Fault::Pause, Fault::Cut, Fault::Outage]
        .map(|kind| faults.iter().filter(|fault| **fault == kind).count());
    println!(
        "{:<12} {count:>8}  {:>8}  {kills:>5}  {pauses:>6}  {cuts:>4}  {outages:>7}  {:>4}  {twice:>12}  {wrong:>14}  {denied:>15}  {:>7}",
        format!("{setup:?}"),
        clients.hang_ups.load(Ordering::Relaxed),
        lost.len(),
        started.elapsed().as_secs()
    );
    // If the reply to a commit is lost, a request cannot know that it has booked its payment.
    Ok(twice + wrong + if setup == Setup::Retries { 0 } else { denied })
}

#[derive(Default)]
struct Clients {
    /// The address of each replica. It changes with each restart.
    addresses: Mutex<[String; REPLICAS]>,
    /// The next payment.
    next: AtomicU32,
    hang_ups: AtomicU32,
    /// One SQL condition for each request that got the status 500. It matches a booking that the
    /// request made anyway.
    lost: Mutex<Vec<String>>,
}

impl Clients {
    fn set_address(&self, replica: usize, address: &str) {
        if let Ok(mut addresses) = self.addresses.lock() {
            address.clone_into(&mut addresses[replica]);
        }
    }

    /// Sends payments until none is left. Returns each receipt with its payment.
    fn pay_all(&self, count: u32) -> Result<Vec<(u32, String)>> {
        let mut receipts = Vec::new();
        loop {
            let payment = self.next.fetch_add(1, Ordering::Relaxed);
            if payment >= count {
                return Ok(receipts);
            }
            let (deadline, wanted) = (Instant::now() + PAYMENT_TIMEOUT, receipts.len() + 2);
            while receipts.len() < wanted {
                ensure!(Instant::now() < deadline, "payment {payment} got no receipt");
                match self.send(payment) {
                    Some(receipt) => receipts.push((payment, receipt)),
                    None => sleep(Duration::from_millis(10)),
                }
            }
        }
    }

    /// Returns `None` if the client hangs up, the replica is dead, or the response is an error.
    fn send(&self, payment: u32) -> Option<String> {
        let now = || {
            SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs_f64()
        };
        let (replica, began) = (fastrand::usize(..REPLICAS), now());
        let address = self.addresses.lock().ok()?[replica].clone();
        let mut stream = TcpStream::connect(address).ok()?;
        let request = format!("POST /payments/{payment} HTTP/1.1\r\nhost: bank\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).ok()?;
        let patience = match fastrand::bool() {
            true => Duration::from_millis(fastrand::u64(1..REQUEST_TIME_MS)),
            false => PAYMENT_TIMEOUT,
        };
        stream.set_read_timeout(Some(patience)).ok()?;
        let mut response = String::new();
        if let Err(error) = stream.read_to_string(&mut response) {
            self.hang_ups.fetch_add(
                u32::from(error.kind() == std::io::ErrorKind::WouldBlock),
                Ordering::Relaxed,
            );
            return None;
        }
        let (head, receipt) = response.split_once("\r\n\r\n")?;
        if head.starts_with("HTTP/1.1 500") {
            let during = format!("extract(epoch FROM at) BETWEEN {began} AND {}", now());
            let booking = format!("customer = {payment} AND replica = '{replica}' AND {during}");
            self.lost.lock().ok()?.push(booking);
        }
        (head.starts_with("HTTP/1.1 200") && !receipt.is_empty()).then(|| receipt.to_owned())
    }
}
