//! The connections of a server, and the channels to which they are subscribed.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedSender;

use super::execution::Write;
use super::resp::Reply;
use super::store::View;
use super::{Server, commands};

/// Identifies a connection. A server never reuses an id, even after a restart.
pub type SessionId = u64;

/// Takes the bytes that the server sends over a connection.
pub type Outbox = UnboundedSender<Vec<u8>>;

pub(super) struct Session {
    channels: BTreeSet<Vec<u8>>,
    outbox: Outbox,
}

impl Server {
    /// Opens a connection.
    pub fn connect(&mut self, outbox: Outbox) -> SessionId {
        self.last_session += 1;
        let session = Session {
            channels: BTreeSet::new(),
            outbox,
        };
        self.sessions.insert(self.last_session, session);
        self.last_session
    }

    /// Closes a connection.
    pub fn disconnect(&mut self, id: SessionId) {
        self.sessions.remove(&id);
    }

    /// Executes a command at the true time `at`, and sends the reply.
    pub fn handle(&mut self, id: SessionId, command: &[Vec<u8>], at: Duration) {
        let reply = self.execute(id, command, at).encode();
        if let Some(session) = self.sessions.get(&id) {
            // Fails if the connection was closed, and then nobody needs the reply.
            let _ = session.outbox.send(reply);
        }
    }

    /// Returns an error if the connection is subscribed and RESP2 forbids the command in that state.
    pub(super) fn refuse(&self, id: SessionId, name: &str) -> Option<Reply> {
        let is_subscribed = self
            .sessions
            .get(&id)
            .is_some_and(|session| !session.channels.is_empty());
        let allowed = ["subscribe", "unsubscribe", "ping", "quit", "reset"].contains(&name);
        let kinds = if self.version.is_before_7() { "(P)" } else { "(P|S)" };
        (is_subscribed && !allowed).then(|| {
            Reply::Error(format!(
                "ERR Can't execute '{name}': only {kinds}SUBSCRIBE / {kinds}UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            ))
        })
    }

    /// HELLO, with which a client learns the server's version. The simulated server has only RESP2.
    pub(super) fn hello(&self, id: SessionId, arguments: &[Vec<u8>]) -> Reply {
        if let [protocol, options @ ..] = arguments {
            match (
                str::from_utf8(protocol).ok().and_then(|text| text.parse::<i64>().ok()),
                options,
            ) {
                (Some(2), []) => {}
                (Some(2), [option, ..]) => {
                    let option = String::from_utf8_lossy(option);
                    return Reply::Error(format!("ERR Syntax error in HELLO option '{option}'"));
                }
                (Some(_), _) => return Reply::error("NOPROTO unsupported protocol version"),
                (None, _) => return Reply::error("ERR Protocol version is not an integer or out of range"),
            }
        }
        let field = |name: &str, value: Reply| [Reply::bulk(name), value];
        let fields = [
            field("server", Reply::bulk(self.version.name())),
            field("version", Reply::bulk(self.version.to_string())),
            field("proto", Reply::Int(2)),
            field("id", Reply::Int(i64::try_from(id).unwrap_or(i64::MAX))),
            field("mode", Reply::bulk("standalone")),
            field("role", Reply::bulk("master")),
            field("modules", Reply::Array(Vec::new())),
        ];
        Reply::Array(fields.into_iter().flatten().collect())
    }

    pub(super) fn subscribe(&mut self, id: SessionId, channels: &[Vec<u8>]) -> Reply {
        let Some(session) = self.sessions.get_mut(&id) else {
            return commands::wrong_arguments("subscribe");
        };
        let replies = channels.iter().map(|channel| {
            session.channels.insert(channel.clone());
            notice("subscribe", Reply::bulk(channel.as_slice()), session.channels.len())
        });
        Reply::Each(replies.collect())
    }

    pub(super) fn unsubscribe(&mut self, id: SessionId, channels: &[Vec<u8>]) -> Reply {
        let Some(session) = self.sessions.get_mut(&id) else {
            return commands::wrong_arguments("unsubscribe");
        };
        let channels: Vec<_> = if channels.is_empty() {
            session.channels.iter().cloned().collect()
        } else {
            channels.to_vec()
        };
        if channels.is_empty() {
            return notice("unsubscribe", Reply::Nil, 0);
        }
        let replies = channels.into_iter().map(|channel| {
            session.channels.remove(&channel);
            notice("unsubscribe", Reply::Bulk(channel), session.channels.len())
        });
        Reply::Each(replies.collect())
    }
}

impl View<'_> {
    /// Sends a message to all subscribers of the channel. Returns their number.
    pub(super) fn publish(&mut self, channel: &[u8], message: &[u8]) -> i64 {
        self.log.writes.push(Write::Message(message.to_vec()));
        let mut subscribers = 0;
        for session in self.subscribers(channel) {
            let parts = [b"message", channel, message].map(Reply::bulk);
            subscribers += i64::from(session.outbox.send(Reply::Array(parts.into()).encode()).is_ok());
        }
        subscribers
    }

    pub(super) fn subscribers(&self, channel: &[u8]) -> impl Iterator<Item = &Session> {
        self.sessions
            .values()
            .filter(move |session| session.channels.contains(channel))
    }
}

fn notice(kind: &str, channel: Reply, count: usize) -> Reply {
    let count = i64::try_from(count).unwrap_or(i64::MAX);
    Reply::Array(vec![Reply::bulk(kind), channel, Reply::Int(count)])
}
