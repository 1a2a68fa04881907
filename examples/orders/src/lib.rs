//! Startup and shutdown of the `orders` example. The shutdown steps are ordered so that a deploy
//! fails no requests and leaves no locks behind.

mod error_response;
mod metrics;
mod routes;

use std::convert::Infallible;
use std::env;
use std::error::Error;
use std::future::IntoFuture;
use std::io;
use std::time::Duration;

use axum::Router;
use lock_runtime::{LockManager, ShieldLayer};
use orders_service::Shop;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

pub use crate::error_response::ShopFailure;
pub use crate::routes::routes;

/// How long a load balancer may keep sending requests after the service was told to stop. Allow a
/// few seconds more in Kubernetes.
pub const DRAIN: Duration = Duration::from_secs(2);
/// How long running work gets to finish at each shutdown step. All steps must finish before the
/// process is killed, which Kubernetes does after 30 s.
const GRACE: Duration = Duration::from_secs(7);
const HEARTBEAT: Duration = Duration::from_secs(5);

/// Serves requests, and runs jobs and a schedule, until the process is told to stop.
///
/// # Errors
/// Returns an error if the lock server is unreachable at startup, or if the address is in use.
pub async fn serve(routes: Router<Shop>) -> Result<(), Box<dyn Error>> {
    let told_to_stop = told_to_stop()?;
    // A handler that holds a lock keeps running when its client disconnects.
    let routes = routes.layer(ShieldLayer::new());
    // Install the recorder before creating the manager, which registers the descriptions of its
    // metrics.
    let routes = routes.merge(metrics::route()?);
    let url = variable("LOCK_URL", "memory://");
    let locks = LockManager::builder().url(url).namespace("orders:").connect().await?;
    let shop = Shop::new(locks.clone());

    let listener = TcpListener::bind(variable("ORDERS_ADDRESS", "127.0.0.1:3000")).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let (stop_http, http_stops) = oneshot::channel::<()>();
    let http = axum::serve(listener, routes.with_state(shop.clone()))
        // A dropped sender also starts the shutdown.
        .with_graceful_shutdown(async { drop(http_stops.await) });
    let http = tokio::spawn(http.into_future());

    let (stop_worker, worker_stops) = oneshot::channel::<()>();
    let worker = locks.worker().state(shop.clone()).grace(GRACE);
    let mut worker = tokio::spawn(worker.run_until(worker_stops));

    // One replica runs each tick. The schedule ends when the manager shuts down.
    let heartbeat = locks
        .lock("heartbeat")
        .name("heartbeat")
        .every(HEARTBEAT, async |tick| {
            println!("a replica is up at {tick:?}");
            Ok::<_, Infallible>(())
        });
    let heartbeat = tokio::spawn(heartbeat);

    let counting = tokio::spawn(keep_counting(shop));

    tokio::select! {
        () = told_to_stop => println!("stopping"),
        // The worker only ends here if it failed to start.
        ended = &mut worker => return Ok(ended??),
    }
    // First stop the task that never ends by itself. Otherwise the shutdown below would wait the
    // whole grace period for it.
    counting.abort();
    // Then stop HTTP while locks are still available, so that requests that are waiting for a lock
    // can finish.
    sleep(DRAIN).await;
    drop(stop_http);
    match timeout(GRACE, http).await {
        Ok(served) => served??,
        Err(_) => println!("some requests take too long; they are stopped with their locks"),
    }
    // Then stop the worker, now that requests no longer enqueue jobs. Another worker runs the jobs
    // that this one does not finish.
    drop(stop_worker);
    worker.await??;
    // Shut down the lock manager last. Any work that still holds a lock has exceeded its grace
    // period, and now loses its lease.
    locks.shutdown(Duration::ZERO).await;
    heartbeat.await??;
    println!("every lock is released");
    Ok(())
}

/// Counts orders forever, and starts again after a lock error.
async fn keep_counting(shop: Shop) {
    loop {
        let Err(error) = shop.keep_counting().await;
        eprintln!("counting orders: {error}");
        sleep(Duration::from_secs(1)).await;
    }
}

/// Returns an environment variable, or `otherwise` if it is empty or not set.
fn variable(name: &str, otherwise: &str) -> String {
    env::var(name)
        .ok()
        .filter(|value| !value.is_empty())
        .unwrap_or_else(|| otherwise.to_owned())
}

/// Waits for Ctrl-C, or for SIGTERM on Unix. Listening starts when this function is called.
#[cfg(unix)]
fn told_to_stop() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

#[cfg(not(unix))]
fn told_to_stop() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move {
        interrupt.recv().await;
    })
}
