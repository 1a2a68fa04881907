//! Startup and shutdown of the `orders` example. A deploy fails no requests, loses no jobs, and
//! leaves no locks behind.

mod error_response;
mod metrics;
mod routes;

use std::convert::Infallible;
use std::env;
use std::error::Error;
use std::io;
use std::time::Duration;

use axum::Router;
use lock_runtime::{LockManager, ShieldLayer};
use orders_service::Shop;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::sleep;

pub use crate::error_response::ShopFailure;
pub use crate::routes::routes;

/// How long a load balancer may keep sending requests after the service was told to stop. Allow a
/// few seconds more in Kubernetes.
pub const DRAIN: Duration = Duration::from_secs(2);
/// How long running jobs and ticks get to finish, once the last request is answered. Kubernetes
/// kills the process 30 s after SIGTERM.
const GRACE: Duration = Duration::from_secs(10);
const HEARTBEAT: Duration = Duration::from_secs(5);

/// Serves requests, and runs jobs and a schedule, until the process is told to stop.
///
/// # Errors
/// Returns an error if the lock server is unreachable at startup, if the address is in use, or if
/// the worker or the schedule cannot start.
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

    let mut tasks = JoinSet::new();
    tasks.spawn(locks.worker().state(shop.clone()).run());
    // One replica runs each tick.
    let heartbeat = locks.schedule("heartbeat").name("heartbeat");
    tasks.spawn(heartbeat.every(HEARTBEAT, async |tick| {
        println!("a replica is up at {tick:?}");
        Ok::<_, Infallible>(())
    }));
    tasks.spawn(shop.clone().keep_counting());

    let server = axum::serve(listener, routes.with_state(shop)).with_graceful_shutdown(async {
        told_to_stop.await;
        println!("stopping");
        sleep(DRAIN).await;
    });
    tokio::select! {
        served = server => served?,
        // A task could not start, or the leader's work has ended.
        Some(ended) = tasks.join_next() => ended??,
    }
    locks.shutdown(GRACE).await;
    println!("every lock is released");
    Ok(())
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
