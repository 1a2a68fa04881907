//! A replica of a periodic job: `URL TTL PERIOD LOG`, with times in milliseconds. It appends
//! `begin TICK PID` and `end TICK PID` to the file `LOG`, where `TICK` counts periods.

use std::fs::File;
use std::io::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use lock_runtime::LockManager;

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(arguments: &[&str]) {
    let [url, ttl, period, log] = *arguments else {
        panic!("usage: URL TTL PERIOD LOG");
    };
    let [ttl, period] = [ttl, period].map(|text| Duration::from_millis(text.parse().unwrap()));
    let log = File::options().append(true).open(log).unwrap();
    let locks = LockManager::connect(url).await.unwrap();
    let job = locks.schedule("sweep").ttl(ttl).every(period, async |tick| {
        let tick = tick.duration_since(UNIX_EPOCH).unwrap().as_millis() / period.as_millis();
        let append = |what| (&log).write_all(format!("{what} {tick} {}\n", std::process::id()).as_bytes());
        append("begin")?;
        tokio::time::sleep(ttl / 10).await;
        append("end")
    });
    job.await.unwrap();
}

/// Runs a cron job, and logs `end TICK PID` for each run. `TICK` is the planned time in seconds.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn cron(url: &str, expression: &str, log: &str) {
    let log = File::options().append(true).open(log).unwrap();
    let locks = LockManager::connect(url).await.unwrap();
    let schedule = locks.schedule("report").ttl(Duration::from_secs(3));
    let job = schedule.cron(expression, async |tick| {
        let tick = tick.duration_since(UNIX_EPOCH).unwrap().as_secs();
        (&log).write_all(format!("end {tick} {}\n", std::process::id()).as_bytes())
    });
    job.await.unwrap();
}
