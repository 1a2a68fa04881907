//! The replies to an acquire, a renewal and a release, and how long a caller waits for them.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};

use super::error::BackendResult;
use crate::fence::Fence;
use crate::holder::StoredLock;

/// How long a request waits for its reply by default. It fails sooner if the backend detects that
/// the connection is dead.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_millis(4_500);
/// How long a call still waits for a reply after its deadline. The call must return within 1 s of
/// the deadline.
pub(crate) const REPLY_GRACE: Duration = Duration::from_millis(700);

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
pub(crate) type BackendFuture<'a, T> = BoxFuture<'a, BackendResult<T>>;
/// The replies to a renewal, each with the index of its claim.
pub(crate) type Renewals<'a> = BoxStream<'a, (usize, BackendResult<Renewed>)>;

/// Turns the replies to one request, which are in the order of the claims, into [`Renewals`].
pub(crate) fn renewed_together<'a>(
    replies: impl Future<Output = Vec<BackendResult<Renewed>>> + Send + 'a,
) -> Renewals<'a> {
    Box::pin(stream::once(replies).flat_map(|replies| stream::iter(replies).enumerate()))
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Acquired {
    /// The claim holds the lock. `free_permits` is the number of semaphore permits still available,
    /// or 0 for other locks.
    Granted {
        fences: Fences,
        free_permits: u32,
    },
    Refused(Refusal),
    /// The lock has a cached result. The claim has neither the lock nor a position.
    Cached(Arc<str>),
    /// The same, but the result has more bytes than the request allows.
    LargeResult {
        bytes: usize,
    },
}

/// The reply to an acquire that got none of its locks. The claim may now be in the server's wait
/// queue, if it asked to join. If it did not, the next request must use a new claim.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Refusal {
    /// The holder or waiter that blocks the claim, for each key that was refused.
    pub(crate) holders: Vec<StoredLock>,
    /// The claim's arrival time on the server's clock, if other servers may need it.
    pub(crate) arrival: Option<u64>,
    /// The request that a grant will name, if the server does not record every poll.
    pub(crate) request_number: Option<u64>,
    /// How many holds of other waiters come before the claim's, or 0 if the server does not say.
    pub(crate) turns: u32,
    /// True if the claim was in a wait queue when the request arrived.
    pub(crate) had_position: bool,
}

impl Acquired {
    /// A grant for a lock that is not a semaphore.
    pub(crate) const fn granted(fences: Fences) -> Self {
        Self::Granted {
            fences,
            free_permits: 0,
        }
    }

    pub(crate) fn refused(holder: StoredLock) -> Self {
        Self::Refused(Refusal {
            holders: vec![holder],
            ..Refusal::default()
        })
    }
}

/// The consecutive fencing tokens that one successful acquire reserves. The new holder uses the
/// first. The rest let this process pass the lock on to its own waiters without asking the server
/// for new tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fences {
    pub(crate) first: Fence,
    /// At least 1.
    pub(crate) count: u64,
}

impl Fences {
    pub(crate) const fn one(fence: Fence) -> Self {
        Self { first: fence, count: 1 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Renewed {
    Extended,
    /// Nobody holds the lock, for example because it has expired. A renewal does not acquire it
    /// again. Redis also reports this for a shared lock or semaphore that has only other holders.
    Missing,
    /// Another claim holds the lock.
    Taken,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Released {
    Done,
    /// The claim no longer holds the lock. An earlier request whose reply was lost has probably
    /// released it, but the lock may also have been lost before that.
    Unconfirmed,
    /// Nobody held the lock, for example because it had expired. See [`Renewed::Missing`].
    Missing,
    /// Another claim holds the lock, so it was not released.
    Taken,
}
