//! Jobs enqueued by another version of the application, with changed arguments or removed or
//! renamed functions. The tests write those jobs directly into Redis.

use lock_runtime::LockManager;
use lock_runtime::jobs::{FailureReason, JobState, Ticket};
use lock_tests::{Fixture, TIMEOUT, eventually};
use serde_json::{Value, json};

use crate::functions::ship_parcels;
use crate::payload::{PAYLOADS, payload};
use crate::support::{Action, Shop, get_job, hold, until_dead, until_done};

/// A call whose lock is free, with the payload that another version would have stored.
async fn from_another_version(fixture: &Fixture, shop: &Shop, change: impl FnOnce(&mut Value)) -> Ticket {
    let server = fixture.server().unwrap();
    let guard = hold(fixture.another_manager(), 7).await;
    let outcome = ship_parcels(shop, 7, 2, "here".into(), Some(", with a note".into()))
        .await
        .unwrap();
    let ticket = outcome.ticket().unwrap();
    let mut changed = payload(server, ticket);
    change(&mut changed);
    server.cli(&["HSET", PAYLOADS, &ticket.to_string(), &changed.to_string()]);
    guard.release().await.unwrap();
    ticket
}

fn arguments(payload: &mut Value) -> &mut serde_json::Map<String, Value> {
    payload["arguments"].as_object_mut().unwrap()
}

/// What the body makes of the call of another version.
async fn ran_as(change: impl FnOnce(&mut Value)) -> String {
    let fixture = Fixture::redis().await;
    let shop = Shop::new(fixture.manager());
    let ticket = from_another_version(&fixture, &shop, change).await;
    let worker = shop.work(fixture.manager());
    until_done(fixture.manager(), ticket).await;
    worker.stop().await;
    shop.finished().remove(0)
}

/// Why the call of another version waits for a worker that knows it: the cause, and the error. That
/// costs no attempt, and a later call for its key waits behind it until it is mended.
async fn reason_unsupported(change: impl FnOnce(&mut Value)) -> (FailureReason, String) {
    let fixture = Fixture::redis().await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let mut original = Value::Null;
    let ticket = from_another_version(&fixture, &shop, |payload| {
        original = payload.clone();
        change(payload);
    });
    let ticket = ticket.await;
    let later = shop.enqueue_free(7, "later", Action::Succeed).await;
    let worker = shop.work(locks);
    unsupported(locks, ticket).await;
    let job = get_job(locks, ticket).await;
    assert_eq!(job.attempts_made(), 0);
    assert_eq!(
        (shop.started(), get_job(locks, later).await.attempts_made()),
        (Vec::new(), 0)
    );
    // A worker of the version that stored it.
    let payload = original.to_string();
    let server = fixture.server().unwrap();
    server.cli(&["HSET", PAYLOADS, &ticket.to_string(), &payload]);
    let knows = shop.work(fixture.another_manager());
    until_done(locks, later).await;
    assert_eq!(shop.finished(), ["2 parcels to here, with a note", "later"]);
    worker.stop().await;
    knows.stop().await;
    (job.cause().unwrap(), job.last_error().unwrap().to_owned())
}

async fn unsupported(locks: &LockManager, ticket: Ticket) {
    eventually("a worker has left it to others", TIMEOUT, async || {
        get_job(locks, ticket).await.state() == JobState::Unsupported
    })
    .await;
}

async fn later_calls_for_its_key_run(locks: &LockManager, shop: &Shop) {
    let ticket = shop.enqueue_free(7, "later", Action::Succeed).await;
    until_done(locks, ticket).await;
}

#[tokio::test]
async fn a_call_of_this_version_runs_as_it_is() {
    assert_eq!(ran_as(|_| {}).await, "2 parcels to here, with a note");
}

#[tokio::test]
async fn a_parameter_that_was_added_with_a_default_has_it() {
    let ran = ran_as(|payload| {
        arguments(payload).remove("parcels").unwrap();
    });
    assert_eq!(ran.await, "0 parcels to here, with a note");
}

#[tokio::test]
async fn an_option_that_was_added_is_none() {
    let ran = ran_as(|payload| {
        arguments(payload).remove("note").unwrap();
    });
    assert_eq!(ran.await, "2 parcels to here");
}

#[tokio::test]
async fn an_argument_whose_parameter_was_removed_is_passed_over() {
    let ran = ran_as(|payload| {
        arguments(payload).insert("colour".into(), json!({ "of": ["the", "wrapping"] }));
    });
    assert_eq!(ran.await, "2 parcels to here, with a note");
}

#[tokio::test]
async fn a_parameter_that_was_renamed_with_an_alias_has_the_argument_of_the_old_name() {
    let ran = ran_as(|payload| {
        let address = arguments(payload).remove("address").unwrap();
        arguments(payload).insert("destination".into(), address);
    });
    assert_eq!(ran.await, "2 parcels to here, with a note");
}

#[tokio::test]
async fn a_call_with_an_argument_of_another_name_is_left_to_a_worker_that_knows_it() {
    let (cause, error) = reason_unsupported(|payload| {
        let address = arguments(payload).remove("address").unwrap();
        arguments(payload).insert("where_to".into(), address);
    })
    .await;
    assert_eq!(cause, FailureReason::Unreadable);
    assert!(error.contains("address"), "{error}");
}

#[tokio::test]
async fn a_call_with_an_argument_of_another_type_is_left_to_a_worker_that_knows_it() {
    let (cause, error) = reason_unsupported(|payload| {
        arguments(payload).insert("parcels".into(), json!("a few"));
    })
    .await;
    assert_eq!(cause, FailureReason::Unreadable);
    assert!(error.contains("parcels"), "{error}");
}

#[tokio::test]
async fn a_call_of_an_unknown_function_is_left_to_a_worker_that_knows_it() {
    let (cause, error) = reason_unsupported(|payload| payload["function"] = json!("shop::old::ship")).await;
    assert_eq!(cause, FailureReason::UnknownFunction);
    assert!(error.contains("shop::old::ship"), "{error}");
}

#[tokio::test]
async fn a_call_in_a_format_to_come_is_left_to_a_worker_that_knows_it() {
    let (cause, error) = reason_unsupported(|payload| payload["version"] = json!(999)).await;
    assert_eq!(cause, FailureReason::Unreadable);
    assert!(error.contains("999"), "{error}");
}

#[tokio::test]
async fn a_payload_that_is_no_json_is_a_dead_letter_that_can_be_looked_at() {
    let fixture = Fixture::redis().await;
    let shop = Shop::new(fixture.manager());
    let ticket = from_another_version(&fixture, &shop, |_| {}).await;
    let server = fixture.server().unwrap();
    server.cli(&["HSET", PAYLOADS, &ticket.to_string(), "not { json"]);
    let worker = shop.work(fixture.manager());
    let job = until_dead(fixture.manager(), ticket).await;
    assert_eq!(job.cause(), Some(FailureReason::Unreadable));
    assert_eq!((job.function(), job.arguments()), (None, "not { json"));
    later_calls_for_its_key_run(fixture.manager(), &shop).await;
    worker.stop().await;
}

#[tokio::test]
async fn a_dead_letter_that_was_mended_runs_when_it_is_retried() {
    let fixture = Fixture::redis().await;
    let shop = Shop::new(fixture.manager());
    let mut mended = Value::Null;
    let ticket = from_another_version(&fixture, &shop, |payload| {
        arguments(payload).insert("address".into(), json!("there"));
        mended = payload.take();
    })
    .await;
    let worker = shop.work(fixture.manager());
    until_dead(fixture.manager(), ticket).await;
    let server = fixture.server().unwrap();
    server.cli(&["HSET", PAYLOADS, &ticket.to_string(), &mended.to_string()]);
    assert!(fixture.manager().queue().retry(ticket).await.unwrap());
    until_done(fixture.manager(), ticket).await;
    assert_eq!(shop.finished(), ["2 parcels to there, with a note"]);
    worker.stop().await;
}

#[tokio::test]
async fn a_function_runs_the_calls_that_were_stored_under_its_former_paths() {
    for former in ["shop::old::ship_parcels", "shop::send"] {
        assert_eq!(
            ran_as(|payload| payload["function"] = json!(former)).await,
            "2 parcels to here, with a note"
        );
    }
}
