//! Lua script calls. A call sends the script's hash, or its source if the server may not know the
//! script.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use redis::{Cmd, Script, ToRedisArgs, cmd};

use super::batch::Withdrawal;
use crate::backend::backlog::Sheddable;

pub(crate) static COMMAND: LuaScript = LuaScript::new(include_str!("command.lua"));
pub(crate) static DELETE_IF_EQUAL: LuaScript = LuaScript::new(include_str!("delete_if_equal.lua"));

/// A script's source and its hash, which is computed on first use.
pub(crate) struct LuaScript {
    text: &'static str,
    script: OnceLock<Script>,
    /// The script's bit in [`SentScripts`].
    bit: OnceLock<u64>,
}

/// The scripts whose source has been sent on a connection. This is only a hint: if it is wrong, the
/// server replies NOSCRIPT.
#[derive(Default)]
pub(super) struct SentScripts(AtomicU64);

impl SentScripts {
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
    pub(super) sheddable: Option<Sheddable>,
    pub(crate) withdrawal: Option<Withdrawal>,
    pub(super) merge: Option<Merge>,
}

/// How a batch merges several calls of the same script into one call. The merged call's reply is an
/// array with one element per original call.
#[derive(Clone, Copy)]
pub(crate) enum Merge {
    /// All calls of the script in the batch are merged into one, which is sent before the batch's
    /// unmerged calls.
    First(MergeFn),
    /// Only consecutive calls are merged, so that no call overtakes another command.
    InOrder(MergeFn),
}

pub(crate) type MergeFn = fn(&[&Cmd]) -> Cmd;

impl LuaScript {
    pub(crate) const fn new(text: &'static str) -> Self {
        Self {
            text,
            script: OnceLock::new(),
            bit: OnceLock::new(),
        }
    }

    /// Starts a call with `count` keys. Pass the keys as the first arguments.
    pub(crate) fn keys(&'static self, count: usize) -> ScriptCall {
        let hash = self.script.get_or_init(|| Script::new(self.text)).get_hash();
        let mut by_hash = Cmd::with_capacity(2 * count + 8, 128 * count + 256);
        by_hash.arg(("EVALSHA", hash, count));
        ScriptCall {
            script: self,
            by_hash,
            sheddable: None,
            withdrawal: None,
            merge: None,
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

    /// Allows the call to be delayed or dropped when its connection is overloaded.
    pub(crate) fn with_sheddable(mut self, sheddable: Sheddable) -> Self {
        self.sheddable = Some(sheddable);
        self
    }

    /// Allows the call to be merged with other calls of the same script in its batch. The keys of
    /// all these calls must be on one server.
    ///
    /// A batch tells scripts apart only by their [`Merge`] variant, so no two scripts may use the
    /// same variant.
    pub(crate) fn with_merge(self, merge: Option<Merge>) -> Self {
        Self { merge, ..self }
    }

    pub(crate) fn by_hash(&self) -> &Cmd {
        &self.by_hash
    }

    pub(crate) fn into_command(self) -> Cmd {
        self.by_hash
    }

    /// Returns this call as an EVAL command with the script's source, which the server then caches.
    /// SCRIPT LOAD is not used because a cluster client sends it to all nodes, so one hanging node
    /// would fail the call.
    pub(crate) fn with_source(&self) -> Cmd {
        let mut full = cmd("EVAL");
        full.arg(self.script.text);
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
