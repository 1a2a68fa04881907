//! RESP2, the second version of the protocol: parses commands and writes replies.

use std::borrow::Cow;

/// A reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// `+OK` and the like.
    Status(Cow<'static, str>),
    /// `-CODE text`.
    Error(String),
    /// A number.
    Int(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// No value.
    Nil,
    /// An array of replies.
    Array(Vec<Reply>),
    /// Several replies to one command.
    Each(Vec<Reply>),
}

impl Reply {
    /// `+OK`.
    pub const OK: Self = Self::Status(Cow::Borrowed("OK"));

    /// A bulk string.
    pub fn bulk(text: impl Into<Vec<u8>>) -> Self {
        Self::Bulk(text.into())
    }

    /// An error reply. `text` starts with the error code, such as `ERR`.
    pub fn error(text: impl Into<String>) -> Self {
        Self::Error(text.into())
    }

    /// The bytes on the wire.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write(&mut bytes);
        bytes
    }

    fn write(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Status(text) => line(bytes, '+', text),
            Self::Error(text) => line(bytes, '-', text),
            Self::Int(number) => line(bytes, ':', &number.to_string()),
            Self::Nil => line(bytes, '$', "-1"),
            Self::Bulk(text) => {
                line(bytes, '$', &text.len().to_string());
                bytes.extend_from_slice(text);
                bytes.extend_from_slice(b"\r\n");
            }
            Self::Array(replies) => {
                line(bytes, '*', &replies.len().to_string());
                replies.iter().for_each(|reply| reply.write(bytes));
            }
            Self::Each(replies) => replies.iter().for_each(|reply| reply.write(bytes)),
        }
    }
}

fn line(bytes: &mut Vec<u8>, kind: char, text: &str) {
    bytes.extend_from_slice(format!("{kind}{text}\r\n").as_bytes());
}

/// The bytes of a command.
pub fn command(parts: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let bulks = parts.iter().map(|part| Reply::bulk(part.as_ref())).collect();
    Reply::Array(bulks).encode()
}

/// The bytes are not an array of bulk strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoCommand;

/// Removes the first command from `buffer` and returns it, or `None` if it is incomplete.
pub fn next_command(buffer: &mut Vec<u8>) -> Result<Option<Vec<Vec<u8>>>, NoCommand> {
    let mut place = 0;
    let Some(count) = number(buffer, &mut place, b'*')? else {
        return Ok(None);
    };
    let mut parts = Vec::with_capacity(count);
    for _ in 0..count {
        let Some(length) = number(buffer, &mut place, b'$')? else {
            return Ok(None);
        };
        let Some(part) = buffer.get(place..place + length) else {
            return Ok(None);
        };
        parts.push(part.to_vec());
        place += length + 2;
    }
    if place > buffer.len() {
        return Ok(None);
    }
    buffer.drain(..place);
    Ok(Some(parts))
}

/// Parses a line with `kind` and a number at `place`, and moves `place` to the next line.
fn number(buffer: &[u8], place: &mut usize, kind: u8) -> Result<Option<usize>, NoCommand> {
    let Some(rest) = buffer.get(*place..).filter(|rest| !rest.is_empty()) else {
        return Ok(None);
    };
    if rest[0] != kind {
        return Err(NoCommand);
    }
    let Some(end) = rest.windows(2).position(|pair| pair == b"\r\n") else {
        return Ok(None);
    };
    let digits = std::str::from_utf8(&rest[1..end]).map_err(|_| NoCommand)?;
    *place += end + 2;
    digits.parse().map(Some).map_err(|_| NoCommand)
}
