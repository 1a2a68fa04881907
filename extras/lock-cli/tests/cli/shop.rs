//! The example in the guide's picture of the page. `cargo xtask screenshot` saves that picture.

use std::future::pending;
use std::time::Duration;

use fantoccini::Locator;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{RedisServer, spawn};

use crate::browser::Browser;
use crate::page::{serve, until_shown};

const HOUR: Duration = Duration::from_secs(3_600);

#[distributed_lock(key = "order:<id>", on_conflict = "retry", wait = "1h", manager = locks)]
async fn ship(locks: LockManager, id: u64) -> Result<(), LockError> {
    pending().await
}

#[distributed_lock(key = "order:<id>", on_conflict = "queue", retry_delay = "1m")]
async fn notify(id: u64) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    Err("the mail server is down".into())
}

#[tokio::test(flavor = "multi_thread")]
async fn page_shows_what_the_guide_describes() {
    let (server, browser) = (RedisServer::start(), Browser::start(820, 1500, "light").await);
    let connect = async |owner| {
        let builder = LockManager::builder().url(server.url()).namespace("shop:");
        builder.owner(owner).connect().await.unwrap()
    };
    for owner in ["web-1", "web-2", "web-3", "web-4"] {
        spawn(ship(connect(owner).await, 1042));
    }
    let locks = connect("jobs-1").await;
    for delay in [Duration::ZERO, Duration::ZERO, HOUR] {
        locks.queue().enqueue(notify(7)).delay(delay).await.unwrap();
    }
    spawn(locks.worker().run_until(pending::<()>()));
    spawn(locks.schedule("digest").every(HOUR, async |_| Ok::<_, LockError>(())));
    let (served, page) = (serve(&server, &["--allow-changes"]), &browser.client);
    page.goto(&served.url).await.unwrap();
    for text in [
        "3 waiting",
        "Release",
        "1 retrying",
        "behind a failing job",
        "ago on jobs-1",
        "1 scheduled",
    ] {
        until_shown(page, text).await;
    }
    if let Some(path) = std::env::var_os("LOCK_TESTS_SCREENSHOT") {
        let body = page.find(Locator::Css("body")).await.unwrap();
        std::fs::write(path, body.screenshot().await.unwrap()).unwrap();
    }
}
