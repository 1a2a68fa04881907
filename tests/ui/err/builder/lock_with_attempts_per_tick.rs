fn main() {
    let locks = lock_runtime::LockManager::in_memory();
    drop(locks.lock("report").attempts_per_tick(3).acquire());
}
