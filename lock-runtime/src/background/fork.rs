//! Detects a fork. The child shares its parent's sockets, and has none of its other threads.
//!
//! So the manager refuses to give a child the `Acquirer`, which every operation needs first, and
//! its handles release nothing.

/// The process in which this value was created.
pub(crate) struct Process(forkguard::Guard);

impl Process {
    pub(crate) fn current() -> Self {
        Self(forkguard::new())
    }

    /// Returns true if the caller runs in a fork of that process. Needs no system call.
    pub(crate) fn is_inherited(&self) -> bool {
        // A guard reports each fork only once.
        self.0.clone().detected_fork()
    }
}
