//! [`State`]: the state of a purpose's session. It follows from the statements in flight and the
//! clock, so it is computed and not stored.
//!
//! ```text
//!          login          no reply for a while          a timeout, or a lender is found
//! Missing ───────► Ready ──────────────────────► Silent ───────────────────────────────► Abandoned
//!    ▲             │  ▲                            │                                         │
//!    │             │  └────────── any reply ───────┴─────────────────────────────────────────┘
//!    │             │ the connection breaks, or an error that a login may cure
//!    │             ▼
//!    └───────── Closing
//!     no request waits any more
//! ```
//!
//! A silent or abandoned session is closed when a new one has answered, which takes its place.
//! Without that, an abandoned one is closed after `rules::MAX_SILENCE`. A closing session can
//! become silent too, but never ready again. `rules::after_failure` says which errors close a
//! session, and which of them do not wait for its other statements.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The purpose has no session.
    Missing,
    /// It is idle, or its next reply is not late. Only such a session takes statements, or is lent.
    Ready,
    /// A reply is late, and requests wait for it. The server may be slow, or the connection dead.
    Silent,
    /// A reply is late, and all requests in flight have been given up.
    Abandoned,
    /// Its statements may finish, so that their outcome is known.
    Closing,
}

impl State {
    /// A closing session is replaced only when it is gone, because its replacement would end it
    /// before its statements have finished.
    pub(super) fn needs_replacement(self) -> bool {
        match self {
            Self::Missing | Self::Silent | Self::Abandoned => true,
            Self::Ready | Self::Closing => false,
        }
    }
}
