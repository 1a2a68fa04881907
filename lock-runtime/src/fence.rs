//! `Fence`: a number that lets a resource refuse writes of earlier holders.

use std::fmt;

/// A number that grows with every new holder of a key. Store it with each write, and refuse writes with a smaller one: they
/// come from an earlier holder, whose lease is over.
///
/// The fences of a key grow also across `FLUSHALL`, a restart without persistence, and a failover, as long as the server's
/// clock goes forward: the server takes the larger of the last fence + 1 and its time in microseconds. A renewal does not
/// change the fence, and a nested call that shares the lease has the same one.
///
/// A fence is printed as a plain number. It fits into an SQL `BIGINT`, and stays below 2^53, so JSON and Lua do not round
/// it.
///
/// The idea is from Martin Kleppmann ("How to do distributed locking", 2016). The page of the Redis documentation on
/// distributed locks recommends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fence(u64);

impl Fence {
    /// The fence as a number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<u64> for Fence {
    fn from(number: u64) -> Self {
        Self(number)
    }
}

impl From<Fence> for u64 {
    fn from(fence: Fence) -> Self {
        fence.0
    }
}

/// For an SQL `BIGINT`. The tokens that this library issues are below 2^53; a larger value from [`Fence::from`] saturates.
impl From<Fence> for i64 {
    fn from(fence: Fence) -> Self {
        Self::try_from(fence.0).unwrap_or(Self::MAX)
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Fence {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.0)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Fence {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        u64::deserialize(deserializer).map(Self)
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
