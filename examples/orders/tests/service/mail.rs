//! Tests of the queued emails.

use lock_runtime::LockManager;
use lock_tests::{RedisServer, eventually};
use orders_service::ORDER_WITHOUT_MAILBOX;

use crate::replica::{CURRENT, DEADLINE, Orders};

#[tokio::test(flavor = "multi_thread")]
async fn reminder_and_wrong_address_hold_up_no_other_mail() {
    let server = RedisServer::start();
    let builder = LockManager::builder().url(server.url()).namespace("orders:");
    let locks = builder.connect().await.unwrap();
    let orders = Orders::start(CURRENT, Some(&server.url()));

    // While the lock is held, each email becomes a job.
    let guard = locks.lock("mail").acquire().await.unwrap();
    let shipped = orders.post(&format!("/orders/{ORDER_WITHOUT_MAILBOX}/ship"));
    assert_eq!(shipped.status, 200);
    assert_eq!(orders.post("/orders/8/cancel").status, 204);
    guard.release().await.unwrap();

    eventually("the last email is sent", DEADLINE, async || {
        orders.output().contains("mail for order 8: it was cancelled")
    })
    .await;
    let counts = locks.queue().counts().await.unwrap();
    assert_eq!((counts.dead, counts.scheduled), (1, 1));
}
