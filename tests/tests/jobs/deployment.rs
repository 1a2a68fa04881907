//! Jobs enqueued by another version of the application, with changed arguments or removed or
//! renamed functions. The tests write those jobs directly into Redis.

use lock_runtime::jobs::{FailureReason, JobState, Ticket};
use lock_tests::{Fixture, TIMEOUT, eventually};

use crate::functions::ship_parcels;
use crate::payload::PAYLOADS;
use crate::support::{Action, Shop, get_job, hold, ticket_of, until_dead, until_done};

/// Enqueues a job, and replaces `from` by `to` in its payload on the server, as if another version
/// had enqueued it. Returns the ticket and the original payload.
async fn enqueue_changed(fixture: &Fixture, shop: &Shop, from: &str, to: &str) -> (Ticket, String) {
    let guard = hold(fixture.another_manager(), 7).await;
    let ticket = ticket_of(ship_parcels(shop, 7, 2, "here".into(), Some("!".into())).await);
    let original = fixture.server().unwrap().cli(&["HGET", PAYLOADS, &ticket.to_string()]);
    assert!(original.contains(from), "{from} is not in {original}");
    set_payload(fixture, ticket, &original.replace(from, to));
    guard.release().await.unwrap();
    (ticket, original)
}

fn set_payload(fixture: &Fixture, ticket: Ticket, payload: &str) {
    let server = fixture.server().unwrap();
    server.cli(&["HSET", PAYLOADS, &ticket.to_string(), payload]);
}

#[tokio::test]
async fn job_of_compatible_version_runs() {
    let fixture = Fixture::redis().await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    for (from, to, ran_as) in [
        // A missing argument gets its default, or `None`. An unknown argument is ignored.
        (r#""parcels":"#, r#""removed":"#, "0 parcels to here!"),
        (r#""note":"!""#, r#""removed":{"a":[1]}"#, "2 parcels to here"),
        (r#""address":"#, r#""destination":"#, "2 parcels to here!"),
        (
            "jobs::functions::ship_parcels",
            "shop::old::ship_parcels",
            "2 parcels to here!",
        ),
        ("jobs::functions::ship_parcels", "shop::send", "2 parcels to here!"),
    ] {
        let (ticket, _) = enqueue_changed(&fixture, &shop, from, to).await;
        let worker = shop.work(locks);
        until_done(locks, ticket).await;
        worker.stop().await;
        assert_eq!(shop.finished().last().unwrap(), ran_as, "{to}");
    }
}

#[tokio::test]
async fn job_of_incompatible_version_waits_for_another_worker() {
    use FailureReason::{UnknownFunction, Unreadable};
    let fixture = Fixture::redis().await;
    let locks = fixture.manager();
    for (from, to, cause, named) in [
        (r#""address":"#, r#""where_to":"#, Unreadable, "address"),
        (r#""parcels":2"#, r#""parcels":"a few""#, Unreadable, "parcels"),
        (r#""version":1"#, r#""version":999"#, Unreadable, "999"),
        (
            "jobs::functions::ship_parcels",
            "shop::gone",
            UnknownFunction,
            "shop::gone",
        ),
    ] {
        let shop = Shop::new(locks);
        let (ticket, original) = enqueue_changed(&fixture, &shop, from, to).await;
        let later = shop.enqueue_free(7, "later", Action::Succeed).await;
        let worker = shop.work(locks);
        let is_unsupported = async || get_job(locks, ticket).await.state() == JobState::Unsupported;
        eventually("the job is unsupported", TIMEOUT, is_unsupported).await;
        let job = get_job(locks, ticket).await;
        assert_eq!((job.cause(), job.attempts_made()), (Some(cause), 0), "{to}");
        assert!(job.last_error().unwrap().contains(named), "{job:?}");
        assert_eq!(get_job(locks, later).await.attempts_made(), 0);
        assert_eq!(shop.started(), [""; 0]);

        // With the original payload, a new worker stands in for one of the other version.
        set_payload(&fixture, ticket, &original);
        let other = shop.work(fixture.another_manager());
        until_done(locks, later).await;
        assert_eq!(shop.finished(), ["2 parcels to here!", "later"]);
        worker.stop().await;
        other.stop().await;
    }
}

#[tokio::test]
async fn corrupt_payload_is_dead_letter_until_repaired_and_retried() {
    let fixture = Fixture::redis().await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let (ticket, repaired) = enqueue_changed(&fixture, &shop, "", "").await;
    set_payload(&fixture, ticket, "not { json");
    let worker = shop.work(locks);
    let job = until_dead(locks, ticket).await;
    assert_eq!(job.cause(), Some(FailureReason::Unreadable));
    assert_eq!((job.function(), job.arguments()), (None, "not { json"));
    until_done(locks, shop.enqueue_free(7, "later", Action::Succeed).await).await;

    set_payload(&fixture, ticket, &repaired);
    assert!(locks.queue().retry(ticket).await.unwrap());
    until_done(locks, ticket).await;
    assert_eq!(shop.finished(), ["later", "2 parcels to here!"]);
    worker.stop().await;
}
