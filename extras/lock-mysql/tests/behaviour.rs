//! The library's own tests of `once`, schedules, `holders` and dropped bodies, on MySQL.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

#[path = "../../../tests/behaviour/holders.rs"]
mod holders;
#[path = "../../../tests/behaviour/kept_locks.rs"]
mod kept_locks;
#[path = "../../../tests/behaviour/once.rs"]
mod once;
#[path = "../../../tests/behaviour/periodic.rs"]
mod periodic;
#[allow(dead_code, reason = "it serves the whole suite")]
#[path = "../../../tests/behaviour/support.rs"]
mod support;
#[path = "../../../tests/behaviour/values.rs"]
mod values;

use lock_mysql::MySqlStore;
use lock_tests::Fixture;
use lock_tests::mysql::MySqlServer;

async fn each_backend_or_store(test: impl AsyncFn(Fixture)) {
    let server = MySqlServer::start();
    let connect = async || MySqlStore::connect(&server.url()).await.unwrap();
    test(Fixture::on_store("mysql", connect).await).await;
}
