//! Acquires several locks for one claim: all or none.
//!
//! A waiting call holds no lock. `contended_keys.rs` decides in which queues it has a position.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, Away, BackendError, BackendResult, Claim, Fences, QueueRequest, Refusal,
    Release, WaitsFor,
};
use crate::background::clock::BootInstant;
use crate::background::join_all::join_all;
use crate::background::runtime::Deadline;
use crate::fence::Fence;
use crate::lease::active_leases::ActiveLeases;
use crate::lease::release;

/// A release that takes longer than this may have been sent twice, so a duplicate may still be in
/// flight. The threshold is raised for a slow server.
const SLOW_RELEASE: Duration = Duration::from_millis(200);
/// How long a call holds some of its locks while it waits for replies about the rest. On a slow
/// server, the limit is twice the latency of the first grant.
const MAX_PARTIAL_HOLD: Duration = Duration::from_millis(500);

type StepReply = (Claim, BackendResult<Acquired>);

struct StepGrant {
    step: Claim,
    fence: Fence,
    free_permits: u32,
}

/// The lock groups (steps) that the server may have granted. Dropping this releases them.
struct Taken<'a> {
    leases: &'a Arc<ActiveLeases>,
    steps: Vec<Claim>,
    ttl: Duration,
}

impl Taken<'_> {
    /// Releases the steps. Returns false if a release may still reach the server later.
    async fn release(&mut self, deadline: &Deadline) -> bool {
        let backend = &self.leases.context.backend;
        let background = &self.leases.background;
        let parts: Vec<_> = self.steps.iter().flat_map(|step| step.parts().into_owned()).collect();
        let release = |part| backend.release(part, Release::new(AfterRelease::Nothing), self.ttl);
        let in_time = deadline.within(background.latency.at_least(SLOW_RELEASE));
        let replies = in_time.limit(join_all(parts.iter().map(release))).await;
        let is_confirmed = replies.is_ok_and(|replies| replies.iter().all(Result::is_ok));
        if is_confirmed {
            self.steps.clear();
        }
        is_confirmed
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        for step in self.steps.drain(..) {
            release::give_up(self.leases, step, self.ttl);
        }
    }
}

/// Sends a request for each *step*: a group of locks that the backend can grant atomically.
///
/// `contended` are the indices of the keys that have refused the call.
///
/// Cancel safe: after a drop, all locks are released in the background.
pub(super) async fn acquire(
    leases: &Arc<ActiveLeases>,
    claim: &Claim,
    request: &AcquireRequest,
    contended: &[usize],
    timeout: Duration,
) -> BackendResult<Acquired> {
    let context = &leases.context;
    let ttl = request.ttl;
    let backend = &context.backend;
    let deadline = Deadline::after(&leases.background, timeout);
    let steps = backend.steps(claim);
    if steps.len() < 2 {
        return backend.acquire(claim, request, timeout).await;
    }
    let is_contended = |step: &Claim| {
        let mut keys = contended.iter().filter_map(|index| claim.keys.all().get(*index));
        keys.any(|key| step.keys.contain(key.name()))
    };
    let send = async |step: &Claim, only_looks| {
        let queue = request.queue.map(|queue| QueueRequest {
            waits_for: within_step(queue.waits_for, claim, step),
            only_looks,
            ..queue
        });
        backend
            .acquire(step, &AcquireRequest { queue, ..*request }, deadline.left())
            .await
    };
    let mut taken = Taken {
        leases,
        steps: Vec::new(),
        ttl,
    };
    // The steps are requested in rounds. A round starts only if the previous one was granted.
    let mut round_ends = vec![steps.len()];
    let has_position = request.queue.is_some() && context.capabilities.has_wait_queues;
    if has_position {
        // First check that the contended keys are free, without locking them. Locking a key and
        // releasing it again would lose the call's position in that key's queue.
        taken.steps = steps.iter().filter(|step| is_contended(step)).cloned().collect();
        let looks = taken.steps.iter().map(|step| send(step, true));
        let replies = join_all(looks).await;
        let refusal = merge_refusals(claim, taken.steps.iter().cloned().zip(replies).collect())?;
        if !refusal.holders.is_empty() {
            taken.steps.clear();
            return Ok(Acquired::Refused(refusal));
        }
    } else if leases.background.latency.get() * 4 <= timeout {
        // Without wait queues, two calls could livelock, each getting only some of its keys. To
        // avoid that, all calls lock their first key and their contended keys in the same order.
        let ends = (1..steps.len()).filter(|end| *end == 1 || is_contended(&steps[end - 1]));
        round_ends.splice(..0, ends);
    }
    let mut replies = Vec::new();
    let started = leases.background.clock.now();
    for (done, end) in (0..).zip(round_ends) {
        // The ttl runs from the first round. If two more rounds would exceed a third of the ttl or
        // half of the timeout, request all remaining locks now.
        let limit = (ttl / 3).min(timeout / 2);
        let is_late = done > 0 && leases.background.clock.now().since(started) / done * (done + 2) > limit;
        let end = if is_late { steps.len() } else { end };
        taken.steps = steps[..end].to_vec();
        let round = steps[replies.len()..end]
            .iter()
            .map(|step| async { (step.clone(), send(step, false).await) });
        collect_round(leases, round.collect(), &mut replies, ttl, started).await;
        if is_late || !replies.iter().all(is_granted) {
            break;
        }
    }
    let grants: Vec<_> = replies.iter().filter_map(grant_of).collect();
    let refusal = merge_refusals(claim, replies);
    let outcome = match refusal {
        Ok(refusal) if refusal.holders.is_empty() => common_grant(leases, &grants, ttl, &deadline).await,
        Ok(refusal) => {
            // The steps that were refused keep their positions.
            taken.steps = grants.into_iter().map(|grant| grant.step).collect();
            Ok(Acquired::Refused(refusal))
        }
        Err(failure) => Err(failure),
    };
    if let Ok(Acquired::Granted { .. }) = outcome {
        taken.steps.clear();
    } else if !taken.release(&deadline).await && outcome.is_ok() && has_position {
        // The release may still arrive. Return an error, so that the call retries with a new claim,
        // which the late release cannot affect.
        taken.steps = steps;
        return Err(BackendError::transient(
            Away::No,
            "the server did not confirm the rollback of an attempt that could not lock all of the call's keys; check \
             the server's load and the network",
        ));
    }
    outcome
}

/// Translates an index into the keys of `claim` to one into the keys of `step`.
fn within_step(waits_for: WaitsFor, claim: &Claim, step: &Claim) -> WaitsFor {
    let WaitsFor::Key(index) = waits_for else {
        return waits_for;
    };
    let is_awaited = |key| Some(key) == claim.keys.all().get(index);
    let index = step.keys.all().iter().position(is_awaited);
    index.map_or(WaitsFor::Nothing, WaitsFor::Key)
}

/// Adds the replies of a round to `replies`. If a reply is overdue, releases the granted steps and
/// marks them as failed. That way, a hung server does not block keys on other servers.
async fn collect_round(
    leases: &Arc<ActiveLeases>,
    mut round: FuturesUnordered<impl Future<Output = StepReply>>,
    replies: &mut Vec<StepReply>,
    ttl: Duration,
    started: BootInstant,
) {
    let mut limit = None;
    loop {
        if limit.is_none() && replies.iter().any(is_granted) {
            let now = leases.background.clock.now();
            limit = Some(now.plus(MAX_PARTIAL_HOLD.max(now.since(started) * 2)));
        }
        let next = match limit {
            Some(limit) => leases.background.timeout_at(limit, round.next()).await,
            None => Ok(round.next().await),
        };
        match next {
            Ok(Some(reply)) => replies.push(reply),
            Ok(None) => return,
            Err(_) => break,
        }
    }
    let given_up: Vec<_> = replies.extract_if(.., |reply| is_granted(reply)).collect();
    for (step, _) in &given_up {
        release::give_up(leases, step.clone(), ttl);
    }
    replies.extend(round.collect::<Vec<_>>().await);
    let reason = "the call locks several keys, and the server for one of them replied too slowly; check the load on \
                  the servers";
    replies.extend(
        given_up
            .into_iter()
            .map(|(step, _)| (step, Err(BackendError::transient(Away::No, reason)))),
    );
}

fn is_granted((_, reply): &StepReply) -> bool {
    matches!(reply, Ok(Acquired::Granted { .. }))
}

fn grant_of((step, reply): &StepReply) -> Option<StepGrant> {
    match reply {
        Ok(Acquired::Granted { fences, free_permits }) => Some(StepGrant {
            step: step.clone(),
            fence: fences.first,
            free_permits: *free_permits,
        }),
        _ => None,
    }
}

/// Gives all steps the largest of their fencing tokens.
async fn common_grant(
    leases: &Arc<ActiveLeases>,
    grants: &[StepGrant],
    ttl: Duration,
    deadline: &Deadline,
) -> BackendResult<Acquired> {
    let fence = grants.iter().map(|grant| grant.fence).max().unwrap_or(Fence::from(0));
    let behind = grants.iter().filter(|grant| grant.fence < fence);
    let backend = &leases.context.backend;
    let raised: Vec<_> = behind
        .map(|grant| backend.raise_fence(&grant.step, fence, ttl, deadline.left()))
        .collect();
    join_all(raised).await.into_iter().collect::<BackendResult<()>>()?;
    Ok(Acquired::Granted {
        fences: Fences::one(fence),
        free_permits: grants.iter().map(|grant| grant.free_permits).min().unwrap_or(0),
    })
}

/// Merges the refusals of all steps into one. If a step has failed, returns its error instead,
/// preferring a permanent error. That is an outage only if it is one for all steps.
fn merge_refusals(claim: &Claim, mut replies: Vec<StepReply>) -> BackendResult<Refusal> {
    replies.sort_by_key(|(_, reply)| !reply.as_ref().is_err_and(|failure| failure.kind.is_final()));
    let away = if replies.iter().any(|(_, reply)| reply.is_ok()) {
        Away::No
    } else {
        Away::of_all(replies.iter().filter_map(|(_, reply)| reply.as_ref().err()))
    };
    let mut merged = Refusal::default();
    for (step, reply) in replies {
        let Acquired::Refused(refusal) = reply.map_err(|failure| BackendError { away, ..failure })? else {
            continue;
        };
        merged.arrival = merged.arrival.or(refusal.arrival);
        merged.had_position |= refusal.had_position;
        for mut holder in refusal.holders {
            let key = step.keys.all().get(holder.key_index);
            holder.key_index = claim.keys.all().iter().position(|own| Some(own) == key).unwrap_or(0);
            merged.holders.push(holder);
        }
    }
    Ok(merged)
}
