//! What the observer learns from the commands and scripts that the servers executed.
//!
//! It does not know which script ran, or what the position of an argument means. It reads the locks
//! and claims that a request names, its writes, its reply, and the holders before and after it.

use std::ops::Range;

use super::Observer;
use crate::server::layout::{
    FENCE_COUNTER, identity, is_claim, is_lock, is_shared, is_wait_queue, lock_of_holders, mentions,
};
use crate::server::resp::Reply;
use crate::server::{Execution, Holder, StreamId, Write};

impl Observer {
    /// A server has executed a command or a script. `name`: the server's name.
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

    /// A request must not end, shorten or extend the hold of a claim whose token it does not have.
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
        // The claim that follows this word joins the wait queue.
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

    /// Notes the waiters to which a release can grant the lock: those that want one lock for
    /// themselves.
    fn note_waiters(&mut self, execution: &Execution) {
        for claim in execution.claims() {
            if execution.has_stored(claim, is_wait_queue) && !is_shared(claim) && execution.locks().count() == 1 {
                self.waits(identity(claim), execution.at);
            }
        }
    }

    /// A grant makes a claim a holder, or stores a holder again and gives it new fencing tokens.
    fn note_grants(&mut self, server: usize, name: &str, execution: &Execution) {
        let mut unfenced = self.unfenced.remove(&(server, execution.session)).unwrap_or_default();
        // A pipeline takes its locks first. The next request of the connection that draws a fencing
        // token for no claim is its end.
        let fences = fences_in(&execution.reply, &execution.writes).filter(|_| execution.claims().next().is_none());
        if fences.is_some() || execution.name == "xadd" {
            for holder in unfenced.drain(..) {
                if let Some(fences) = fences.clone() {
                    self.voted(server, &holder.lock, &holder.claim, fences, execution.at);
                }
            }
        }
        for holder in &execution.after {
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
            // Its end is random, as tokens are.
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
        // Scripts have no names, so their effect must tell a reader what they were.
        if execution.before != execution.after {
            let holders = execution.after.iter().map(|Holder { lock, claim, left, .. }| {
                format!(
                    "{} {} {left} ms",
                    String::from_utf8_lossy(lock),
                    self.trace.token(claim)
                )
            });
            let mut holders: Vec<_> = holders.collect();
            // The server has them in the order of their random tokens.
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
            // A server that does not know a command repeats its arguments, which may be tokens.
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

    /// A release that comes too late writes nothing, and one that keeps the lock for a while writes
    /// what a renewal does. So the reply decides: of the requests for a claim, only releases and
    /// those for Redlock's counter get an integer.
    fn is_release(&self) -> bool {
        matches!(self.reply, Reply::Int(_)) && !self.names_counter()
    }

    fn has_stored(&self, claim: &[u8], is_key: impl Fn(&[u8]) -> bool) -> bool {
        self.writes
            .iter()
            .any(|write| matches!(write, Write::Value(key, value) if is_key(key) && mentions(value, claim)))
    }

    /// The fencing tokens that the request has given to a holder that it has stored: in a message
    /// with the holder's token, or in the reply to the holder. For a vote of Redlock: the value
    /// that the server has counted.
    fn fences_for(&self, Holder { lock, claim, .. }: &Holder) -> Option<Range<u64>> {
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
        published.or_else(|| fences_in(&self.reply, &self.writes).filter(|_| self.names(claim)))
    }
}

fn holds(holders: &[Holder], lock: &[u8], claim: &[u8]) -> bool {
    holders
        .iter()
        .any(|holder| holder.lock == lock && holder.claim == claim)
}

/// The fencing tokens from the one that a reply names to the last one that the writes have reserved
/// in the stream.
fn fences_in(reply: &Reply, writes: &[Write]) -> Option<Range<u64>> {
    let last = writes.iter().rev().find_map(|write| match write {
        Write::Entry(id) => Some(id),
        _ => None,
    });
    let last = last?.fence()?;
    // The fencing tokens of a grant are ids of one millisecond, which tells them from other
    // numbers.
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
