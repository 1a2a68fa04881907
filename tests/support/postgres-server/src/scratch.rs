//! Where tests keep their files.

use std::path::Path;

use rustix::fs::{StatVfsMountFlags, statvfs};

/// The folder that every user can write to. Its path is short, as that of a Unix socket must be.
pub(crate) const ON_DISK: &str = "/tmp";
const IN_MEMORY: &str = "/dev/shm";
/// Enough for the servers of a whole run. A container often has only 64 MiB.
const NEEDED_BYTES: u64 = 4 << 30;

/// Returns the folder for the files of tests, which is in memory if the machine has room there.
/// While a disk is flushed, a server that creates or deletes a file on it can stall for seconds,
/// even without `fsync`.
pub fn scratch_folder() -> &'static Path {
    let fits = statvfs(IN_MEMORY).is_ok_and(|memory| {
        memory.f_bavail * memory.f_frsize >= NEEDED_BYTES && !memory.f_flag.contains(StatVfsMountFlags::NOEXEC)
    });
    Path::new(if fits { IN_MEMORY } else { ON_DISK })
}
