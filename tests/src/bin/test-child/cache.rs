//! `cache URL FOLDER`: for each line of input, ten callers want the cache entry of that name, which
//! is a file. Each prints how it has got the entry, and after how many milliseconds.

use std::path::Path;
use std::time::Instant;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, current, distributed_lock};
use lock_tests::common::{ms, runtime};
use tokio::time::sleep;

#[distributed_lock(key = "cache:<name>", on_conflict = "retry", wait = ms(wait), on_timeout = "run")]
async fn fill(folder: &Path, name: &str, wait: u64) -> Result<&'static str, LockError> {
    let entry = folder.join(name);
    if entry.exists() {
        return Ok("found");
    }
    // Without a lock, other callers would miss the entry in this time.
    sleep(ms(100)).await;
    if current().is_some() {
        std::fs::write(entry, "").unwrap();
        Ok("filled")
    } else {
        Ok("unlocked")
    }
}

pub(crate) fn run(url: &str, folder: &Path) {
    let runtime = runtime();
    runtime.block_on(LockManager::connect(url)).unwrap().install().unwrap();
    println!("connected");
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        let (name, wait) = line.split_once(' ').expect("write `NAME WAIT_MS`");
        let caller = async |_| {
            let began = Instant::now();
            let how = fill(folder, name, wait.parse().unwrap()).await.unwrap();
            println!("{how} {}", began.elapsed().as_millis());
        };
        runtime.block_on(join_all((0..10).map(caller)));
    }
}
