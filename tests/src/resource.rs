//! Counters that check fencing tokens, on a Redis server of their own.
//!
//! A holder reads a counter, and writes it some time later. Both steps are rejected if the counter
//! has seen a higher fencing token. Reads are checked too, or an old holder could write between the
//! new holder's read and write.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// Fencing tokens are compared as strings of equal length, because Lua's numbers have 53 bits.
const CHECK: &str = "
    local function get(field) return redis.call('HGET', KEYS[1], field) end
    local function count(field) return redis.call('HINCRBY', KEYS[1], field, 1) end
    if ARGV[1] < (get('fence') or '') then
        count(ARGV[3])
        return false
    end";
const READ: &str = "
    if ARGV[1] == get('fence') and ARGV[2] ~= get('holder') then count('repeated') end
    redis.call('HSET', KEYS[1], 'fence', ARGV[1], 'holder', ARGV[2], 'stage', 'read')
    return tonumber(get('value') or '0')";
const WRITE: &str = "
    if ARGV[2] - 1 ~= tonumber(get('value') or '0') then count('overwritten') end
    redis.call('HSET', KEYS[1], 'value', ARGV[2], 'stage', 'written')
    return count('accepted')";

/// A blocking connection to the counters. Its methods panic if the server does not reply.
pub struct Resource(redis::Connection);

/// The counter has seen a higher fencing token.
#[derive(Debug)]
pub struct Stopped;

/// The state of one counter.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Counter {
    /// The value that was written last.
    pub value: u64,
    /// The number of accepted writes. If it exceeds `value`, an update was lost.
    pub accepted: u64,
    /// The number of accepted writes that were based on an outdated value.
    pub overwritten: u64,
    /// The number of rejected reads and writes.
    pub stopped: u64,
    /// The number of rejected writes.
    pub stale_writes: u64,
    /// The number of holders that had the previous holder's fencing token.
    pub repeated: u64,
    /// The id of the process that read last.
    pub process: String,
    /// `read` or `written`.
    pub stage: String,
}

/// The command that returns the counter's value, or nil if `fence` is stale. `hold` identifies the
/// hold within this process.
pub fn read(counter: &str, fence: u64, hold: u64) -> redis::Cmd {
    step(
        READ,
        counter,
        fence,
        [&format!("{}:{hold}", std::process::id()), "stale_reads"],
    )
}

/// The command that writes `value`, which is the value read plus one. It returns nil if `fence` is
/// stale.
pub fn write(counter: &str, fence: u64, value: u64) -> redis::Cmd {
    step(WRITE, counter, fence, [&value.to_string(), "stale_writes"])
}

fn step(script: &str, counter: &str, fence: u64, arguments: [&str; 2]) -> redis::Cmd {
    let mut eval = redis::cmd("EVAL");
    eval.arg(format!("{CHECK}{script}")).arg(1).arg(counter);
    eval.arg(format!("{fence:020}")).arg(&arguments);
    eval
}

impl Resource {
    /// Connects to the server that keeps the counters.
    pub fn connect(url: &str) -> Resource {
        Resource(redis::Client::open(url).unwrap().get_connection().unwrap())
    }

    /// Reads the counter. Each call counts as a new hold.
    pub fn read(&mut self, counter: &str, fence: u64) -> Result<u64, Stopped> {
        static HOLDS: AtomicU64 = AtomicU64::new(0);
        self.run(&read(counter, fence, HOLDS.fetch_add(1, Ordering::Relaxed)))
    }

    /// Writes the counter.
    pub fn write(&mut self, counter: &str, fence: u64, value: u64) -> Result<(), Stopped> {
        self.run(&write(counter, fence, value)).map(drop)
    }

    fn run(&mut self, command: &redis::Cmd) -> Result<u64, Stopped> {
        command.query::<Option<u64>>(&mut self.0).unwrap().ok_or(Stopped)
    }

    /// Returns the names of all counters.
    pub fn counters(&mut self) -> Vec<String> {
        redis::cmd("KEYS").arg("*").query(&mut self.0).unwrap()
    }

    /// Returns the counter's state.
    pub fn look(&mut self, counter: &str) -> Counter {
        let fields: HashMap<String, String> = redis::cmd("HGETALL").arg(counter).query(&mut self.0).unwrap();
        let text = |name| fields.get(name).map_or("", String::as_str);
        let number = |name| text(name).parse().unwrap_or(0);
        Counter {
            value: number("value"),
            accepted: number("accepted"),
            overwritten: number("overwritten"),
            stopped: number("stale_reads") + number("stale_writes"),
            stale_writes: number("stale_writes"),
            repeated: number("repeated"),
            process: text("holder").split(':').take(1).collect(),
            stage: text("stage").to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_rejects_stale_tokens_and_counts_lost_updates() {
        let server = crate::RedisServer::start();
        let mut resource = Resource::connect(&server.url());
        // With the same token for both holders, nothing protects the counter.
        for (key, new, expected) in [("fenced", 10, [1, 0, 0, 2, 1]), ("unfenced", 5, [2, 1, 2, 0, 0])] {
            assert_eq!([5, new].map(|fence| resource.read(key, fence).unwrap()), [0, 0]);
            assert_eq!(resource.write(key, 5, 1).is_ok(), new == 5);
            assert_eq!(resource.read(key, 5).is_ok(), new == 5);
            resource.write(key, new, 1).unwrap();
            let seen = resource.look(key);
            let counts = [
                seen.accepted,
                seen.overwritten,
                seen.repeated,
                seen.stopped,
                seen.stale_writes,
            ];
            assert_eq!((seen.value, counts), (1, expected), "{key}");
        }
    }
}
