//! The replies to INFO and CONFIG.

use std::time::Duration;

use super::Server;
use super::resp::Reply;
use super::version::Product;

impl Server {
    /// The run id of this server process: 40 hexadecimal digits.
    pub fn run_id(&self) -> String {
        let name: u64 = self
            .name
            .bytes()
            .fold(0, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
        format!("{name:032x}{:08x}", self.incarnation)
    }

    /// INFO, with the fields that the library reads.
    pub(super) fn info(&self, at: Duration) -> String {
        // Redis rounds both times down to whole seconds before it subtracts them.
        let uptime = self.clock.micros(at) / 1_000_000 - self.started / 1_000_000;
        let mut lines = vec!["# Server".to_owned()];
        lines.extend(match self.version.product {
            Product::Redis => vec![
                format!("redis_version:{}", self.version),
                "redis_mode:standalone".to_owned(),
            ],
            Product::Valkey => vec![
                // Valkey also reports the Redis version that it is compatible with.
                "redis_version:7.2.4".to_owned(),
                "server_name:valkey".to_owned(),
                format!("valkey_version:{}", self.version),
                "server_mode:standalone".to_owned(),
            ],
        });
        lines.extend([
            format!("run_id:{}", self.run_id()),
            format!("server_time_usec:{}", self.clock.micros(at)),
            format!("uptime_in_seconds:{uptime}"),
            String::new(),
            "# Memory".to_owned(),
            format!("maxmemory:{}", u8::from(self.full)),
            "maxmemory_policy:noeviction".to_owned(),
            String::new(),
            "# Replication".to_owned(),
            "role:master".to_owned(),
            "connected_slaves:0".to_owned(),
            String::new(),
        ]);
        lines.join("\r\n")
    }

    /// CONFIG, with the settings that the library reads and the conformance suite changes.
    pub(super) fn config(&mut self, arguments: &[Vec<u8>]) -> Reply {
        let words: Vec<_> = arguments
            .iter()
            .map(|word| String::from_utf8_lossy(word).to_lowercase())
            .collect();
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["get", "maxmemory-policy"] => Reply::Array(["maxmemory-policy", "noeviction"].map(Reply::bulk).into()),
            ["set", "maxmemory", bytes] => {
                self.full = *bytes != "0";
                Reply::OK
            }
            _ => Reply::error("ERR the simulated server does not know this setting"),
        }
    }
}
