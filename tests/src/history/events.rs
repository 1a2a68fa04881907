//! The events that clients record, one line each.

use std::collections::BTreeMap;
use std::path::Path;

/// One recorded event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The time, from [`now`](super::now).
    pub time: u64,
    /// A sequential client, such as one task of a process.
    pub client: String,
    /// The lock's name.
    pub lock: String,
    /// The kind of operation.
    pub what: What,
}

/// A client's request, or its outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum What {
    /// An acquire starts. Inside the client's own hold, this is a re-entry.
    Acquire,
    /// The acquire has succeeded, with this fencing token.
    Acquired(u64),
    /// The acquire has failed.
    NotAcquired,
    /// The outcome of the acquire is unknown.
    AcquireUnknown,
    /// The client saw that its lease was still valid at this time.
    Valid,
    /// The release of the innermost hold starts. The lease was still valid at this time.
    Release,
    /// The release has succeeded.
    Released,
    /// The release has failed.
    NotReleased,
    /// The outcome of the release is unknown.
    ReleaseUnknown,
    /// The client has learned that its lease is lost.
    Lost,
}

impl What {
    const WORDS: [(Self, &'static str); 9] = [
        (Self::Acquire, "acquire"),
        (Self::NotAcquired, "acquire-failed"),
        (Self::AcquireUnknown, "acquire-unknown"),
        (Self::Valid, "valid"),
        (Self::Release, "release"),
        (Self::Released, "release-ok"),
        (Self::NotReleased, "release-failed"),
        (Self::ReleaseUnknown, "release-unknown"),
        (Self::Lost, "lost"),
    ];
}

impl std::fmt::Display for Event {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            time,
            client,
            lock,
            what,
        } = self;
        let word = What::WORDS.iter().find(|(word, _)| word == what);
        match (what, word) {
            (What::Acquired(fence), _) => write!(f, "{time} {client} {lock} acquire-ok {fence}"),
            (_, Some((_, word))) => write!(f, "{time} {client} {lock} {word}"),
            (_, None) => Err(std::fmt::Error),
        }
    }
}

impl Event {
    /// Parses a line.
    pub fn parse(line: &str) -> Option<Event> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (time, client, lock, what) = match words[..] {
            [time, client, lock, "acquire-ok", fence] => (time, client, lock, What::Acquired(fence.parse().ok()?)),
            [time, client, lock, word] => {
                let what = What::WORDS.iter().find(|(_, other)| *other == word)?.0;
                (time, client, lock, what)
            }
            _ => return None,
        };
        Some(Event {
            time: time.parse().ok()?,
            client: client.to_owned(),
            lock: lock.to_owned(),
            what,
        })
    }

    /// Reads all records in a folder, by lock. An incomplete last line from a killed process is
    /// ignored.
    pub fn read(folder: &Path) -> BTreeMap<String, Vec<Event>> {
        let mut locks: BTreeMap<String, Vec<Event>> = BTreeMap::new();
        for file in std::fs::read_dir(folder).unwrap() {
            let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
            for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
                let event = Event::parse(line).unwrap_or_else(|| panic!("no event: {line:?}"));
                locks.entry(event.lock.clone()).or_default().push(event);
            }
        }
        locks
    }
}
