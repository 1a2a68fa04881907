//! A flapping network never causes two holders or leftover locks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::LockManager;
use lock_tests::common::{LONG, ms};
use lock_tests::{Backend, Proxy, SOON, TIMEOUT, eventually, on_each_server, spawn};

/// How long the network flaps.
const FLAPPING: Duration = Duration::from_secs(4);
const KEYS: usize = 3;

/// Acquires locks in a loop until `end` is set. Returns the number of completed bodies.
async fn holds(manager: LockManager, number: usize, end: Arc<AtomicBool>, inside: Arc<[AtomicU32; KEYS]>) -> u32 {
    let mut held = 0;
    let mut key = number;
    while !end.load(Ordering::SeqCst) {
        key = (key + 1) % KEYS;
        let body = async {
            assert_eq!(inside[key].fetch_add(1, Ordering::SeqCst), 0, "two bodies run at once");
            tokio::time::sleep(ms(1)).await;
            inside[key].fetch_sub(1, Ordering::SeqCst);
        };
        match manager.lock(format!("job:{key}")).ttl(LONG).wait(SOON).run(body).await {
            Ok(()) => held += 1,
            Err(error) => assert!(error.is_unavailable() || error.is_conflict(), "{error:?}"),
        }
    }
    held
}

/// Calls `flap` repeatedly while four tasks connect through the proxy and four connect directly.
async fn assert_exclusion(backend: Backend, flap: impl Fn(&Proxy, u32)) -> Proxy {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let near = LockManager::connect(&server.url()).await.unwrap();
    let far = LockManager::connect(&proxy.url()).await.unwrap();
    let end = Arc::new(AtomicBool::new(false));
    let inside: Arc<[AtomicU32; KEYS]> = Arc::default();
    let tasks: Vec<_> = (0..8)
        .map(|number| {
            let manager = if number % 2 == 0 { &near } else { &far };
            spawn(holds(manager.clone(), number, Arc::clone(&end), Arc::clone(&inside)))
        })
        .collect();
    let start = Instant::now();
    let mut round = 0;
    eventually("the network flapped for a while", FLAPPING + TIMEOUT, async || {
        round += 1;
        flap(&proxy, round);
        // This sleep sets the pace of the faults.
        tokio::time::sleep(ms(20)).await;
        start.elapsed() > FLAPPING
    })
    .await;
    proxy.thaw();
    end.store(true, Ordering::SeqCst);
    let mut held = Vec::new();
    for task in tasks {
        held.push(task.await.unwrap());
    }

    // The ttl is ten minutes, so a leaked lock would have blocked all tasks.
    assert!(held.iter().sum::<u32>() > 10, "{held:?}");
    eventually("all are free", TIMEOUT, async || {
        (0..KEYS).all(|key| !server.is_held(&format!("lock:job:{key}")))
    })
    .await;
    proxy
}

#[on_each_server]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exclusion_holds_while_connections_are_cut(backend: Backend) {
    let proxy = assert_exclusion(backend, |proxy, round| {
        if round % 5 == 0 {
            proxy.cut();
        }
    })
    .await;
    assert!(proxy.connections() > 10, "{} connections", proxy.connections());
}

#[on_each_server]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exclusion_holds_while_replies_are_lost(backend: Backend) {
    let proxy = assert_exclusion(backend, |proxy, _| proxy.lose_reply_to("lock:job")).await;
    assert!(proxy.lost_replies() > 10, "{} lost replies", proxy.lost_replies());
}

#[on_each_server]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exclusion_holds_while_network_stalls_briefly(backend: Backend) {
    assert_exclusion(
        backend,
        |proxy, round| if round % 20 < 10 { proxy.freeze() } else { proxy.thaw() },
    )
    .await;
}

#[on_each_server]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exclusion_holds_while_network_stalls_longer_than_wait(backend: Backend) {
    // Calls time out during the stall. Their requests arrive later, on several connections at once.
    assert_exclusion(backend, |proxy, round| match round {
        10 => proxy.freeze(),
        170 => proxy.thaw(),
        _ => {}
    })
    .await;
}
