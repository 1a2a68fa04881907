//! What each server may know of one claim.

use crate::backend::redis::client::connection::Connection;
use crate::mutex::Mutex;

pub(super) struct PendingClaim {
    /// A std mutex, held for a move.
    votes: Mutex<Votes>,
}

struct Votes {
    /// The last request for the vote of each server.
    requests: Vec<VoteRequest>,
    /// The claim was released, so no server must get another request.
    is_released: bool,
}

#[derive(Clone, Default)]
pub(super) enum VoteRequest {
    /// The server has never got a request of this claim.
    #[default]
    NotSent,
    /// There is no reply yet on this connection. A release that uses it arrives after the request.
    InFlight(Connection),
    /// The reply was lost. The request may arrive after a release.
    Lost,
    Answered,
}

impl PendingClaim {
    pub(super) fn new(servers: usize) -> Self {
        let votes = Votes {
            requests: vec![VoteRequest::NotSent; servers],
            is_released: false,
        };
        Self {
            votes: Mutex::new(votes),
        }
    }

    /// Records that a request will be sent on this connection. Returns false if it must not be sent any more.
    pub(super) fn begin_vote(&self, server: usize, connection: &Connection) -> bool {
        let mut votes = self.votes.lock();
        if !votes.is_released {
            votes.requests[server] = VoteRequest::InFlight(connection.clone());
        }
        !votes.is_released
    }

    /// Forbids all requests from now on. Returns true if this server has never got one.
    pub(super) fn release(&self, server: usize) -> bool {
        let mut votes = self.votes.lock();
        votes.is_released = true;
        matches!(votes.requests[server], VoteRequest::NotSent)
    }

    pub(super) fn vote(&self, server: usize) -> VoteRequest {
        self.votes.lock().requests[server].clone()
    }

    pub(super) fn set_vote(&self, server: usize, request: VoteRequest) {
        // Dropped without the mutex: the drop of a connection wakes its task.
        let _former = std::mem::replace(&mut self.votes.lock().requests[server], request);
    }
}
