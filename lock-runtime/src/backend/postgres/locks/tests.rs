//! The cleanup after a cancelled acquire, against a real server.

use lock_test_postgres::TestDatabase;

use super::*;
use crate::manager::mock_backend::claim;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends an acquire, and cancels it once the server has handled a later request. Returns the result
/// of the cleanup.
async fn cancel_acquire(backend: &PostgresBackend) -> BackendResult<Released> {
    let claim = claim("cancelled");
    let request = AcquireRequest::new(TIMEOUT);
    let acquire = Request::Acquire(Acquire::new(&claim, &request, None));
    let pool = &backend.database.pool;
    let pending = pool.send(Kind::Lock, acquire.into(), TIMEOUT).unwrap();

    // A failed acquire can take the next request with it, by closing their session.
    let deadline = backend.deadline(TIMEOUT).unwrap();
    let other = self::claim("other");
    let release = || backend.queue_release(&other, backend::Release::new(AfterRelease::Nothing), TIMEOUT);
    retry(&deadline, |_| Some(LOGIN_RETRY_DELAY), release).await.unwrap();

    let release_behind = backend.cancel(pending).expect("the acquire was sent");
    release_behind(&claim).await
}

/// An acquire that has failed may still reach the server after its release. The outbox repeats the
/// release only if the cleanup reports a failure.
#[tokio::test]
async fn cleanup_fails_if_cancelled_acquire_has_failed() {
    let database = TestDatabase::new();
    let backend = PostgresBackend::new(&database.url(), None, &BackendSettings::default()).unwrap();
    let background = Arc::new(BackgroundRuntime::on_own_thread().unwrap());
    backend.start(&background);
    backend.connect(TIMEOUT).await.unwrap();
    assert_eq!(cancel_acquire(&backend).await.unwrap(), Released::Done);

    // From now on, an acquire fails, but a release does not.
    database.sql("ALTER TABLE distributed_lock.holder ADD CHECK (false) NOT VALID");
    cancel_acquire(&backend).await.unwrap_err();
}
