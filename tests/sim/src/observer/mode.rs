//! Who may hold a lock together.

/// Who else may hold a lock at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// No other holder.
    Exclusive,
    /// All others with this mode.
    Shared,
    /// Others with permits, if there are at most this many holders when this one joins them.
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
