//! What the observer learns from the commands and scripts that the servers executed.
//!
//! The observer does not recognize individual scripts. It relies only on a request's locks, claims,
//! writes and reply, and on the holders before and after it.

use std::ops::Range;

use super::Observer;
use crate::server::layout::{FENCE_COUNTER, identity, is_claim, is_lock, is_wait_queue, lock_of_holders, mentions};
use crate::server::resp::Reply;
use crate::server::{Execution, Holder, StreamId, Write};

impl Observer {
    /// Records and checks a command or script that the server called `name` has executed.
    pub fn executed(&mut self, server: usize, name: &str, execution: &Execution) {
        self.trace_request(name, execution);
        for defect in &execution.defects {
            self.violation(execution.at, &format!("{name} cannot execute {defect}"));
        }
        self.check_other_holders(name, execution);
        self.note_releases(server, execution);
        self.note_waiters(execution);
        self.note_grants(server, name, execution);
    }

    /// Checks that a request has not ended, shortened or extended another claim's hold.
    fn check_other_holders(&mut self, name: &str, execution: &Execution) {
        for old in &execution.before {
            if !execution.after.contains(old) && !execution.names(&old.claim) {
                let verb = if holds(&execution.after, &old.lock, &old.claim) {
                    "changed"
                } else {
                    "ended"
                };
                let lock = String::from_utf8_lossy(&old.lock);
                self.violation(
                    execution.at,
                    &format!("{name}: a request has {verb} the hold of another claim on `{lock}`"),
                );
            }
        }
    }

    fn note_releases(&mut self, server: usize, execution: &Execution) {
        if !execution.is_release() {
            return;
        }
        // The claim after `successor` is not released. It joins the wait queue.
        let arguments = execution.arguments.iter().take_while(|word| *word != b"successor");
        for lock in execution.locks() {
            for claim in arguments
                .clone()
                .filter(|word| is_claim(word))
                .map(|word| identity(word))
            {
                self.released(server, lock, claim, holds(&execution.before, lock, claim), execution.at);
            }
        }
    }

    /// Records single-key waiters, because a release can grant them the lock directly.
    fn note_waiters(&mut self, execution: &Execution) {
        for claim in execution.claims() {
            if execution.has_stored(claim, is_wait_queue) && execution.locks().count() == 1 {
                self.waits(identity(claim), execution.at);
            }
        }
    }

    /// Records the new holders, and the existing holders that got new fencing tokens.
    fn note_grants(&mut self, server: usize, name: &str, execution: &Execution) {
        let mut unfenced = self.unfenced.remove(&(server, execution.session)).unwrap_or_default();
        // A pipeline sends its `SET`s first, and then draws one fencing token for all of them. That
        // last request names no claim.
        let fences = fences_in(&execution.reply, &execution.writes).filter(|_| execution.claims().next().is_none());
        if fences.is_some() || execution.name == "xadd" {
            for holder in unfenced.drain(..) {
                if let Some(fences) = fences.clone() {
                    self.voted(server, &holder.lock, &holder.claim, fences, execution.at);
                }
            }
        }
        // One release can grant several permits. Their fencing tokens show in which order.
        let mut holders: Vec<_> = execution.after.iter().collect();
        holders.sort_by_cached_key(|holder| execution.fences_for(holder).map(|fences| fences.start));
        for holder in holders {
            let Holder { lock, claim, .. } = holder;
            let is_new = !holds(&execution.before, lock, claim);
            match execution.fences_for(holder) {
                Some(fences) => self.voted(server, lock, claim, fences, execution.at),
                None if !is_new => {}
                None if execution.name == "set" => {
                    self.voted(server, lock, claim, 0..0, execution.at);
                    unfenced.push(holder.clone());
                }
                None => self.violation(
                    execution.at,
                    &format!("{name}: a script has added a holder without a fence"),
                ),
            }
            if is_new && holder.is_shared {
                self.joined(lock, claim);
            }
        }
        if !unfenced.is_empty() {
            self.unfenced.insert((server, execution.session), unfenced);
        }
    }

    fn trace_request(&mut self, name: &str, execution: &Execution) {
        let claims: Vec<_> = execution
            .claims()
            .map(|claim| self.trace.token(identity(claim)))
            .collect();
        let claim = claims.join(" ");
        let first = execution.arguments.first().map(Vec::as_slice).unwrap_or_default();
        let reply = self.show(&execution.reply);
        let lock = match String::from_utf8_lossy(first) {
            // These names end in a random id, which must not reach the trace.
            channel if channel.starts_with("lock:distributed-lock:granted:") => {
                format!("lock:distributed-lock:granted:{}", self.trace.token(first))
            }
            probe if probe.starts_with("lock:distributed-lock:probe:") => {
                format!("lock:distributed-lock:probe:{}", self.trace.token(first))
            }
            lock => lock.into_owned(),
        };
        let mut text = format!(
            "{name} {} {lock} {claim} for {}: {reply}",
            execution.name, execution.session
        );
        // The trace has no script names, so show how the request changed the holders.
        if execution.before != execution.after {
            let holders = execution.after.iter().map(|Holder { lock, claim, left, .. }| {
                format!(
                    "{} {} {left} ms",
                    String::from_utf8_lossy(lock),
                    self.trace.token(claim)
                )
            });
            let mut holders: Vec<_> = holders.collect();
            // Sort, because the server's order depends on the random owner tokens.
            holders.sort_unstable();
            text = format!("{text}; holders now [{}]", holders.join(", "));
        }
        self.trace.add(execution.at, &text);
    }

    /// A reply with short names in place of random tokens, so that each run of a seed has the same
    /// trace.
    fn show(&mut self, reply: &Reply) -> String {
        match reply {
            Reply::Int(number) => number.to_string(),
            // Numbers and stream ids are not random.
            Reply::Bulk(text) if text.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-') => {
                String::from_utf8_lossy(text).into_owned()
            }
            Reply::Bulk(text) => self.trace.token(identity(text)),
            Reply::Array(parts) | Reply::Each(parts) => {
                let parts: Vec<_> = parts.iter().map(|part| self.show(part)).collect();
                format!("[{}]", parts.join(", "))
            }
            // Cut off the arguments that an "unknown command" error quotes. They may be random tokens.
            Reply::Error(text) => text.split(", with args").take(1).collect(),
            Reply::Status(text) => text.to_string(),
            Reply::Nil => "nothing".to_owned(),
        }
    }
}

impl Execution {
    fn locks(&self) -> impl Iterator<Item = &[u8]> {
        self.arguments.iter().map(Vec::as_slice).filter(|word| is_lock(word))
    }

    fn claims(&self) -> impl Iterator<Item = &[u8]> {
        self.arguments.iter().map(Vec::as_slice).filter(|word| is_claim(word))
    }

    fn names(&self, claim: &[u8]) -> bool {
        self.arguments.iter().any(|word| mentions(word, claim))
    }

    fn names_counter(&self) -> bool {
        self.arguments.iter().any(|word| word == FENCE_COUNTER)
    }

    /// Recognizes a release by its integer reply, one for each lock of a batch, because its writes
    /// can be empty or look like a renewal's. Requests for Redlock's counter also return an integer,
    /// and are excluded.
    fn is_release(&self) -> bool {
        let replies = match &self.reply {
            Reply::Array(replies) => replies,
            reply => std::slice::from_ref(reply),
        };
        !replies.is_empty() && replies.iter().all(|reply| matches!(reply, Reply::Int(_))) && !self.names_counter()
    }

    fn has_stored(&self, claim: &[u8], is_key: impl Fn(&[u8]) -> bool) -> bool {
        self.writes
            .iter()
            .any(|write| matches!(write, Write::Value(key, value) if is_key(key) && mentions(value, claim)))
    }

    /// Returns the fencing tokens that this request issued to a holder. They are read from a
    /// published message, from the reply, or with Redlock from the server's counter.
    fn fences_for(&self, holder @ Holder { lock, claim, .. }: &Holder) -> Option<Range<u64>> {
        if !self.has_stored(claim, |key| key == lock || lock_of_holders(key).as_ref() == Some(lock)) {
            return None;
        }
        if self.names_counter() {
            return self.counter.map(|counted| counted..counted + 1);
        }
        let published = self.writes.iter().enumerate().find_map(|(index, write)| match write {
            Write::Message(text) if mentions(text, claim) => {
                fences_in(&Reply::bulk(text.as_slice()), &self.writes[..index])
            }
            _ => None,
        });
        let fences = published.or_else(|| fences_in(&self.reply, &self.writes).filter(|_| self.names(claim)))?;
        // A reader or a permit gets one token. Any later ones went to the waiters behind it.
        Some(if holder.is_shared {
            fences.start..fences.start + 1
        } else {
            fences
        })
    }
}

fn holds(holders: &[Holder], lock: &[u8], claim: &[u8]) -> bool {
    holders
        .iter()
        .any(|holder| holder.lock == lock && holder.claim == claim)
}

/// Returns the reserved block of fencing tokens. The reply names the first token, and the last
/// stream entry in `writes` is the last token.
fn fences_in(reply: &Reply, writes: &[Write]) -> Option<Range<u64>> {
    let last = writes.iter().rev().find_map(|write| match write {
        Write::Entry(id) => Some(id),
        _ => None,
    });
    let last = last?.fence()?;
    // All tokens of a grant share one millisecond, which distinguishes them from other numbers.
    let block = |first: u64| (first / 1_000 == last / 1_000 && first <= last).then_some(first..last + 1);
    match reply {
        Reply::Int(number) => block(u64::try_from(*number).ok()?),
        Reply::Bulk(text) => str::from_utf8(text).ok()?.split_whitespace().find_map(|word| {
            block(if word.contains('-') {
                StreamId::parse(word.as_bytes())?.fence()?
            } else {
                word.parse().ok()?
            })
        }),
        Reply::Array(parts) => parts.iter().find_map(|part| fences_in(part, writes)),
        _ => None,
    }
}
