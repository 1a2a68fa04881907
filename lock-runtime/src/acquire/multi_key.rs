//! Acquires several locks for one claim: all or none.

use std::time::Duration;

use crate::acquire::Acquirer;
use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, BackendError, BackendResult, Claim, Fences, QueueRequest,
};
use crate::background::join_all::join_all;
use crate::fence::Fence;
use crate::lease::release::release_each;

/// `release` treats a release that takes longer than this as unconfirmed, even if it succeeded. A
/// slow request may have been sent twice, and one copy may still be on its way to the server. The
/// threshold is raised for a slow server.
const SLOW_RELEASE: Duration = Duration::from_millis(200);

/// The locks that a claim holds while it requests the rest. Dropping this releases them in the
/// background.
struct Taken<'a> {
    acquirer: &'a Acquirer,
    steps: Vec<Claim>,
    ttl: Duration,
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        for step in self.steps.drain(..) {
            self.acquirer.give_up(step, self.ttl);
        }
    }
}

/// Splits the requests of a claim into rounds. The requests of a round run in parallel, and a round
/// starts only if the one before was granted. With a single round, two competing claims could each
/// get some of the keys, and both would fail.
#[derive(Default)]
pub(super) struct Rounds {
    /// The indices of the keys that have blocked the claim, the most recent one last.
    busy_keys: Vec<usize>,
    /// True if the backend refused the last request without adding it to a wait queue, although the
    /// request asked for that. Redlock and custom stores have no wait queue.
    has_no_queue: bool,
}

impl Rounds {
    /// Limits the rounds of a request, because each takes a round trip.
    const MAX_BUSY_KEYS: usize = 4;

    pub(super) fn record_refusal(&mut self, busy_key: Option<usize>, has_no_queue: bool) {
        self.has_no_queue = has_no_queue;
        self.busy_keys.retain(|key| Some(*key) != busy_key);
        self.busy_keys.extend(busy_key);
        if self.busy_keys.len() > Self::MAX_BUSY_KEYS {
            self.busy_keys.remove(0);
        }
    }

    /// Returns the number of `steps` that have been requested at the end of each round.
    ///
    /// With a wait queue there are two rounds, and the first ends with the key that was busy last.
    /// Without one, nothing orders competing claims, and they can livelock if each takes a later
    /// key while it is refused an earlier one. So a round ends with the first key, and with each
    /// key that was busy. The contended keys are then taken in one order by all claims.
    fn ends(&self, claim: &Claim, steps: &[Claim]) -> Vec<usize> {
        let end_of = |index: &usize| {
            let key = claim.keys.all().get(*index)?;
            Some(steps.iter().position(|step| step.keys.all().contains(key))? + 1)
        };
        let mut ends = if self.has_no_queue {
            self.busy_keys.iter().filter_map(end_of).chain([1]).collect()
        } else {
            vec![self.busy_keys.last().and_then(end_of).unwrap_or(1)]
        };
        ends.push(steps.len());
        ends.sort_unstable();
        ends.dedup();
        ends
    }
}

/// Acquires all locks of `claim`, or none. Sends one request for each group of locks that the
/// backend can grant atomically.
///
/// `reserves` is empty unless the call has a [reservation](super::reservation). In that case, it
/// lists the indices of the keys in the order in which to lock them, and the claim keeps the locks
/// that it already has while it waits for the next one.
///
/// Cancel safe: after a drop, all locks are released in the background.
pub(super) async fn acquire(
    acquirer: &Acquirer,
    claim: &Claim,
    request: AcquireRequest,
    rounds: &Rounds,
    reserves: &[usize],
    timeout: &(dyn Fn() -> Duration + Sync),
) -> BackendResult<Acquired> {
    let backend = &acquirer.context().backend;
    let mut whole = request;
    if let Some(queue) = request.queue.filter(|_| !reserves.is_empty()) {
        let parts = claim.parts();
        let steps = reserves.iter().filter_map(|index| parts.get(*index)).cloned().collect();
        // Give reserved locks a short ttl, so that they expire soon if the process dies. Each
        // attempt renews them.
        let ttl = request.ttl.min(queue.position_ttl);
        let short = AcquireRequest { ttl, ..request };
        let reply = in_steps(acquirer, claim, short, steps, Keeps::Earlier, rounds, timeout).await?;
        if !matches!(reply, Acquired::Granted { .. }) {
            return Ok(reply);
        }
        // All locks are now held, but only with the short ttl. The code below requests them again,
        // to get one fencing token and the full ttl. Raise `request_number` to at least 2, which
        // marks that request as repeated. If a repeated request fails, all of the claim's locks are
        // released.
        whole.queue = Some(QueueRequest {
            request_number: queue.request_number.max(2),
            ..queue
        });
    }
    let steps = backend.steps(claim);
    if steps.len() < 2 {
        return backend.acquire(claim, &whole, timeout()).await;
    }
    in_steps(acquirer, claim, whole, steps, Keeps::Nothing, rounds, timeout).await
}

/// Which locks a claim keeps while it waits for a busy lock: none, or those of the earlier steps.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keeps {
    Nothing,
    Earlier,
}

/// Acquires `steps` (groups of locks, one request each) in [`Rounds`].
async fn in_steps(
    acquirer: &Acquirer,
    claim: &Claim,
    request: AcquireRequest,
    steps: Vec<Claim>,
    keeps: Keeps,
    rounds: &Rounds,
    timeout: &(dyn Fn() -> Duration + Sync),
) -> BackendResult<Acquired> {
    let backend = &acquirer.context().backend;
    // With a `grant_ttl` of zero, a holder's release only notifies this claim instead of granting
    // it the lock. A grant would leave the claim holding only some of its locks.
    let queue = request.queue.map(|queue| QueueRequest {
        grant_ttl: Duration::ZERO,
        ..queue
    });
    let request = AcquireRequest { queue, ..request };
    // Request all locks in one round if the server is so slow that two rounds could time out. This
    // applies only to a request that does not join the server's wait queue.
    let is_hurried = request.queue.is_none() && acquirer.background().latency.get() * 4 > timeout();
    let ends = if is_hurried {
        vec![steps.len()]
    } else {
        rounds.ends(claim, &steps)
    };
    let mut taken = Taken {
        acquirer,
        steps: Vec::new(),
        ttl: request.ttl,
    };
    let (mut replies, started) = (Vec::new(), acquirer.clock().now());
    for (done, end) in (0..).zip(ends) {
        // The ttl counts from the first round. If this round and one more would end after a third
        // of it, request all remaining locks now.
        let is_late = done > 0 && acquirer.clock().now().since(started) / done * (done + 2) > request.ttl / 3;
        let end = if is_late { steps.len() } else { end };
        // `taken` releases the `requested` steps if this future is cancelled. For a repeated
        // request, that must be all steps, because an earlier request may have queued the claim for
        // any of its locks.
        let requested = if request.is_repeated() { steps.len() } else { end };
        taken.steps.extend_from_slice(&steps[taken.steps.len()..requested]);
        replies.extend(acquire_each(acquirer, &steps[replies.len()..end], request, timeout()).await);
        if is_late || worst_refusal(&replies).is_some() {
            break;
        }
    }
    if let Some(index) = worst_refusal(&replies) {
        let is_queued = matches!(replies[index], Ok(Acquired::Queued(_)));
        let kept = match keeps {
            Keeps::Earlier if is_queued => 0..index + 1,
            _ => index..index + usize::from(is_queued),
        };
        // Selects the steps to release:
        // - A step with a reply is released if it is outside `kept` and was granted or queued. The
        //   backend cleans up refused and failed steps itself.
        // - A step without a reply was not requested this time. It is released if the request is
        //   repeated, because an earlier request may have queued the claim for it.
        let is_left = |other: &usize| match replies.get(*other) {
            Some(reply) => !kept.contains(other) && matches!(reply, Ok(Acquired::Granted { .. } | Acquired::Queued(_))),
            None => request.is_repeated(),
        };
        let left: Vec<_> = (0..steps.len())
            .filter(is_left)
            .map(|other| steps[other].clone())
            .collect();
        let refusal = replies.swap_remove(index);
        taken.steps = [&left, &steps[kept.clone()]].concat();
        let is_confirmed = release(acquirer, &left, request.ttl, timeout()).await;
        if is_confirmed {
            taken.steps.clear();
        } else if is_queued {
            // Return an error, so that the retry uses a new claim. If the retry reused this claim,
            // the unconfirmed release could arrive late and end the new lease.
            return Err(BackendError::transient(
                "the call got only some of its locks and released them, but the server has not confirmed that release in time; check the server's load and the network",
            ));
        }
        return refusal.map(|refusal| for_claim(refusal, &steps[index], claim));
    }
    let grants = replies.iter().filter_map(|reply| match reply {
        Ok(Acquired::Granted { fences, free_permits }) => Some((fences.first, *free_permits)),
        _ => None,
    });
    let (fences, free_permits): (Vec<_>, Vec<_>) = grants.unzip();
    let fence = fences.iter().copied().max().unwrap_or(Fence::from(0));
    // The token of a reservation is never used, because all its locks are requested again.
    if keeps == Keeps::Nothing {
        let behind = steps.iter().zip(&fences).filter(|(_, own)| **own < fence);
        let raised: Vec<_> = behind
            .map(|(step, _)| backend.raise_fence(step, fence, request.ttl, timeout()))
            .collect();
        if let Some(failure) = join_all(raised).await.into_iter().find_map(Result::err) {
            // Wait for the release, or the retry could find these locks held and report a conflict.
            if release(acquirer, &steps, request.ttl, timeout()).await {
                taken.steps.clear();
            }
            return Err(failure);
        }
    }
    taken.steps.clear();
    Ok(Acquired::Granted {
        fences: Fences::one(fence),
        free_permits: free_permits.into_iter().min().unwrap_or(0),
    })
}

async fn acquire_each(
    acquirer: &Acquirer,
    steps: &[Claim],
    request: AcquireRequest,
    timeout: Duration,
) -> Vec<BackendResult<Acquired>> {
    let backend = &acquirer.context().backend;
    join_all(steps.iter().map(|step| backend.acquire(step, &request, timeout))).await
}

/// Returns the index of the reply that decides the outcome of the whole claim, or `None` if all
/// replies are grants.
///
/// A final error wins, then any other error, then `Busy`, then `Queued`. `Queued` comes last
/// because it tells the caller to send the same claim again. If any reply is `Busy` or an error,
/// the caller must use a new claim instead.
fn worst_refusal(replies: &[BackendResult<Acquired>]) -> Option<usize> {
    let ranked = replies.iter().enumerate().filter_map(|(index, reply)| match reply {
        Err(failure) if failure.kind.is_final() => Some((0, index)),
        Err(_) => Some((1, index)),
        Ok(Acquired::Busy(_)) => Some((2, index)),
        Ok(Acquired::Queued(_)) => Some((3, index)),
        Ok(Acquired::Granted { .. }) => None,
    });
    ranked.min().map(|(_, index)| index)
}

/// Converts the reply for `step`, a subset of `claim`, so that the holder's `key_index` refers to
/// the keys of `claim`.
fn for_claim(mut reply: Acquired, step: &Claim, claim: &Claim) -> Acquired {
    if let Acquired::Busy(Some(holder)) | Acquired::Queued(Some(holder)) = &mut reply {
        let busy = step.keys.all().get(holder.key_index);
        holder.key_index = claim.keys.all().iter().position(|key| Some(key) == busy).unwrap_or(0);
    }
    reply
}

/// Releases the locks in `steps` and waits for the replies. Returns false if a release timed out,
/// failed, or was slow (see [`SLOW_RELEASE`]). In these cases, a release request may still reach
/// the server later.
async fn release(acquirer: &Acquirer, steps: &[Claim], ttl: Duration, timeout: Duration) -> bool {
    let (clock, sent) = (acquirer.clock(), acquirer.clock().now());
    let longest = acquirer.background().latency.at_least(SLOW_RELEASE);
    let release = |step| release_each(acquirer.context(), step, AfterRelease::Nothing, ttl);
    let releases: Vec<_> = steps.iter().map(release).collect();
    let limit = sent.plus(timeout);
    let released = acquirer.background().timeout_at(limit, join_all(releases)).await;
    released.is_ok_and(|released| released.iter().all(Result::is_ok)) && clock.now().since(sent) < longest
}
