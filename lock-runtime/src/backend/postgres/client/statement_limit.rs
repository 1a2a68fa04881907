//! [`StatementLimit`]: keeps a connection to one statement in flight.
//!
//! A pooler lends a server's session to the next client when a reply ends. If a pipelined statement
//! is already on its way there, its reply can reach that client, which may be the application.
//!
//! The limit is a layer of the stream, because only the stream shows when a reply has ended.
//! tokio-postgres returns an error before that, and a statement stays in flight when its future is
//! dropped.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsStream};

use crate::backend::net::writes::Writes;

/// The types of the messages `Sync` and `Query`.
const ENDS_STATEMENT: &[u8] = b"SQ";
/// The type of the message `ReadyForQuery`.
const ENDS_REPLY: &[u8] = b"Z";

#[derive(Clone, Default)]
pub(super) struct StatementLimit {
    is_enabled: Arc<AtomicBool>,
    /// Learns of each statement that is held back, which must not count as written.
    pub(super) writes: Arc<Writes>,
}

impl StatementLimit {
    /// Call it while no statement is in flight, so that both directions are between two messages.
    pub(super) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// `stream` must carry plain text, so with TLS this is the outer layer.
    pub(super) fn apply_to<S>(&self, stream: S) -> Limited<S> {
        Limited {
            stream,
            limit: self.clone(),
            sent: Position::default(),
            received: Position::default(),
            state: State::Idle,
        }
    }
}

pub(super) struct Limited<S> {
    pub(super) stream: S,
    limit: StatementLimit,
    sent: Position,
    received: Position,
    state: State,
}

enum State {
    Idle,
    InFlight { next_writer: Option<Waker> },
}

impl<S: AsyncRead + Unpin> AsyncRead for Limited<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if self.limit.is_enabled() {
            while let Some(len) = self.received.advance(&buffer.filled()[start..], ENDS_REPLY) {
                start += len;
                let state = std::mem::replace(&mut self.state, State::Idle);
                if let State::InFlight {
                    next_writer: Some(writer),
                } = state
                {
                    writer.wake();
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Limited<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !self.limit.is_enabled() {
            return Pin::new(&mut self.stream).poll_write(cx, bytes);
        }
        if let State::InFlight { next_writer } = &mut self.state {
            *next_writer = Some(cx.waker().clone());
            self.limit.writes.record_blocked();
            // TLS may still buffer the statement in flight, and the caller flushes only once it has
            // written everything.
            ready!(self.poll_flush(cx))?;
            return Poll::Pending;
        }
        // Look ahead with a copy, because the stream may take fewer bytes.
        let len = self.sent.clone().advance(bytes, ENDS_STATEMENT).unwrap_or(bytes.len());
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &bytes[..len]))?;
        if self.sent.advance(&bytes[..written], ENDS_STATEMENT).is_some() {
            self.state = State::InFlight { next_writer: None };
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: TlsStream + Unpin> TlsStream for Limited<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.stream.channel_binding()
    }
}

/// How far one direction is in its current message.
#[derive(Clone, Default)]
struct Position {
    /// The message's type, and then its length, which counts these four bytes too.
    header: [u8; 5],
    /// How many bytes of the message have passed.
    passed: usize,
}

impl Position {
    /// Passes `bytes`, but stops after a message of one of the `types`. Returns where that ends.
    fn advance(&mut self, bytes: &[u8], types: &[u8]) -> Option<usize> {
        let mut end = 0;
        while end < bytes.len() {
            let step = if self.passed < self.header.len() {
                self.header[self.passed] = bytes[end];
                1
            } else {
                (self.message_len() - self.passed).min(bytes.len() - end)
            };
            end += step;
            self.passed += step;
            if self.passed >= self.header.len() && self.passed >= self.message_len() {
                self.passed = 0;
                if types.contains(&self.header[0]) {
                    return Some(end);
                }
            }
        }
        None
    }

    fn message_len(&self) -> usize {
        let [_, len @ ..] = self.header;
        (u32::from_be_bytes(len) as usize).saturating_add(1)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;
    use crate::backend::written::Written;

    /// The bodies look like the messages that end a statement and a reply.
    const STATEMENT: &[u8] = b"P\0\0\0\x09S\0\0\0\x04S\0\0\0\x04";
    const REPLY: &[u8] = b"E\0\0\0\x0aZ\0\0\0\x05IZ\0\0\0\x05I";

    #[test]
    fn next_statement_waits_for_last_byte_of_reply() {
        for capacity in [1, 3, 1_000] {
            let (client, mut server) = duplex(capacity);
            let limit = StatementLimit::default();
            limit.enable();
            let mut client = limit.apply_to(client);
            let statements = STATEMENT.repeat(2);
            let mut unsent = &statements[..];
            let mut send = |client: &mut Limited<_>, server: &mut tokio::io::DuplexStream| {
                let mut arrived = Vec::new();
                while !unsent.is_empty()
                    && let Some(written) = client.write(unsent).now_or_never()
                {
                    unsent = &unsent[written.unwrap()..];
                    server.read_buf(&mut arrived).now_or_never().unwrap().unwrap();
                }
                arrived
            };
            assert_eq!(send(&mut client, &mut server), STATEMENT);
            for &byte in REPLY {
                assert_eq!(send(&mut client, &mut server), b"");
                server.write_u8(byte).now_or_never().unwrap().unwrap();
                client.read_u8().now_or_never().unwrap().unwrap();
            }
            assert_eq!(send(&mut client, &mut server), STATEMENT);
        }
    }

    /// Otherwise a process could exit after its call, and never send the release.
    #[test]
    fn statement_that_is_held_back_does_not_count_as_written() {
        let (client, _server) = duplex(1_000);
        let limit = StatementLimit::default();
        limit.enable();
        let mut client = limit.apply_to(client);
        let written = Arc::new(Written::default());
        limit.writes.notify_when_written(vec![Arc::clone(&written)]);
        let driver = async { client.write_all(&STATEMENT.repeat(2)).await.unwrap() };
        assert!(limit.writes.drive(driver).now_or_never().is_none());
        assert!(!written.is_written());
    }
}
