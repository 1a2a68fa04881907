//! Makes random nested calls until it is killed. It prints a line after each outermost one.

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_tests::common::{Count, runtime};
use lock_tests::nested::ordered_call;

pub(crate) fn run(url: &str) {
    runtime().block_on(async {
        let locks = LockManager::connect(url).await.unwrap();
        let caller = async |_| {
            loop {
                ordered_call(&locks, 0, &Count::default()).await;
                println!("called");
            }
        };
        join_all((0..4).map(caller)).await;
    });
}
