//! A proxy that knows where PostgreSQL's statements and replies end. It needs `sslmode=disable`.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};

use lock_tests::{TIMEOUT, eventually, spawn};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::ReadHalf;
use tokio::net::{TcpListener, TcpStream};

pub(crate) struct StatementProxy {
    port: u16,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// Each statement that was answered, with its reply.
    answered: Vec<(Vec<u8>, Vec<u8>)>,
    most_in_flight: usize,
    replacement: Option<Replacement>,
    /// True once a connection on which a reply was replaced has ended.
    has_closed_misled: bool,
}

/// The next statement that contains `text` gets `reply` instead of its own.
struct Replacement {
    text: &'static str,
    reply: Vec<u8>,
}

impl StatementProxy {
    pub(crate) async fn to_port(upstream: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                spawn(forward(client, upstream, Arc::clone(&shared)));
            }
        });
        Self { port, state }
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Returns the most statements that were ever in flight on one connection.
    pub(crate) fn most_in_flight(&self) -> usize {
        self.state.lock().unwrap().most_in_flight
    }

    /// Returns the reply to the last statement that contained `text`.
    pub(crate) fn reply_to(&self, text: &str) -> Vec<u8> {
        let state = self.state.lock().unwrap();
        let found = state.answered.iter().rfind(|(statement, _)| contains(statement, text));
        found.unwrap().1.clone()
    }

    /// Gives `reply` to the next statement that contains `text`. The server still runs it.
    pub(crate) fn replace_reply_to(&self, text: &'static str, reply: Vec<u8>) {
        self.state.lock().unwrap().replacement = Some(Replacement { text, reply });
    }

    pub(crate) async fn until_misled_session_is_closed(&self) {
        let is_closed = async || self.state.lock().unwrap().has_closed_misled;
        eventually("the session is closed", TIMEOUT, is_closed).await;
    }
}

async fn forward(mut client: TcpStream, upstream: u16, state: Arc<Mutex<State>>) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", upstream)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    // The first message has no type. The login ends like a statement, with `ReadyForQuery`.
    let startup = read_body(&mut from_client).await?;
    to_server.write_all(&startup).await?;
    let in_flight = Mutex::new(VecDeque::from([startup]));
    let mut is_misled = false;
    let statements = async {
        loop {
            let statement = read_through(&mut from_client, b"SQ").await?;
            in_flight.lock().unwrap().push_back(statement.clone());
            let count = in_flight.lock().unwrap().len();
            {
                let mut state = state.lock().unwrap();
                state.most_in_flight = state.most_in_flight.max(count);
            }
            to_server.write_all(&statement).await?;
        }
    };
    let replies = async {
        loop {
            let mut reply = read_through(&mut from_server, b"Z").await?;
            let statement = in_flight.lock().unwrap().pop_front().unwrap();
            {
                let mut state = state.lock().unwrap();
                if let Some(replacement) = state.replacement.take_if(|next| contains(&statement, next.text)) {
                    reply = replacement.reply;
                    is_misled = true;
                }
                state.answered.push((statement, reply.clone()));
            }
            to_client.write_all(&reply).await?;
        }
    };
    let ended = tokio::select! {
        ended = statements => ended,
        ended = replies => ended,
    };
    state.lock().unwrap().has_closed_misled |= is_misled;
    ended
}

/// Reads messages, up to and including one whose type is in `last`.
async fn read_through(stream: &mut ReadHalf<'_>, last: &[u8]) -> io::Result<Vec<u8>> {
    let mut messages = Vec::new();
    loop {
        let kind = stream.read_u8().await?;
        messages.push(kind);
        messages.extend(read_body(stream).await?);
        if last.contains(&kind) {
            return Ok(messages);
        }
    }
}

/// Reads what follows a message's type: a length that counts itself, and the contents.
async fn read_body(stream: &mut ReadHalf<'_>) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    let mut body = length.to_be_bytes().to_vec();
    body.resize(length as usize, 0);
    stream.read_exact(&mut body[4..]).await?;
    Ok(body)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}
