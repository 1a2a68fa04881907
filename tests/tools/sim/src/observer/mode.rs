//! The modes in which a lock can be held.

/// Who else may hold a lock at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// No other holder.
    Exclusive,
    /// Any number of other shared holders.
    Shared,
    /// Other permit holders, up to this many including the new holder.
    Permits(u32),
}

impl Mode {
    /// Whether holders with these modes can hold a lock together.
    pub fn is_compatible(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::Shared, Self::Shared) | (Self::Permits(_), Self::Permits(_))
        )
    }
}
