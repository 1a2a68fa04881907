//! A process that is stopped does not take that time for the silence of its server.

use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::common::{LONG, ms};
use lock_tests::process::{Piped, command};
use lock_tests::{Backend, Proxy, TIMEOUT, eventually, on_each_server};
use tokio::time::sleep;

/// Longer than the timeout of a request.
const PAUSE: Duration = ms(5_200);

#[on_each_server]
#[tokio::test]
async fn calls_of_stopped_process_stay_conflicts(backend: Backend) {
    let server = backend.start();
    let holder = LockManager::connect(server.url()).await.unwrap();
    let _held = holder.lock("held").ttl(LONG).acquire().await.unwrap();
    let proxy = Proxy::to(&*server);
    proxy.set_rtt(ms(40));
    let mut child = command(env!("CARGO_BIN_EXE_test-child"));
    child.args(["optional", &proxy.url()]);
    let mut child = Piped::spawn(child);
    child.line();
    for _ in 0..2 {
        // The requests are then in flight for the whole pause, and their replies come just after.
        proxy.freeze();
        sleep(ms(100)).await;
        child.pause();
        sleep(PAUSE).await;
        child.resume();
        sleep(ms(20)).await;
        proxy.thaw();
    }
    let before = child.lines().len();
    eventually("more calls end", TIMEOUT, async || child.lines().len() > before + 100).await;
    let mut others = child.lines();
    others.retain(|line| line != "conflict");
    assert_eq!(others, [""; 0]);
}
