//! The invariants.

use std::time::Duration;

use super::{Hold, HoldId, Mode, Observer, lock_of};
use crate::server::Server;
use crate::server::layout::{belongs_to_waiters, identity, is_lock, is_reserved, lock_of_holders};

/// The time for which a shutdown continues to release claims whose requests got no reply.
const RELEASE_PERIOD: Duration = Duration::from_millis(1_500);
/// The longest that a free lock may stay reserved for a waiter. A queue position lasts 1.5 s plus
/// two round trips of at most 4.5 s each.
const RESERVED_MS: i64 = 1_500 + 2 * 4_500;

impl Observer {
    /// Checks a new hold: the servers have granted it, no conflicting holder is active, and its
    /// fencing token is above those of all earlier conflicting holds.
    pub(super) fn check_grant(&mut self, new: &Hold, at: Duration) {
        let id = self.holds.len();
        if new.value.is_none() {
            self.violation(
                at,
                &format!("hold {id} was not granted by enough servers: its process took another reply for a grant"),
            );
        }
        if new.valid_until <= at {
            self.violation(at, &format!("hold {id} had expired when it was granted"));
        }
        let mut joins = false;
        for other in 0..id {
            let old = &self.holds[other];
            let Some(key) = old.common_key(new).cloned() else {
                continue;
            };
            let covered = self.allowance.covers(old.requested.min(new.requested), at);
            let (is_claimed, is_compatible) = (old.is_claimed(at), old.is_compatible(new));
            joins |= is_claimed && is_compatible;
            if old.fence >= new.fence && !old.mode.is_compatible(new.mode) {
                let text = format!(
                    "hold {id} of `{key}` has fence {}, and hold {other}, which was granted before it, {}",
                    new.fence, old.fence
                );
                self.either(covered, at, "fences do not increase", &text);
            }
            if is_claimed && !is_compatible {
                let text = format!("holds {other} and {id} of `{key}`");
                self.either(covered, at, "two holders at once", &text);
            }
        }
        self.tally.joined += u64::from(joins);
    }

    fn either(&mut self, covered: bool, at: Duration, what: &str, text: &str) {
        if covered {
            self.tally.allowed += 1;
            self.trace.add(at, &format!("allowed: {what}: {text}"));
        } else {
            self.violation(at, &format!("{what}: {text}"));
        }
    }

    /// Checks that a process is told when its leases expire. It must run inside the process's
    /// runtime, once in each `step`.
    pub fn check_leases(&mut self, machine: usize, now: Duration, step: Duration) {
        for id in 0..self.holds.len() {
            let hold = &mut self.holds[id];
            if hold.machine != machine || hold.lost.is_some() {
                continue;
            }
            let Some(lease) = &hold.lease else {
                continue;
            };
            let remaining = lease.remaining();
            if !remaining.is_zero() {
                hold.valid_until = now + remaining;
            } else if now < hold.valid_until {
                // The lease was lost before its deadline. The watcher task reports that.
                hold.valid_until = now;
            } else if now > hold.valid_until + step {
                // The lease's timer has had a whole step to report the loss.
                let text = format!(
                    "hold {id} was over at {:?}, and its holder was not notified",
                    hold.valid_until
                );
                hold.lease = None;
                self.violation(now, &text);
            }
        }
    }

    /// Checks that no active holds conflict, that no semaphore is exceeded, and that a quorum
    /// stores each active hold.
    pub fn check_holders(&mut self, servers: &[&Server], now: Duration) {
        let claimed: Vec<_> = (0..self.holds.len())
            .filter(|id| self.holds[*id].lease.is_some() && self.holds[*id].is_claimed(now))
            .collect();
        for (place, id) in claimed.iter().enumerate() {
            for other in &claimed[place + 1..] {
                let (one, two) = (&self.holds[*id], &self.holds[*other]);
                if let Some(key) = one.common_key(two).filter(|_| !one.is_compatible(two)) {
                    let text = format!("holds {id} and {other} of `{key}`");
                    self.fault(now, &[*id, *other], "two holders at once", &text);
                }
            }
            for key in self.holds[*id].keys.clone() {
                self.count_holders(*id, &key, &claimed, now);
                self.find_stored(*id, &key, servers, now);
            }
        }
    }

    /// Checks that hold `id` joined fewer holders than it has permits. Holders that joined later do
    /// not count, because they may allow more. `claimed` lists the currently valid holds.
    fn count_holders(&mut self, id: HoldId, key: &str, claimed: &[HoldId], now: Duration) {
        let hold = &self.holds[id];
        let (Mode::Permits(most), Some(value)) = (hold.mode, &hold.value) else {
            return;
        };
        let lock = lock_of(key);
        let was_there = |other: &&HoldId| {
            let other = &self.holds[**other];
            let earlier = other
                .value
                .as_ref()
                .filter(|_| other.keys.iter().any(|held| held == key));
            earlier.is_some_and(|earlier| self.votes.joined_before(&lock, earlier, value))
        };
        let mut holders: Vec<_> = claimed.iter().filter(was_there).copied().collect();
        if holders.len() >= usize::try_from(most).unwrap_or(usize::MAX) {
            let text = format!("hold {id} of `{key}` allows {most} holders, and has joined the holds {holders:?}");
            holders.push(id);
            self.fault(now, &holders, "too many holders", &text);
        }
    }

    /// Checks that a quorum of servers stores the hold's claim.
    fn find_stored(&mut self, id: HoldId, key: &str, servers: &[&Server], now: Duration) {
        let (hold, lock) = (&self.holds[id], lock_of(key));
        let is_stored = |server: &&&Server| {
            let holders = server.holders(&lock, now);
            holders.iter().any(|holder| Some(&holder.claim) == hold.value.as_ref())
        };
        let stored = servers.iter().filter(is_stored).count();
        if stored + self.allowance.forgot(hold.requested) < self.quorum {
            let text = format!(
                "hold {id} of `{key}` is valid until {:?}, and {stored} servers have it",
                hold.valid_until
            );
            self.fault(now, &[id], "a valid lease is not stored", &text);
        }
    }

    /// Checks that a quorum knows each new fencing token, so that every later majority includes it.
    pub fn check_fences(&mut self, servers: &[&Server], now: Duration) {
        for id in 0..self.holds.len() {
            let hold = &mut self.holds[id];
            if std::mem::replace(&mut hold.is_counted, true) {
                continue;
            }
            let counted = |server: &&&Server| {
                let last = if self.quorum == 1 {
                    server.last_fence(now)
                } else {
                    server.fence_counter(now)
                };
                last >= Some(hold.fence)
            };
            let (count, forgot) = (
                servers.iter().filter(counted).count(),
                self.allowance.forgot(hold.requested),
            );
            if count + forgot < self.quorum {
                let text = format!(
                    "hold {id} of `{}`: {count} servers know fence {}",
                    hold.keys.join("` and `"),
                    hold.fence
                );
                self.fault(now, &[id], "a fence was not written back", &text);
            }
        }
    }

    /// Checks that no lock or holder set outlives the longest ttl, that reservations are short, and
    /// that wait queues expire.
    pub fn check_ttls(&mut self, servers: &[&Server], longest: Duration, now: Duration) {
        if self.allowance.is_beyond() {
            // Skip the check, because keys live longer if a server's clock jumps back.
            return;
        }
        let longest = i64::try_from(longest.as_millis()).unwrap_or(i64::MAX);
        for server in servers {
            for (name, value, left) in server.keys(now) {
                let is_wrong = if is_lock(name) && value.is_some_and(is_reserved) {
                    left.is_none_or(|left| left > RESERVED_MS)
                } else if is_lock(name) || lock_of_holders(name).is_some() {
                    left.is_none_or(|left| left > longest)
                } else {
                    left.is_none() && belongs_to_waiters(name)
                };
                if is_wrong {
                    let text = format!(
                        "`{}` on {} lives for {left:?} ms",
                        String::from_utf8_lossy(name),
                        server.name
                    );
                    self.violation(now, &text);
                }
            }
        }
    }

    /// After all processes have ended, no lock is stored any more, and no set of holders. Four
    /// kinds of locks may stay until they expire:
    /// - with several servers, locks that a minority has granted before `since` to a process that
    ///   was killed;
    /// - locks of a request that arrived after a shutdown had released its claim for the last time;
    /// - a lock that went to a waiter whose process was killed;
    /// - a lock that is reserved for a waiter, because that ends soon.
    pub fn check_leftovers(&mut self, servers: &[&Server], since: Duration, now: Duration) {
        for (index, server) in servers.iter().enumerate() {
            for (name, value, left) in server.keys(now) {
                let is_wrong = if let Some(lock) = lock_of_holders(name) {
                    // A holder set is checked together with its lock. If a clock goes back, an
                    // expired set can reappear.
                    server.holders(&lock, now).is_empty() && (left.is_none() || !self.allowance.is_beyond())
                } else if is_lock(name) && value.is_some_and(is_reserved) {
                    left.is_none_or(|left| left > RESERVED_MS)
                } else if is_lock(name) {
                    let holders = server.holders(name, now);
                    let mut claims: Vec<_> = holders.iter().map(|holder| holder.claim.as_slice()).collect();
                    if claims.is_empty() {
                        claims.extend(value);
                    }
                    let may_stay = |claim: &&[u8]| self.may_stay(index, name, identity(claim), since, now);
                    claims.is_empty() || !claims.iter().all(may_stay)
                } else {
                    false
                };
                if is_wrong {
                    let text = format!(
                        "`{}` is left on {} for {left:?} ms",
                        String::from_utf8_lossy(name),
                        server.name
                    );
                    self.violation(now, &text);
                }
            }
        }
    }

    /// Whether the claim's lock is one of the exceptions listed at [`Self::check_leftovers`].
    fn may_stay(&mut self, server: usize, lock: &[u8], claim: &[u8], since: Duration, now: Duration) -> bool {
        let granted = self.votes.last(lock, claim);
        if self.quorum > 1 && granted.is_some_and(|granted| granted < since) || self.died_waiting(claim) {
            return true;
        }
        let is_late = self.came_after_last_release(server, lock, claim);
        if is_late {
            self.tally.late += 1;
            self.trace.add(
                now,
                "allowed: a lock that was granted after its shutdown had released it for the last time",
            );
        }
        is_late
    }

    /// Whether a delayed acquire took the lock after the shutdown's last release. The manager
    /// cannot prevent that, so the lock is left to expire.
    fn came_after_last_release(&self, server: usize, lock: &[u8], claim: &[u8]) -> bool {
        let Some(released) = self.votes.came_after_release(server, lock, claim) else {
            return false;
        };
        self.shutdowns.iter().any(|(machine, began)| {
            claim.ends_with(format!(" m{machine}").as_bytes()) && *began + RELEASE_PERIOD <= released
        })
    }
}
