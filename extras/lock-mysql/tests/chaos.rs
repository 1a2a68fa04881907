//! Five processes contend for locks, ticks and `once` keys, while they are killed, paused and cut
//! off, and the primary crashes, stalls its commits, or is replaced. Two of the processes have a
//! 40 ms round-trip time.
//!
//! `LOCK_TESTS_SECONDS` sets the duration. `cargo xtask mysql --minutes 10` sets that variable. Such
//! a run also locks 10,000 new keys for each minute, and waits until their rows are gone.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{env, io, mem, thread};

use futures_util::{StreamExt, stream};
use lock_mysql::{MySqlStore, SCHEMA};
use lock_runtime::LockManager;
use lock_tests::contest::{self, TTL};
use lock_tests::mysql::{MySqlServer, stall_commits, url};
use lock_tests::process::{self, Owned};
use lock_tests::{Proxy, eventually_blocking};
use sqlx::{AssertSqlSafe, Connection, Executor, MySqlConnection, Row};
use tokio::time::sleep;

const FAULTS: usize = 8;
const SECOND: Duration = Duration::from_secs(1);

/// The server logs each write of a value, because a process can die before it could do so. The
/// record of a tick is `<tick> <time> <owner>`.
const AUDIT: &str = "CREATE TABLE writes (name BLOB, value BLOB);
    CREATE TRIGGER inserted AFTER INSERT ON distributed_lock_values FOR EACH ROW
        INSERT INTO writes VALUES (NEW.name, NEW.value);
    CREATE TRIGGER updated AFTER UPDATE ON distributed_lock_values FOR EACH ROW
        INSERT INTO writes VALUES (NEW.name, NEW.value);
    CREATE VIEW results AS SELECT DISTINCT name AS id, value FROM writes WHERE name LIKE '%payment:%';
    CREATE VIEW ticks AS SELECT DISTINCT SUBSTRING_INDEX(value, ' ', 1) AS id, SUBSTRING_INDEX(value, ' ', -1) AS owner
        FROM writes WHERE name LIKE '%report%success'";

fn main() {
    match &env::args().skip(1).collect::<Vec<_>>()[..] {
        [role, log, url] if role == "contend" => contend(log, url),
        _ => supervise(),
    }
}

async fn manager(url: &str) -> LockManager {
    loop {
        match MySqlStore::connect(url).await {
            Ok(store) => return LockManager::builder().store(store).connect().await.unwrap(),
            Err(error) => assert!(!error.is_permanent(), "{error}"),
        }
        sleep(SECOND / 10).await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn contend(log: &str, url: &str) {
    let locks = manager(url).await;
    let work = async || {
        sleep(SECOND.mul_f64(0.3 * fastrand::f64())).await;
        io::Result::Ok(fastrand::u64(..))
    };
    let payments = async {
        loop {
            let key = format!("payment:{}", UNIX_EPOCH.elapsed().unwrap().as_secs());
            let _may_fail = locks
                .lock(key)
                .ttl(TTL)
                .wait(TTL * 3)
                .fingerprint(())
                .run_once(SECOND * 86_400, work())
                .await;
            sleep(SECOND.mul_f64(fastrand::f64())).await;
        }
    };
    let ticks = locks
        .schedule("report")
        .ttl(TTL)
        .every(SECOND, async |_| work().await.map(drop));
    tokio::select! {
        () = contest::contend(locks.clone(), log.as_ref()) => {}
        () = payments => {}
        ended = ticks => panic!("the schedule has ended: {ended:?}"),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn lock_new_keys(url: &str, count: u64) {
    let locks = manager(url).await;
    let call = async |number| loop {
        let result = locks.lock(format!("single-use:{number}")).ttl(TTL).run(async {}).await;
        sleep(SECOND / 10).await;
        if result.is_ok() {
            return;
        }
    };
    stream::iter(0..count).for_each_concurrent(40, call).await;
}

/// Returns the number that the statements select, or 0.
#[tokio::main(flavor = "current_thread")]
async fn sql(url: &str, statements: &str) -> i64 {
    let mut connection = MySqlConnection::connect(url).await.unwrap();
    let rows = connection.fetch_all(AssertSqlSafe(statements)).await.unwrap();
    rows.first().map_or(0, |row| row.get_unchecked(0))
}

/// Makes `new` the primary, after it has got all rows, as a replica would. Closes no connection.
fn switch_over(old: &MySqlServer, new: &MySqlServer, proxies: &[Proxy]) {
    let folder = tempfile::tempdir().unwrap();
    let (mut save, mut load) = ("SET GLOBAL read_only = ON;".to_owned(), String::new());
    for table in [
        "distributed_lock_locks",
        "distributed_lock_values",
        "distributed_lock_state",
        "writes",
    ] {
        let file = folder.path().join(table);
        save += &format!("SELECT * FROM {table} INTO OUTFILE {file:?} CHARACTER SET binary;");
        load += &format!("TRUNCATE {table}; LOAD DATA INFILE {file:?} INTO TABLE {table} CHARACTER SET binary;");
    }
    sql(&old.url(), &save);
    sql(&new.url(), &(load + "SET GLOBAL read_only = OFF"));
    proxies.iter().for_each(|proxy| proxy.lead_to_port(new.port()));
}

fn supervise() {
    let seconds = env::var("LOCK_TESTS_SECONDS").map_or(0, |text| text.parse().unwrap());
    let [mut server, mut standby] = [(); 2].map(|()| MySqlServer::start_with_binlog());
    sql(&server.url(), &format!("{SCHEMA} {AUDIT}"));
    sql(&standby.url(), &format!("{SCHEMA} {AUDIT}; SET GLOBAL read_only = ON"));
    // The last one is for this process.
    let proxies = [0, 40, 0, 40, 0, 0].map(|rtt| Proxy::with_rtt(server.port(), Duration::from_millis(rtt)));
    let direct = url(proxies[5].port());
    let count = |rows: &str| sql(&direct, &format!("SELECT COUNT(*) FROM {rows}"));
    let log = tempfile::NamedTempFile::new().unwrap();
    let start = |number: usize| {
        let mut command = process::command(env::current_exe().unwrap());
        command.arg("contend").arg(log.path()).arg(url(proxies[number].port()));
        Owned::spawn(command)
    };
    let mut processes = [0, 1, 2, 3, 4].map(start);
    let progress = || {
        let leases = contest::check(&std::fs::read_to_string(log.path()).unwrap()).unwrap();
        [i64::try_from(leases).unwrap(), count("ticks"), count("results")]
    };
    let until_progress = |processes: &mut [Owned]| {
        let before = progress();
        eventually_blocking("more leases, ticks and results", SECOND * 90, || {
            assert!(processes.iter_mut().all(|process| process.ended().is_none()));
            thread::sleep(SECOND);
            progress().iter().zip(before).all(|(now, before)| *now > before)
        });
    };
    let (keys, port) = (seconds / 60 * 10_000, proxies[5].port());
    let new_keys = thread::spawn(move || lock_new_keys(&url(port), keys));

    let (started, mut faults, mut most_rows) = (Instant::now(), 0, 0);
    while started.elapsed().as_secs() < seconds || faults < FAULTS {
        until_progress(&mut processes);
        most_rows = most_rows.max(count("distributed_lock_locks"));
        let victim = fastrand::usize(..processes.len());
        let wait = || thread::sleep(TTL.mul_f64(0.5 + 2.0 * fastrand::f64()));
        match faults % FAULTS {
            0 => processes[victim] = start(victim),
            1 => {
                processes[victim].pause();
                wait();
                processes[victim].resume();
            }
            2 => {
                proxies[victim].refuse(true);
                proxies.iter().for_each(Proxy::cut);
                wait();
                proxies[victim].refuse(false);
            }
            3 => {
                proxies[victim].hold_back();
                wait();
                proxies[victim].let_through();
            }
            4 => {
                server.process().pause();
                wait();
                server.process().resume();
            }
            5 => server.restart(),
            6 => {
                sql(&direct, &stall_commits(true));
                // A commit must outlast the store's patience.
                thread::sleep(SECOND * 4);
                wait();
                sql(&direct, &stall_commits(false));
            }
            _ => {
                switch_over(&server, &standby, &proxies);
                mem::swap(&mut server, &mut standby);
                let rows = "SELECT SUM(expires % 1000000) FROM distributed_lock_locks";
                let before = sql(&standby.url(), rows);
                until_progress(&mut processes);
                assert_eq!(sql(&standby.url(), rows), before, "the old primary was written to");
            }
        }
        faults += 1;
    }
    until_progress(&mut processes);
    for view in ["ticks", "results"] {
        let repeated = sql(&direct, &format!("SELECT COUNT(*) - COUNT(DISTINCT id) FROM {view}"));
        assert_eq!(repeated, 0, "some {view} were recorded twice");
    }
    let [leases, ticks, results] = progress();
    println!(
        "{faults} faults, {leases} leases, {ticks} ticks and {results} results in {:.0?}: no overlap, no fencing token \
         out of order, nothing recorded twice",
        started.elapsed()
    );
    new_keys.join().unwrap();
    eventually_blocking("the rows of unused keys are deleted", SECOND * 300, || {
        thread::sleep(SECOND);
        count("distributed_lock_locks WHERE name LIKE '%single-use:%'") == 0
    });
    println!("{keys} other keys left no row; the table was seen with up to {most_rows} rows");
}
