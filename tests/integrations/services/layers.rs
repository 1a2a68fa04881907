//! Tests the guide's middleware orders. After a request timeout, the body must finish and still see
//! its task-locals.

use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::routing::any;
use lock_runtime::{LockManager, ShieldLayer};
use lock_tests::within;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tonic::transport::Server;
use tower::ServiceBuilder;
use tower_http::timeout::TimeoutLayer;

use crate::support::SOON;

tokio::task_local! {
    static CUSTOMER: i64;
}

async fn authenticate(request: Request, next: Next) -> Response {
    CUSTOMER.scope(7, next.run(request)).await
}

/// Asserts that a locked handler can still read `CUSTOMER` after its request has timed out.
async fn assert_body_survives_timeout(serve: impl AsyncFnOnce(TcpListener, Router, TimeoutLayer)) {
    let (locks, (timed_out, has_timed_out)) = (LockManager::in_memory(), watch::channel(false));
    let (sender, mut customers) = mpsc::unbounded_channel();
    let handler = async move || {
        let mut has_timed_out = has_timed_out.clone();
        let body = async {
            has_timed_out.changed().await.unwrap();
            sender.send(CUSTOMER.get()).unwrap();
        };
        locks.lock("a").run(body).await
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let request = async {
        client.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.contains(" 504 "), "{response}");
        timed_out.send(true).unwrap();
        assert_eq!(within(SOON, "the body ends", customers.recv()).await, Some(7));
    };
    let timeout = TimeoutLayer::with_status_code(axum::http::StatusCode::GATEWAY_TIMEOUT, Duration::from_millis(300));
    tokio::select! {
        () = serve(listener, Router::new().route("/", any(handler)), timeout) => panic!("the server has stopped"),
        () = request => {}
    }
}

#[tokio::test]
async fn body_survives_timeout_with_axum_router_layers() {
    assert_body_survives_timeout(async |listener, routes, timeout| {
        let app = routes
            .layer(from_fn(authenticate))
            .layer(ShieldLayer::new())
            .layer(timeout);
        axum::serve(listener, app).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn body_survives_timeout_with_service_builder_layers() {
    assert_body_survives_timeout(async |listener, routes, timeout| {
        let layers = ServiceBuilder::new()
            .layer(timeout)
            .layer(ShieldLayer::new())
            .layer(from_fn(authenticate));
        axum::serve(listener, routes.layer(layers)).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn body_survives_timeout_with_tonic_server_layers() {
    assert_body_survives_timeout(async |listener, routes, timeout| {
        let server = Server::builder().layer(timeout).layer(ShieldLayer::new());
        let mut server = server.accept_http1(true);
        let routes = server.add_routes(routes.layer(from_fn(authenticate)).into());
        let incoming = tonic::transport::server::TcpIncoming::from(listener);
        routes.serve_with_incoming(incoming).await.unwrap();
    })
    .await;
}
