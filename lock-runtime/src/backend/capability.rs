//! The options that only some backends have.

use crate::error::LockError;
use crate::key::Key;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Capability {
    /// Several holders of one lock.
    SharedHolders,
    #[cfg(feature = "queue")]
    Results,
    #[cfg(feature = "queue")]
    Jobs,
    /// A transaction of the user can reach the locks and the jobs.
    Transactions,
}

impl Capability {
    /// The error of a call that needs this from a backend that does not have it.
    pub(crate) fn unsupported(self, key: Option<&Key>) -> LockError {
        const ALL_BUT_REDLOCK: &str =
            "`redis://`, `redis+sentinel://`, `redis+cluster://`, `postgres://` or `memory://`";
        let (option, backends) = match self {
            Self::SharedHolders => ("`shared` and `permits`", ALL_BUT_REDLOCK),
            #[cfg(feature = "queue")]
            Self::Results => ("`once`", ALL_BUT_REDLOCK),
            #[cfg(feature = "queue")]
            Self::Jobs => ("`on_conflict = \"queue\"`", ALL_BUT_REDLOCK),
            Self::Transactions => (
                "`Tie` and `PreparedJob`",
                "the `postgres://` URL of the database that runs the transaction",
            ),
        };
        LockError::Unsupported {
            key: key.cloned(),
            option,
            backends,
        }
    }
}
