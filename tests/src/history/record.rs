//! Records events in a process that may be killed at any moment.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::Path;

use super::{Event, What, now};

/// Appends one client's events to a file, without buffering.
#[derive(Debug)]
pub struct Recorder {
    file: File,
    client: String,
}

impl Recorder {
    /// Creates the file for `client` in `folder`. The name must be unique, and have no spaces.
    pub fn new(folder: &Path, client: &str) -> Recorder {
        let path = folder.join(client);
        let file = OpenOptions::new().create_new(true).append(true).open(path).unwrap();
        Recorder {
            file,
            client: client.to_owned(),
        }
    }

    /// Records an event now. Call it before a request, and after a reply.
    pub fn record(&mut self, lock: &str, what: What) {
        self.record_at(now(), lock, what);
    }

    /// Records an event at `time`.
    pub fn record_at(&mut self, time: u64, lock: &str, what: What) {
        assert!(!lock.contains(char::is_whitespace), "{lock:?}");
        let event = Event {
            time,
            client: self.client.clone(),
            lock: lock.to_owned(),
            what,
        };
        // In one write, so that a killed process leaves whole lines.
        self.file.write_all(format!("{event}\n").as_bytes()).unwrap();
    }
}
