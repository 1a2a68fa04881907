//! errors: 6

use lock_runtime::{Key, LockError, distributed_lock};

#[distributed_lock(keys = Key::new(name))]
async fn a_result(name: &str) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = orders)]
async fn a_result_of_a_list(orders: Result<Vec<Key>, LockError>) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = ids)]
async fn numbers(ids: Vec<u64>) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = names.iter().map(Key::new))]
async fn an_iterator_of_results(names: Vec<String>) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = name)]
async fn one_key(name: String) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = names, permits = limit)]
async fn permits_of_a_wrong_type(names: Vec<String>, limit: String) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
