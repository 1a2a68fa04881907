//! Removes the notifications from what a server sends, and keeps all replies.

const REDIS_MESSAGE: &[u8] = b"*3\r\n$7\r\nmessage\r\n";

/// Reads one unencrypted connection from its first byte.
#[derive(Default)]
pub(super) struct NotificationFilter {
    is_postgres: Option<bool>,
    /// The beginning of a message whose end has not arrived.
    incomplete: Vec<u8>,
}

impl NotificationFilter {
    /// Returns the bytes to forward, and how many notifications were removed.
    pub(super) fn filter(&mut self, bytes: &[u8]) -> (Vec<u8>, usize) {
        let is_first = self.is_postgres.is_none();
        // Each reply of Redis begins with a punctuation mark.
        let is_postgres = *self.is_postgres.get_or_insert(bytes[0].is_ascii_alphabetic());
        // PostgreSQL refuses TLS with one byte, which is no message.
        if is_first && bytes == b"N" {
            return (bytes.to_vec(), 0);
        }
        let next = if is_postgres { next_of_postgres } else { next_of_redis };
        self.incomplete.extend(bytes);
        let (mut rest, mut kept, mut removed) = (&self.incomplete[..], Vec::new(), 0);
        while let Some((length, is_notification)) = next(rest).filter(|(length, _)| *length <= rest.len()) {
            if is_notification {
                removed += 1;
            } else {
                kept.extend(&rest[..length]);
            }
            rest = &rest[length..];
        }
        self.incomplete = rest.to_vec();
        (kept, removed)
    }
}

/// Returns the length of the next message, and whether it is a notification.
fn next_of_postgres(bytes: &[u8]) -> Option<(usize, bool)> {
    let (kind, rest) = bytes.split_first()?;
    Some((1 + u32::from_be_bytes(*rest.first_chunk()?) as usize, *kind == b'A'))
}

fn next_of_redis(bytes: &[u8]) -> Option<(usize, bool)> {
    let head = bytes.iter().position(|byte| *byte == b'\n')? + 1;
    let length = match (bytes[0], String::from_utf8_lossy(&bytes[1..head - 2]).parse::<usize>()) {
        (b'$', Ok(size)) => head + size + 2,
        (b'*', Ok(items)) => (0..items).try_fold(head, |end, _| Some(end + next_of_redis(bytes.get(end..)?)?.0))?,
        _ => head,
    };
    Some((length, bytes.starts_with(REDIS_MESSAGE)))
}
