//! A record of each command and script, for the observer.

use std::time::Duration;

use super::layout::Holder;
use super::resp::Reply;
use super::{SessionId, StreamId};

/// A command or script that a server has executed.
#[derive(Debug, Clone)]
pub struct Execution {
    /// The true time.
    pub at: Duration,
    /// The connection that sent it.
    pub session: SessionId,
    /// The command's name in lowercase.
    pub name: String,
    /// The arguments of a command, or the keys and arguments of a script.
    pub arguments: Vec<Vec<u8>>,
    /// The reply.
    pub reply: Reply,
    /// The request's writes, in order.
    pub writes: Vec<Write>,
    /// The holders of all locks before the request.
    pub before: Vec<Holder>,
    /// The holders of all locks after the request.
    pub after: Vec<Holder>,
    /// Redlock's fencing counter after the request.
    pub counter: Option<u64>,
    /// Errors that no fault explains: an unknown command, invalid arguments, or a Lua error. They
    /// are recorded because `redis.pcall` and the library's fallbacks would hide them.
    pub defects: Vec<String>,
}

/// Something that a command has stored or published.
#[derive(Debug, Clone)]
pub enum Write {
    /// A key, and its new string value or set member.
    Value(Vec<u8>, Vec<u8>),
    /// An entry of a stream.
    Entry(StreamId),
    /// A message on any channel.
    Message(Vec<u8>),
}

/// The parts of an [`Execution`] that are collected while the request runs.
#[derive(Default)]
pub(super) struct Log {
    pub(super) writes: Vec<Write>,
    pub(super) defects: Vec<String>,
}

impl Log {
    pub(super) fn stored(&mut self, key: &[u8], value: &[u8]) {
        self.writes.push(Write::Value(key.to_vec(), value.to_vec()));
    }

    /// Records an `ERR` reply as a defect, because it means that the command was malformed. The
    /// exception is the error for an outdated stream id, which valid commands can get.
    pub(super) fn check(&mut self, command: &str, reply: &Reply) {
        if let Reply::Error(error) = reply
            && error.starts_with("ERR")
            && !error.contains("equal or smaller")
        {
            self.defects.push(format!("{command}: {error}"));
        }
    }
}
