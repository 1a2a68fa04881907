//! The library's scripts as native functions. Each of these twins has the hash of the script that it copies.
//!
//! If a script changes, the simulated server refuses it, until somebody has compared the new text with the function and has
//! written the new hash here.

mod fences;
mod holders;
mod locks;
mod modes;
mod waiters;

use std::ops::Range;
use std::str::FromStr;
use std::sync::LazyLock;

use redis::Script;

use super::done::Grant;
use super::resp::Reply;
use super::store::View;

/// A script of the library, and the function that does the same.
pub struct Twin {
    /// The name of the script's last file, without `.lua`.
    pub name: &'static str,
    /// The script as the library has it now.
    pub text: &'static str,
    /// The hash of the text that was compared with the function, line by line.
    pub reviewed: &'static str,
    run: fn(&mut Call<'_>) -> Result<Reply, Raised>,
}

/// Whether others may hold a lock together with the claim that has this value.
pub(super) fn is_shared(value: &[u8]) -> bool {
    modes::mode_of(value).is_some()
}

/// Whether a lock with this value has no holder, and is kept for a waiter that was notified.
pub(super) fn is_reserved(value: &[u8]) -> bool {
    modes::is_reserved(value)
}

/// One call of a script.
pub(super) struct Call<'a> {
    pub(super) data: View<'a>,
    pub(super) keys: &'a [Vec<u8>],
    pub(super) args: &'a [Vec<u8>],
    /// The index of the present lock in the keys. Only a claim for several locks changes it.
    pub(super) place: usize,
    /// The published messages, each after its channel.
    pub(super) published: &'a mut Vec<(Vec<u8>, Vec<u8>)>,
    /// The claims that got a lock or fences, for the observer.
    pub(super) grants: &'a mut Vec<Grant>,
}

/// The error of a `redis.call`, which ends the script.
pub(super) struct Raised(String);

macro_rules! twin {
    ($name:literal, $reviewed:literal, $run:path) => {
        twin!($name, $reviewed, $run, [$name])
    };
    // A script of several files.
    ($name:literal, $reviewed:literal, $run:path, [$($file:literal),+]) => {
        Twin {
            name: $name,
            text: concat!($(include_str!(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../../lock-runtime/src/backend/redis/scripts/",
                $file,
                ".lua"
            ))),+),
            reviewed: $reviewed,
            run: $run,
        }
    };
}

/// All scripts for locks.
pub static TWINS: [Twin; 14] = [
    twin!(
        "acquire",
        "d70e6799e87f7f1ff12b9a65a88e136c97941a8f",
        locks::acquire,
        ["fences", "acquire"]
    ),
    twin!(
        "acquire_or_wait",
        "aa5cfa20fd53d5f528158c02ecd003a960ab9db4",
        waiters::acquire_or_wait,
        ["fences", "modes", "waiters", "acquire_or_wait"]
    ),
    twin!(
        "acquire_together",
        "2c1fc7630d8c43d42041a6755b42d77a349104c8",
        holders::acquire_together,
        ["fences", "modes", "waiters", "holders", "acquire_together"]
    ),
    twin!(
        "acquire_vote",
        "b388a6fab96e3bfb26e136af325ff28880a44b81",
        locks::acquire_vote
    ),
    twin!("renew", "20fa6568912da41f05e38b1636e38a83894c1f07", locks::renew),
    twin!(
        "renew_holders",
        "67be25d7b794f4c625f7bc086ad6ad6638735916",
        holders::renew_holders,
        ["modes", "renew_holders"]
    ),
    twin!(
        "release",
        "a7c1efd2d14499b59c43b4452629f6968da48f69",
        locks::release,
        ["release", "fences", "modes", "waiters", "release_to_next"]
    ),
    twin!(
        "release_holder",
        "f96725224c35982e6f847a919f41e4b64670af45",
        holders::release_holder,
        ["fences", "modes", "waiters", "holders", "release_holder"]
    ),
    twin!(
        "grant_next",
        "b50ab8edafedf0aacd01b099999b3fb48c9ad430",
        waiters::grant_next,
        ["fences", "modes", "waiters", "grant_next"]
    ),
    twin!(
        "inspect",
        "a10bf932082c60af89f161809c8ca3ec703785d2",
        locks::inspect,
        ["modes", "inspect"]
    ),
    twin!("remember", "09fb956dde48b5af98e798eb1ace4d76f9df4f56", locks::remember),
    twin!(
        "next_fence",
        "10d869f3956ca1d41bc652564a2698efb26f743a",
        fences::next_fence,
        ["fences", "next_fence"]
    ),
    twin!(
        "raise_fence",
        "4379ea391ad1fc64bc284a56c83b8c7d25acea4c",
        fences::raise_fence
    ),
    twin!(
        "raise_stream",
        "6caeeef3bdc59e190fcdc1cd5c7e84c1131f4295",
        fences::raise_stream
    ),
];

impl Twin {
    /// The hash by which EVALSHA names the script.
    #[must_use]
    pub fn hash(&self) -> String {
        Script::new(self.text).get_hash().to_owned()
    }

    /// Whether the function was compared with the present text.
    pub(super) fn is_reviewed(&self) -> bool {
        static REVIEWED: LazyLock<Vec<&str>> = LazyLock::new(|| {
            TWINS
                .iter()
                .filter(|twin| twin.hash() == twin.reviewed)
                .map(|twin| twin.name)
                .collect()
        });
        REVIEWED.contains(&self.name)
    }

    /// Runs the function. A real server adds the script's line to an error, which is always 0 here.
    pub(super) fn run(&self, mut call: Call<'_>) -> Reply {
        let hash = self.reviewed;
        let is_before_7 = call.data.version.is_before_7();
        // Before 7.0, also an error that the script caught has the line, if it is this one.
        let with_line = |error: String| {
            if is_before_7 && error.starts_with("OOM") {
                format!("@user_script: 0: -{error}")
            } else {
                error
            }
        };
        match (self.run)(&mut call) {
            Ok(Reply::Error(error)) => Reply::Error(with_line(error)),
            Ok(reply) => reply,
            Err(Raised(error)) if is_before_7 => Reply::Error(format!(
                "ERR Error running script (call to f_{hash}): @user_script:0: {}",
                with_line(error)
            )),
            Err(Raised(error)) => Reply::Error(format!("{error} script: {hash}, on @user_script:0.")),
        }
    }
}

impl Call<'_> {
    /// The key with this index. It begins with 0, in Lua with 1.
    fn key(&self, index: usize) -> Option<Vec<u8>> {
        self.keys.get(index).cloned()
    }

    /// The present lock. Its stream of fences, its queue and its set of holders follow in the keys, as far as the script has
    /// them.
    fn lock(&self) -> Vec<u8> {
        self.key(self.place).unwrap_or_default()
    }

    fn queue(&self) -> Option<Vec<u8>> {
        self.key(self.place + 2)
    }

    fn holders(&self) -> Option<Vec<u8>> {
        self.key(self.place + 3)
    }

    /// PTTL as a Lua number.
    #[allow(clippy::cast_precision_loss, reason = "as in Lua")]
    fn pttl(&mut self, key: &[u8]) -> f64 {
        self.data.pttl(key) as f64
    }

    fn arg(&self, index: usize) -> Vec<u8> {
        self.args.get(index).cloned().unwrap_or_default()
    }

    fn publish(&mut self, channel: Vec<u8>, message: Vec<u8>) {
        self.published.push((channel, message));
    }

    fn note_grant(&mut self, lock: &[u8], claim: &[u8], fences: Range<u64>) {
        self.grants.push(Grant {
            lock: lock.to_vec(),
            claim: claim.to_vec(),
            fences,
            joins: false,
        });
    }

    /// The last grant made the claim another holder of a lock that may have several.
    fn note_join(&mut self) {
        if let Some(grant) = self.grants.last_mut() {
            grant.joins = true;
        }
    }
}

/// `redis.call`: an error ends the script.
fn called<T>(result: Result<T, String>) -> Result<T, Raised> {
    result.map_err(Raised)
}

/// `tonumber`.
fn number(text: Option<Vec<u8>>) -> Option<f64> {
    parse(&text?)
}

fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.trim().parse().ok()
}

/// The reply for a Lua number: Redis cuts its fraction.
#[allow(clippy::cast_possible_truncation, reason = "as Redis does it")]
fn integer(number: f64) -> Reply {
    Reply::Int(number as i64)
}
