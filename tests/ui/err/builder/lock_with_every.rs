fn main() {
    let locks = lock_runtime::LockManager::in_memory();
    drop(locks.lock("report").permits(3).every(std::time::Duration::MAX, async |_| Ok::<_, String>(())));
}
