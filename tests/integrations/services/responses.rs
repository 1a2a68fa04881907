//! Each error becomes the same status in all three frameworks, and reveals no details to the
//! client.

use std::time::Duration;

use actix_web::ResponseError;
use actix_web::body::MessageBody;
use axum::response::IntoResponse;
use lock_runtime::{LockError, LockManager, LostReason, distributed_lock};
use lock_tests::traces::Traces;
use tonic::{Code, Status};

#[distributed_lock(key = "secret", on_conflict = "queue")]
async fn job() -> Result<(), LockError> {
    Ok(())
}

/// Returns each kind of error with its HTTP status and its gRPC code.
async fn errors() -> [(LockError, u16, Code); 9] {
    let builder = LockManager::builder().url("memory://").owner("secret").max_jobs(0);
    let locks = builder.connect().await.unwrap();
    let _default = locks.set_default();
    let guard = locks.lock("secret").acquire().await.unwrap();
    let lock = |key: &str| locks.lock(key).wait(Duration::ZERO);
    let once = |request| {
        lock("secret:1")
            .fingerprint(request)
            .run_once(Duration::from_secs(600), async { Ok::<_, ()>(()) })
    };
    once("a").await.unwrap().unwrap();
    [
        (lock("secret").acquire().await.unwrap_err(), 409, Code::Aborted),
        (
            lock("secret").permits(3).acquire().await.unwrap_err(),
            429,
            Code::ResourceExhausted,
        ),
        (LockError::unavailable("secret"), 503, Code::Unavailable),
        (job().await.unwrap_err(), 503, Code::Unavailable),
        (
            lock(&"secret".repeat(200)).acquire().await.unwrap_err(),
            400,
            Code::InvalidArgument,
        ),
        (once("b").await.unwrap_err(), 422, Code::InvalidArgument),
        (LockError::lost("secret", LostReason::Taken), 500, Code::Internal),
        (
            lock("secret").ttl(Duration::ZERO).acquire().await.unwrap_err(),
            500,
            Code::Internal,
        ),
        {
            drop(guard);
            locks.shutdown(Duration::ZERO).await;
            (lock("secret").acquire().await.unwrap_err(), 503, Code::Unavailable)
        },
    ]
}

#[track_caller]
fn assert_hides_details(expected: u16, has_retry_after: bool, text: &str) {
    assert_eq!(has_retry_after, matches!(expected, 409 | 429 | 503), "{expected}");
    assert!(!text.contains("secret"), "{text}");
}

#[tokio::test]
async fn axum_response_has_status_and_hides_details() {
    for (error, expected, _) in errors().await {
        let (head, body) = error.into_response().into_parts();
        assert_eq!(head.status, expected);
        let body = axum::body::to_bytes(body, 1_000).await.unwrap();
        assert_hides_details(
            expected,
            head.headers.contains_key("retry-after"),
            &format!("{head:?} {body:?}"),
        );
    }
}

#[tokio::test]
async fn actix_response_has_status_and_hides_details() {
    for (error, expected, _) in errors().await {
        let (head, body) = error.error_response().into_parts();
        assert_eq!(head.status().as_u16(), expected);
        let text = format!("{:?} {:?}", head.headers(), body.try_into_bytes().unwrap());
        assert_hides_details(expected, head.headers().contains_key("retry-after"), &text);
    }
}

#[tokio::test]
async fn tonic_status_has_code_and_hides_details() {
    for (error, expected, code) in errors().await {
        let status = Status::from(error);
        assert_eq!(status.code(), code);
        assert_hides_details(
            expected,
            status.metadata().contains_key("retry-after"),
            &format!("{status:?}"),
        );
    }
}

#[test]
fn only_internal_errors_are_logged() {
    let traces = Traces::of_process();
    drop(LockError::conflict("logged").into_response());
    drop(LockError::lost("logged", LostReason::Taken).into_response());
    let events = traces.events(|event| event.fields.say("lock `logged`"));
    assert!(matches!(&events[..], [event] if event.fields.say("was lost")));
}
