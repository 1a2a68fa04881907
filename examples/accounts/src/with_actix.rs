//! The payments over HTTP, with actix-web.

use std::net::TcpListener;

use actix_web::error::{ErrorBadRequest, ErrorInternalServerError};
use actix_web::web::{Data, Path, post};
use actix_web::{App, HttpRequest, HttpResponse, HttpServer};
use lock_runtime::{LockManager, shield};
use sqlx::PgPool;

use crate::{Error, idempotency_key, pay, shutdown};

impl From<Error> for actix_web::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Lock(error) => error.into(),
            Error::Database(error) => {
                tracing::error!(%error, "a query failed");
                ErrorInternalServerError("internal server error")
            }
        }
    }
}

async fn post_payment(
    pool: Data<PgPool>,
    path: Path<(i64, i64)>,
    request: HttpRequest,
) -> actix_web::Result<HttpResponse> {
    let (customer, cents) = path.into_inner();
    let header = request.headers().get("idempotency-key").map(|key| key.as_bytes());
    let id = idempotency_key(header).ok_or_else(|| ErrorBadRequest("invalid Idempotency-Key"))?;
    // `HttpRequest` is not `Send`, so only owned values move into the shield.
    let receipt = shield(async move { pay(&pool, customer, &id, cents).await }).await?;
    let mut response = HttpResponse::Ok();
    if !receipt.is_new {
        response.insert_header(("idempotent-replayed", "true"));
    }
    Ok(response.body(receipt.number.to_string()))
}

pub async fn serve(listener: TcpListener, pool: PgPool, locks: LockManager) -> std::io::Result<()> {
    let app = move || {
        App::new()
            .app_data(Data::new(pool.clone()))
            .route("/customers/{customer}/payments/{cents}", post().to(post_payment))
    };
    let server = HttpServer::new(app).shutdown_signal(shutdown(locks));
    server.listen(listener)?.run().await
}
