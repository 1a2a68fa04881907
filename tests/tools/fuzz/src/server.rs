//! In-memory servers whose replies come from the fuzzer's input.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use libfuzzer_sys::arbitrary::Unstructured;
use lock_runtime::simulation::{Connecting, Network};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::reply;

/// A fake server that answers on every address.
#[derive(Clone)]
pub(crate) struct Server(Arc<Mutex<Script>>);

struct Script {
    /// The remaining fuzzer input. Each command consumes some of it.
    data: Vec<u8>,
    sent: Vec<Vec<u8>>,
}

impl Server {
    pub(crate) fn new(data: &[u8]) -> Self {
        Self(Arc::new(Mutex::new(Script {
            data: data.to_vec(),
            sent: Vec::new(),
        })))
    }

    /// Whether any string in a reply so far satisfies `is`.
    pub(crate) fn has_sent(&self, is: impl Fn(&[u8]) -> bool) -> bool {
        self.script().sent.iter().any(|reply| texts(reply).any(&is))
    }

    /// Returns the reply to a command, or `None` to close the connection.
    fn reply_to(&self, command: &[Vec<u8>]) -> Option<Vec<u8>> {
        let mut script = self.script();
        let mut data = Unstructured::new(&script.data);
        let reply = match data.arbitrary::<u8>().unwrap_or_default() % 16 {
            0..=7 => Some(reply::usual(command)),
            8 => None,
            9 => Some(Vec::new()),
            _ => reply::any(&mut data).ok(),
        };
        let used = script.data.len() - data.len();
        script.data.drain(..used);
        script.sent.extend(reply.clone());
        reply
    }

    fn script(&self) -> MutexGuard<'_, Script> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Every part of a reply between two line ends, including parts that span lines.
fn texts(reply: &[u8]) -> impl Iterator<Item = &[u8]> {
    let ends = |reply: &[u8]| -> Vec<usize> {
        let found = reply.windows(2).enumerate().filter(|(_, pair)| *pair == b"\r\n");
        found.map(|(at, _)| at).collect()
    };
    let ends = ends(reply);
    let starts: Vec<usize> = ends.iter().map(|end| end + 2).collect();
    starts.into_iter().flat_map(move |start| {
        let later: Vec<usize> = ends.iter().copied().filter(|end| *end >= start).collect();
        later.into_iter().map(move |end| &reply[start..end])
    })
}

impl Network for Server {
    fn connect<'a>(&'a self, _host: &'a str, _port: u16) -> Connecting<'a> {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        tokio::spawn(serve(self.clone(), ours));
        Box::pin(async move { Ok(Box::new(theirs) as _) })
    }
}

/// Answers commands until either side closes the connection.
async fn serve(server: Server, mut stream: DuplexStream) -> io::Result<()> {
    let mut received = Vec::new();
    loop {
        while let Some((command, length)) = command(&received) {
            received.drain(..length);
            let Some(reply) = server.reply_to(&command) else {
                return Ok(());
            };
            stream.write_all(&reply).await?;
        }
        if stream.read_buf(&mut received).await? == 0 {
            return Ok(());
        }
    }
}

/// Parses the first command, if it is complete. Returns its words and its length in bytes.
fn command(bytes: &[u8]) -> Option<(Vec<Vec<u8>>, usize)> {
    let (count, mut at) = header(bytes, 0)?;
    let mut words = Vec::new();
    for _ in 0..count {
        let (length, start) = header(bytes, at)?;
        words.push(bytes.get(start..start + length)?.to_vec());
        at = start + length + 2;
    }
    (at <= bytes.len()).then_some((words, at))
}

/// Parses a header such as `*3\r
/// ` or `$3\r
/// `. Returns the number and the offset after it.
fn header(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let rest = bytes.get(at + 1..)?;
    let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
    let number = std::str::from_utf8(&rest[..end]).ok()?.parse().ok()?;
    Some((number, at + 1 + end + 2))
}
