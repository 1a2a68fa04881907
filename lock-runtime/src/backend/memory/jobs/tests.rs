//! Runs the job backend conformance tests in memory, and tests how long a named store lives.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::jobs::tests::jobs;
use crate::backend::jobs::tests::{StoreFixture, call, conformance};
use crate::backend::memory::MemoryBackend;
use crate::backend::memory::store::Store;

conformance!(fixture);

async fn fixture() -> StoreFixture {
    StoreFixture::new(Arc::new(MemoryBackend::private()), ())
}

#[tokio::test]
async fn named_store_lives_while_it_has_users_or_jobs() {
    const TIMEOUT: Duration = Duration::from_secs(10);
    let named = || MemoryBackend::named("it-has-calls");
    let store = {
        let user = named();
        let another = named();
        assert!(Arc::ptr_eq(&user.store, &another.store));
        Arc::downgrade(&user.store)
    };
    assert_eq!(store.strong_count(), 0, "a store without jobs ends with its last user");

    let call = call("k");
    let store = {
        let user = Arc::new(named());
        let calls = jobs(user.clone(), "shop:");
        calls.enqueue(std::slice::from_ref(&call), TIMEOUT).await.unwrap();
        Arc::downgrade(&user.store)
    };
    assert_eq!(store.strong_count(), 1, "its job keeps the store alive");
    {
        let user = Arc::new(named());
        assert!(std::ptr::eq(
            Arc::as_ptr(&user.store),
            std::sync::Weak::<Store>::as_ptr(&store)
        ));
        let calls = jobs(user.clone(), "shop:");
        assert_eq!(calls.count(TIMEOUT).await.unwrap().counts.due, 1);
        calls.cancel(call.id, TIMEOUT).await.unwrap();
    }
    assert_eq!(store.strong_count(), 0, "the last job has ended");
}
