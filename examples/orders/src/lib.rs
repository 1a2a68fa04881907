//! The program of the example `orders`, from its start to its end. How it stops is what to look at: a deploy fails no
//! request, and leaves no lock behind.

mod answers;
mod metrics;
mod routes;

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

pub use crate::answers::ShopFailure;
pub use crate::routes::routes;

/// How long a balancer may go on sending requests here when the service was told to stop. In Kubernetes some seconds more.
pub const DRAIN: Duration = Duration::from_secs(2);
/// How long what is running gets to finish, at each step. All steps together must be over before the process is killed: in
/// Kubernetes after 30 s.
const GRACE: Duration = Duration::from_secs(7);

/// Answers requests, and runs the calls that were stored, until the process is told to stop.
///
/// # Errors
/// When the lock server cannot be reached at the start, or the address is taken.
pub async fn serve(routes: Router<Shop>) -> Result<(), Box<dyn Error>> {
    let told_to_stop = told_to_stop()?;
    // A handler that holds a lock goes on when its client hangs up.
    let routes = routes.layer(ShieldLayer::new());
    // Before the manager, which tells the recorder what its metrics mean.
    let routes = routes.merge(metrics::route()?);
    let url = variable("LOCK_URL", "memory://");
    let locks = LockManager::builder().url(url).namespace("orders:").connect().await?;
    let shop = Shop::new(locks.clone());

    let listener = TcpListener::bind(variable("ORDERS_ADDRESS", "127.0.0.1:3000")).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let (stop_http, http_stops) = oneshot::channel::<()>();
    let http = axum::serve(listener, routes.with_state(shop.clone()))
        // Also when the other side is dropped: then nobody is left to say it.
        .with_graceful_shutdown(async { drop(http_stops.await) });
    let http = tokio::spawn(http.into_future());

    let (stop_worker, worker_stops) = oneshot::channel::<()>();
    let worker = locks.worker().state(shop.clone()).grace(GRACE);
    let mut worker = tokio::spawn(worker.run_until(worker_stops));

    let counting = tokio::spawn(keep_counting(shop));

    tokio::select! {
        () = told_to_stop => println!("stopping"),
        // Only where it could not begin.
        ended = &mut worker => return Ok(ended??),
    }
    // First what never ends by itself. The shutdown below would wait for it for the whole grace.
    counting.abort();
    // Then HTTP, while there are still locks: who waits for one gets it, and an answer.
    sleep(DRAIN).await;
    drop(stop_http);
    match timeout(GRACE, http).await {
        Ok(served) => served??,
        Err(_) => println!("some requests take too long; they are stopped with their locks"),
    }
    // Then the worker, for which requests have stored calls until now. What it does not finish, another one runs.
    drop(stop_worker);
    worker.await??;
    // The locks last. Only what has outlasted its grace holds one now; its lease is lost.
    locks.shutdown(Duration::ZERO).await;
    println!("every lock is released");
    Ok(())
}

/// Tries again when the lock server is away, or the lease was lost.
async fn keep_counting(shop: Shop) {
    loop {
        let Err(error) = shop.keep_counting().await;
        eprintln!("counting orders: {error}");
        sleep(Duration::from_secs(1)).await;
    }
}

/// An environment variable, or what to take where it is empty or not set.
fn variable(name: &str, otherwise: &str) -> String {
    env::var(name)
        .ok()
        .filter(|value| !value.is_empty())
        .unwrap_or_else(|| otherwise.to_owned())
}

/// Ctrl-C, or SIGTERM where there is such a thing. It is heard from this call on.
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
