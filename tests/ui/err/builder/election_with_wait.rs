fn main() {
    let locks = lock_runtime::LockManager::in_memory();
    drop(locks.election("feed").wait(std::time::Duration::ZERO));
}
