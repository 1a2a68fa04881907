//! Streams, which issue fencing tokens. Only the last id is stored, because nobody reads entries.

use std::fmt;

use super::execution::Write;
use super::store::{Value, View, WRONG_TYPE};

/// The id of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// Milliseconds since 1970.
    pub(super) ms: u64,
    /// Distinguishes the entries of one millisecond.
    pub(super) number: u64,
}

impl StreamId {
    const ZERO: Self = Self { ms: 0, number: 0 };

    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(text).ok()?;
        let (ms, number) = text.split_once('-').unwrap_or((text, "0"));
        Some(Self {
            ms: ms.parse().ok()?,
            number: number.parse().ok()?,
        })
    }

    /// Converts the id to a fencing token (see `fences.lua`). Returns `None` if the sequence number
    /// exceeds 999, because the token would collide with a later millisecond's.
    pub(crate) fn fence(self) -> Option<u64> {
        (self.number < 1_000).then(|| self.ms * 1_000 + self.number)
    }

    /// Returns the largest fencing token that any id up to this one can represent.
    pub(super) fn largest_fence(self) -> u64 {
        self.ms * 1_000 + self.number.min(999)
    }

    /// Returns the next id that the server generates at `now` (in milliseconds).
    fn next(self, now: u64) -> Self {
        if now > self.ms {
            return Self { ms: now, number: 0 };
        }
        Self {
            number: self.number.saturating_add(1),
            ..self
        }
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.number)
    }
}

impl View<'_> {
    /// Implements `XADD`, and returns the new id. `id` must be `*` or above the last id.
    pub(super) fn xadd(&mut self, key: &[u8], id: &[u8]) -> Result<StreamId, String> {
        self.need_memory()?;
        let given = if id == b"*" {
            None
        } else {
            Some(StreamId::parse(id).ok_or("ERR Invalid stream ID specified as stream command argument")?)
        };
        if given == Some(StreamId::ZERO) {
            return Err("ERR The ID specified in XADD must be greater than 0-0".to_owned());
        }
        let now = u64::try_from(self.millis()).unwrap_or_default();
        let id = match self.value(key) {
            None => {
                let id = given.unwrap_or_else(|| StreamId::ZERO.next(now));
                self.put(key, Value::Stream(id));
                id
            }
            Some(Value::Stream(last)) => {
                let id = given.unwrap_or_else(|| last.next(now));
                if id <= *last {
                    return Err(
                        "ERR The ID specified in XADD is equal or smaller than the target stream top item".to_owned(),
                    );
                }
                *last = id;
                id
            }
            Some(_) => return Err(WRONG_TYPE.to_owned()),
        };
        self.log.writes.push(Write::Entry(id));
        Ok(id)
    }
}
