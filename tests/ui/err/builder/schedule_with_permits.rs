fn main() {
    let locks = lock_runtime::LockManager::in_memory();
    drop(locks.schedule("report").permits(3));
}
