//! Lua script calls. A call sends the script's hash, or its source if the server may not know the
//! script.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use redis::{Cmd, Script, ToRedisArgs, Value, cmd};

use super::replication::confirmation::Writes;

use crate::backend::transfer::is_large;
use crate::backend::written::Written;

pub(crate) static COMMAND: LuaScript = LuaScript::new(&[include_str!("command.lua")]);

/// A script's source and its hash, which are computed on first use.
pub(crate) struct LuaScript {
    /// Joined at run time, so that the binary has only one copy of each Lua library.
    parts: &'static [&'static str],
    source: OnceLock<String>,
    script: OnceLock<Script>,
    /// The script's bit in [`SentScripts`].
    bit: OnceLock<u64>,
}

/// The scripts whose source has been sent on a connection. This is only a hint: if it is wrong, the
/// server replies NOSCRIPT. Redis 8.2 and Valkey 8.1 keep only the last 500 scripts that came by
/// EVAL, so that can happen on a connection that stays open.
#[derive(Default)]
pub(super) struct SentScripts(AtomicU64);

impl SentScripts {
    pub(super) fn clear(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// Adds the script of `call`. Returns true if it was not in the set.
    pub(super) fn insert(&self, call: &ScriptCall) -> bool {
        static SCRIPTS: AtomicU32 = AtomicU32::new(0);
        let next_bit = || 1_u64.rotate_left(SCRIPTS.fetch_add(1, Ordering::Relaxed));
        let bit = *call.script.bit.get_or_init(next_bit);
        // Load first, so that threads do not contend for the cache line on every call.
        self.0.load(Ordering::Relaxed) & bit == 0 && self.0.fetch_or(bit, Ordering::Relaxed) & bit == 0
    }
}

pub(crate) struct ScriptCall {
    script: &'static LuaScript,
    by_hash: Cmd,
    pub(crate) purpose: Purpose,
    pub(super) confirm: Option<Confirm>,
    /// Notified when the call has been written to the socket.
    pub(crate) written: Option<Arc<Written>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The call counts towards the connection's limit on acquires.
    Acquire,
    /// The call keeps out of the way of those that wait for replicas.
    Renewal,
    /// The call or its reply is a large [transfer](crate::backend::transfer).
    LargeTransfer,
    Other,
}

/// See [`ScriptCall::confirmed_if`].
pub(super) struct Confirm {
    pub(super) is_needed: fn(&Value) -> bool,
    pub(super) writes: Writes,
}

impl LuaScript {
    pub(crate) const fn new(parts: &'static [&'static str]) -> Self {
        Self {
            parts,
            source: OnceLock::new(),
            script: OnceLock::new(),
            bit: OnceLock::new(),
        }
    }

    fn source(&self) -> &str {
        self.source.get_or_init(|| self.parts.concat())
    }

    fn hash(&self) -> &str {
        self.script.get_or_init(|| Script::new(self.source())).get_hash()
    }

    /// Returns the first two words of a call.
    pub(super) fn command(&self, is_cached: bool) -> [&str; 2] {
        if is_cached {
            ["EVALSHA", self.hash()]
        } else {
            ["EVAL", self.source()]
        }
    }

    /// Starts a call with `count` keys. Pass the keys as the first arguments.
    pub(crate) fn keys(&'static self, count: usize) -> ScriptCall {
        let mut by_hash = Cmd::with_capacity(2 * count + 8, 128 * count + 256);
        by_hash.arg((&self.command(true), count));
        ScriptCall {
            script: self,
            by_hash,
            purpose: Purpose::Other,
            confirm: None,
            written: None,
        }
    }
}

impl ScriptCall {
    pub(crate) fn arg(mut self, arg: impl ToRedisArgs) -> Self {
        self.by_hash.arg(arg);
        self
    }

    pub(crate) fn args(mut self, args: impl Iterator<Item: ToRedisArgs>) -> Self {
        for arg in args {
            self.by_hash.arg(arg);
        }
        self
    }

    pub(crate) fn renewal(mut self) -> Self {
        self.purpose = Purpose::Renewal;
        self
    }

    pub(crate) fn large_transfer(mut self) -> Self {
        self.purpose = Purpose::LargeTransfer;
        self
    }

    /// Says how many bytes of jobs or results the call sends or gets.
    pub(crate) fn transferring(self, bytes: usize) -> Self {
        if is_large(bytes) { self.large_transfer() } else { self }
    }

    /// Returns the bytes that a large transfer sends, or 0 for any other call.
    pub(super) fn upload_bytes(&self) -> usize {
        match self.purpose {
            Purpose::LargeTransfer => words(&self.by_hash).map(<[u8]>::len).sum(),
            Purpose::Acquire | Purpose::Renewal | Purpose::Other => 0,
        }
    }

    /// Makes the call wait for the server's replicas, if its reply `is_needed` after a failover.
    pub(crate) fn confirmed_if(mut self, is_needed: fn(&Value) -> bool, writes: Writes) -> Self {
        self.confirm = Some(Confirm { is_needed, writes });
        self
    }

    pub(crate) fn by_hash(&self) -> &Cmd {
        &self.by_hash
    }

    pub(crate) fn into_command(self) -> Cmd {
        self.by_hash
    }

    /// Returns this call as an EVAL command with the script's source, which the server then caches.
    pub(crate) fn with_source(&self) -> Cmd {
        let mut full = cmd("EVAL");
        full.arg(self.script.source());
        for word in words(&self.by_hash).skip(2) {
            full.arg(word);
        }
        full
    }
}

pub(crate) fn words(command: &Cmd) -> impl Iterator<Item = &[u8]> {
    command.args_iter().filter_map(|word| match word {
        redis::Arg::Simple(word) => Some(word),
        _ => None,
    })
}
