//! Selects the requests and replies that get a fault.

/// Triggers a fault at the n-th request that contains some bytes.
#[derive(Debug)]
pub(super) struct Trigger {
    /// The number of matching requests that remain, including the one that gets the fault.
    left: usize,
    bytes: Vec<u8>,
    pub(super) fault: Fault,
}

/// What happens to the selected request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Cuts the connection instead of forwarding the reply.
    LoseReply,
    /// Like `LoseReply`, and also freezes the proxy.
    LoseReplyAndFreeze,
    /// Freezes the proxy before it forwards the request.
    FreezeBefore,
}

impl Trigger {
    /// Requests are counted from 1.
    pub(super) fn at(number: usize, bytes: &str, fault: Fault) -> Trigger {
        Trigger {
            left: number,
            bytes: bytes.as_bytes().to_vec(),
            fault,
        }
    }

    /// Counts the request if it matches. Returns whether it is the n-th one.
    pub(super) fn is_hit_by(&mut self, request: &[u8]) -> bool {
        if !contains(request, &self.bytes) {
            return false;
        }
        self.left = self.left.saturating_sub(1);
        self.left == 0
    }
}

pub(super) fn contains(request: &[u8], bytes: &[u8]) -> bool {
    bytes.is_empty() || request.windows(bytes.len()).any(|window| window == bytes)
}

/// Which replies are dropped.
#[derive(Debug, Default)]
pub(super) enum Swallow {
    #[default]
    Nothing,
    /// Those that contain these bytes.
    What(Vec<u8>),
    Everything,
}

impl Swallow {
    pub(super) fn takes(&self, reply: &[u8]) -> bool {
        match self {
            Swallow::Nothing => false,
            Swallow::What(bytes) => contains(reply, bytes),
            Swallow::Everything => true,
        }
    }
}
