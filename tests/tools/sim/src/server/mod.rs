//! A simulated Redis or Valkey server, with the commands that the library and its scripts use.
//!
//! It runs the scripts that it receives in Lua 5.1. One suite of cases
//! ([`conformance`](crate::conformance)) compares its commands and its Lua binding with those of
//! real servers.

mod clock;
mod commands;
mod execution;
mod info;
pub(crate) mod layout;

mod lua;
pub mod resp;
mod scripts;
mod sessions;
mod sorted_sets;
mod store;
mod streams;
mod version;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use clock::ServerClock;
pub use execution::{Execution, Write};
pub use layout::Holder;
pub use scripts::Patch;
pub use sessions::{Outbox, SessionId};
pub use streams::StreamId;
pub use version::{Product, Version};

use execution::Log;
use resp::Reply;
use sessions::Session;
use store::{Store, View};

/// One server. It can be started several times.
#[derive(Default)]
pub struct Server {
    /// The host name in the simulated network.
    pub name: String,
    /// The server's clock.
    pub clock: ServerClock,
    /// The program and its version.
    pub version: Version,
    /// True if the server is out of memory, and refuses writes that allocate.
    pub full: bool,
    /// A bug to inject into the scripts.
    pub patch: Option<Patch>,
    /// True if the patch has matched a script.
    pub has_patched: bool,
    /// The commands and scripts that it executed since the observer last took them.
    pub executions: Vec<Execution>,
    store: Store,
    token_ranks: sorted_sets::TokenRanks,
    /// The writes and defects of the current request.
    log: Log,
    /// The script cache, indexed by hash.
    scripts: BTreeMap<String, Arc<str>>,
    sessions: BTreeMap<SessionId, Session>,
    last_session: SessionId,
    /// The number of times that the server has started. It is part of the run id.
    incarnation: u32,
    /// The time of the last start, in microseconds of its own clock.
    started: i64,
}

impl Server {
    /// An empty server that was not started yet.
    pub fn new(name: impl Into<String>, clock: ServerClock) -> Self {
        Self {
            name: name.into(),
            clock,
            ..Self::default()
        }
    }

    /// Starts or restarts the server. It keeps its data, but loses its scripts and connections.
    pub fn start(&mut self, at: Duration) {
        self.incarnation += 1;
        self.started = self.clock.micros(at);
        self.scripts.clear();
        self.sessions.clear();
    }

    /// Deletes all data.
    pub fn forget(&mut self) {
        self.store.clear();
    }

    /// Clears the script cache, as `SCRIPT FLUSH` does.
    pub fn forget_scripts(&mut self) {
        self.scripts.clear();
    }

    /// Returns each key's name, its value if it is a string, and its remaining ttl in ms.
    pub fn keys(&self, at: Duration) -> impl Iterator<Item = (&[u8], Option<&[u8]>, Option<i64>)> {
        self.store.keys(self.clock.micros(at))
    }

    /// Executes one command at the true time `at`.
    pub fn execute(&mut self, id: SessionId, command: &[Vec<u8>], at: Duration) -> Reply {
        let (name, arguments) = commands::split(command);
        if let Some(refused) = self.refuse(id, &name) {
            return refused;
        }
        let before = self.all_holders(at);
        let (reply, arguments) = match (name.as_str(), arguments) {
            ("eval", [source, rest @ ..]) if !rest.is_empty() => (self.eval(source, rest, at), &rest[1..]),
            ("evalsha", [hash, rest @ ..]) if !rest.is_empty() => {
                (self.evalsha(&String::from_utf8_lossy(hash), rest, at), &rest[1..])
            }
            _ => {
                let reply = self.execute_server_command(id, &name, arguments, at);
                (
                    reply.unwrap_or_else(|| commands::execute(&mut self.view(at), command)),
                    arguments,
                )
            }
        };
        let Log { writes, defects } = std::mem::take(&mut self.log);
        self.executions.push(Execution {
            at,
            session: id,
            name,
            arguments: arguments.to_vec(),
            reply: reply.clone(),
            writes,
            before,
            after: self.all_holders(at),
            counter: self.fence_counter(at),
            defects,
        });
        reply
    }

    /// Executes a server or connection command. Returns `None` for any other command.
    fn execute_server_command(
        &mut self,
        id: SessionId,
        name: &str,
        arguments: &[Vec<u8>],
        at: Duration,
    ) -> Option<Reply> {
        let reply = match (name, arguments) {
            ("script", [what]) if what.eq_ignore_ascii_case(b"flush") => {
                self.forget_scripts();
                Reply::OK
            }
            ("hello", _) => self.hello(id, arguments),
            ("subscribe", channels) if !channels.is_empty() => self.subscribe(id, channels),
            ("unsubscribe", channels) => self.unsubscribe(id, channels),

            ("info", _) => Reply::bulk(self.info(at)),
            ("config", _) => self.config(arguments),
            ("flushall", _) => {
                self.forget();
                Reply::OK
            }
            _ => return None,
        };
        self.log.check(name, &reply);
        Some(reply)
    }

    fn view(&mut self, at: Duration) -> View<'_> {
        View {
            version: self.version,
            now: self.clock.micros(at),
            full: self.full,
            store: &mut self.store,
            token_ranks: &mut self.token_ranks,
            sessions: &self.sessions,
            log: &mut self.log,
        }
    }
}
