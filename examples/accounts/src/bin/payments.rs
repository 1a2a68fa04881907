//! The payment service. The first argument selects the framework: `axum`, `actix-web` or `tonic`.

use std::env;
use std::time::Duration;

use accounts::{BOOKINGS, with_actix, with_axum, with_tonic};
use lock_runtime::LockManager;
use sqlx::PgPool;
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to postgres://user:password@host/database")?;
    let pool = PgPool::connect(&url).await?;
    // Wait less than the request timeout, so that a client gets 409 or 503 instead of a timeout.
    let builder = LockManager::builder().default_wait(Duration::from_secs(8));
    let locks = builder.sqlx_pool(&pool).connect().await?;
    locks.install()?;
    let migrate = sqlx::raw_sql(BOOKINGS).execute(&pool);
    locks.lock("migration").run(migrate).await??;

    let port: u16 = env::var("PORT").map_or(Ok(3002), |port| port.parse())?;
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    println!("listening on {}", listener.local_addr()?);
    match env::args().nth(1).as_deref() {
        Some("axum") | None => with_axum::serve(listener, pool, locks).await?,
        Some("actix-web") => with_actix::serve(listener.into_std()?, pool, locks).await?,
        Some("tonic") => with_tonic::serve(listener.into(), pool, locks).await?,
        Some(other) => return Err(format!("there is no framework `{other}`; write axum, actix-web or tonic").into()),
    }
    Ok(())
}
