//! Tests `examples/monitoring` with a real Prometheus, by causing the problem that each alert
//! detects.

use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use lock_runtime::LockManager;
use lock_tests::process::{Piped, command};
use lock_tests::{RedisServer, eventually_blocking};
use serde_json::Value;
use tempfile::TempDir;

use crate::replica::{CURRENT, DEADLINE, Orders, post};

const RULES: &str = include_str!("../../../monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../monitoring/dashboard.json");
/// The durations in the alert rules, and their 300 times shorter replacements.
const TIMES: [(&str, &str); 3] = [("10m", "2s"), ("5m", "1s"), ("1h", "12s")];

struct Prometheus {
    address: String,
    _process: Piped,
    _folder: TempDir,
}

impl Prometheus {
    /// Starts a Prometheus that monitors the service with the example's rules.
    fn start(orders: &Orders) -> Prometheus {
        let folder = tempfile::tempdir().unwrap();
        let rules = TIMES
            .iter()
            .fold(RULES.to_owned(), |rules, (time, shorter)| rules.replace(time, shorter));
        let target = &orders.address;
        let config = format!(
            "global: {{scrape_interval: 200ms, scrape_timeout: 200ms, evaluation_interval: 200ms}}\n\
             rule_files: [alerts.yml]\n\
             scrape_configs: [{{job_name: orders, static_configs: [{{targets: ['{target}']}}]}}]\n"
        );
        std::fs::write(folder.path().join("alerts.yml"), rules).unwrap();
        std::fs::write(folder.path().join("prometheus.yml"), config).unwrap();
        let mut prometheus = command("sh");
        let options = "--config.file=prometheus.yml --storage.tsdb.path=data --web.listen-address=127.0.0.1:0";
        prometheus.args(["-c", &format!("exec prometheus {options} 2>&1")]);
        prometheus.current_dir(folder.path()).stderr(Stdio::null());
        let mut process = Piped::spawn(prometheus);
        let mut address = String::new();
        loop {
            let line = process.line();
            assert!(!line.is_empty(), "Prometheus has ended: {:#?}", process.lines());
            if let Some((_, listening)) = line.split_once("msg=\"Listening on\" address=") {
                listening.clone_into(&mut address);
            }
            if line.contains("Server is ready") {
                break;
            }
        }
        Prometheus {
            address,
            _process: process,
            _folder: folder,
        }
    }

    /// Returns the number of series that the expression currently yields.
    fn count(&self, expression: &str) -> usize {
        let query: String = url::form_urlencoded::byte_serialize(format!("count({expression})").as_bytes()).collect();
        let response = post(&self.address, &format!("/api/v1/query?query={query}")).unwrap();
        let response: Value = serde_json::from_str(&response.body).unwrap_or_else(|_| panic!("{response:?}"));
        assert_eq!(response["status"], "success", "{expression}: {response}");
        let count = response["data"]["result"][0]["value"][1].as_str();
        count.map_or(0, |count| count.parse().unwrap())
    }

    fn fires(&self, alert: &str) -> bool {
        self.count(&format!(
            "ALERTS{{alertname=\"DistributedLock{alert}\",alertstate=\"firing\"}}"
        )) > 0
    }

    fn until_fires(&self, alert: &str) {
        eventually_blocking(&format!("the alert {alert}"), DEADLINE, || self.fires(alert));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_alert_fires_and_dashboard_shows_every_series() {
    let server = RedisServer::start();
    let orders = Orders::start(CURRENT, Some(&server.url()));
    let locks = LockManager::builder()
        .url(server.url())
        .namespace("orders:")
        .connect()
        .await
        .unwrap();
    assert_eq!(orders.post("/stock").status, 200);
    let prometheus = Prometheus::start(&orders);
    eventually_blocking("a scrape", DEADLINE, || {
        prometheus.count("distributed_lock_hold_active") > 0
    });
    for alert in ["Lost", "RenewedLate", "WaitsGrow", "DeadLetters", "ScheduleOverdue"] {
        assert!(!prometheus.fires(alert), "{alert} fires without trouble");
    }

    // The schedule cannot run from now on.
    let _heartbeat = locks.lock("heartbeat").acquire().await.unwrap();

    // An operator force-releases the lock of the counting replica.
    assert!(locks.force_release("counting").await.unwrap());
    prometheus.until_fires("Lost");

    // One holder hangs, and a growing number of callers wait for it.
    let hanging = locks.lock("order:50").acquire().await.unwrap();
    let address = orders.address.clone();
    let waiting: Vec<_> = (0..15)
        .map(|_| {
            let address = address.clone();
            thread::spawn(move || post(&address, "/orders/50/cancel").unwrap().status)
        })
        .collect();
    prometheus.until_fires("WaitsGrow");
    hanging.release().await.unwrap();
    for request in waiting {
        request.join().unwrap();
    }

    // Another client has stored a list under the lock's name, so the email job can never run.
    let mail = locks.lock("mail").acquire().await.unwrap();
    assert_eq!(orders.post("/orders/7/ship").status, 200);
    server.cli(&["DEL", "orders:mail"]);
    server.cli(&["RPUSH", "orders:mail", "x"]);
    drop(mail);
    prometheus.until_fires("DeadLetters");

    // `/stock` is not requested again, so its lock is no longer acquired.
    prometheus.until_fires("NotAcquired");
    prometheus.until_fires("ScheduleOverdue");

    shows_every_series(&prometheus);

    // The server hangs until just before the counting replica's lease expires.
    eventually_blocking("the alert RenewedLate", DEADLINE * 2, || {
        let Some(left) = server.ttl("orders:counting") else {
            // The last pause made the lease expire. Wait for the replica to reacquire the lock.
            return false;
        };
        server.pause();
        thread::sleep(left.saturating_sub(Duration::from_millis(900)));
        server.resume();
        let resumed = Instant::now();
        while resumed.elapsed() < Duration::from_secs(2) && !prometheus.fires("RenewedLate") {}
        prometheus.fires("RenewedLate")
    });

    eventually_blocking("a worker and a leader", DEADLINE, || {
        !prometheus.fires("NoWorker") && !prometheus.fires("NoLeader")
    });
    server.cli(&["SET", "orders:counting", "another program"]);
    prometheus.until_fires("NoLeader");
    drop(orders);
    prometheus.until_fires("NoWorker");
}

fn shows_every_series(prometheus: &Prometheus) {
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let expressions: Vec<_> = targets.map(|target| target["expr"].as_str().unwrap()).collect();
    assert!(expressions.len() >= panels.len());
    for expression in expressions {
        // Substitute the variables as Grafana would.
        let expression = expression.replace("$__rate_interval", "2s").replace("$lock", ".*");
        assert!(prometheus.count(&expression) > 0, "{expression}");
    }
}
