//! Managing jobs: cancelling them, and retrying or deleting dead letters.

use std::time::Duration;

use lock_runtime::jobs::{Cancellation, FailureReason, JobOutcome, JobState, Ticket};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually};

use crate::functions::ship_short_hold;
use crate::support::{
    Action, Shop, assert_exclusive, counts, get_job, hold, hold_key, ms, until_dead, until_done, until_ended, waiting,
};

#[tokio::test]
async fn a_cancelled_call_never_runs() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let queue = fixture.manager().queue();
        let guard = hold(fixture.another_manager(), 7).await;
        shop.enqueue(7, "first", Action::Succeed).await;
        let ticket = shop.enqueue(7, "cancelled", Action::Succeed).await;
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        assert_eq!(queue.cancel(ticket).await.unwrap(), Cancellation::Cancelled);
        assert_eq!(queue.get(ticket).await.unwrap(), None);
        assert_eq!(waiting(fixture.manager()).await, 2);
        assert_eq!(until_ended(fixture.manager(), ticket).await, JobOutcome::Cancelled);
        let worker = shop.work(fixture.manager());
        guard.release().await.unwrap();
        until_done(fixture.manager(), last).await;
        assert_eq!(shop.started(), ["first", "last"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn the_next_call_runs_when_the_first_of_its_key_is_cancelled() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let guard = hold(fixture.another_manager(), 7).await;
        let first = shop.enqueue(7, "cancelled", Action::Succeed).await;
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        let worker = shop.work(fixture.manager());
        fixture.manager().queue().cancel(first).await.unwrap();
        guard.release().await.unwrap();
        until_done(fixture.manager(), last).await;
        assert_eq!(shop.started(), ["last"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_call_that_runs_is_not_cancelled_and_goes_on() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let ticket = shop.enqueue_free(7, "gate", Action::Gate).await;
        let worker = shop.work(fixture.manager());
        shop.until_running(1).await;
        let queue = fixture.another_manager().queue();
        assert_eq!(queue.cancel(ticket).await.unwrap(), Cancellation::Running);
        shop.open_gate(1);
        until_done(fixture.manager(), ticket).await;
        assert_eq!(shop.finished(), ["gate"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn cancelling_a_call_that_has_ended_finds_nothing_and_cancelling_twice_says_the_same_twice() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let queue = fixture.manager().queue();
        let worker = shop.work(fixture.manager());
        let ticket = shop.enqueue_free(7, "job", Action::Succeed).await;
        until_done(fixture.manager(), ticket).await;
        assert_eq!(queue.cancel(ticket).await.unwrap(), Cancellation::NotFound);
        assert_eq!(until_ended(fixture.manager(), ticket).await, JobOutcome::Done);

        let _held = hold(fixture.another_manager(), 8).await;
        let ticket = shop.enqueue(8, "job", Action::Succeed).await;
        // As after a lost reply: it will not run, whichever of the two did it.
        for _ in 0..2 {
            assert_eq!(queue.cancel(ticket).await.unwrap(), Cancellation::Cancelled);
        }
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_dead_letter_that_is_cancelled_is_forgotten() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let queue = fixture.manager().queue();
        let worker = shop.work(fixture.manager());
        let ticket = shop.enqueue_free(7, "bad", Action::Fail("no stock".into())).await;
        until_dead(fixture.manager(), ticket).await;
        assert_eq!(queue.cancel(ticket).await.unwrap(), Cancellation::Cancelled);
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
        assert_eq!(queue.get(ticket).await.unwrap(), None);
        assert_eq!(until_ended(fixture.manager(), ticket).await, JobOutcome::Cancelled);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_dead_letter_that_is_retried_runs_again_after_the_calls_of_its_key() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let queue = fixture.manager().queue();
        let worker = shop.work(fixture.manager());
        let ticket = shop.enqueue_free(7, "bad", Action::Fail("no stock".into())).await;
        let first = until_dead(fixture.manager(), ticket).await;
        worker.stop().await;

        let guard = hold(fixture.another_manager(), 7).await;
        shop.enqueue(7, "meanwhile", Action::Succeed).await;
        assert!(queue.retry(ticket).await.unwrap());
        let job = get_job(fixture.manager(), ticket).await;
        assert_eq!((job.cause(), job.attempts_made()), (None, 0), "{job:?}");
        assert_eq!(counts(fixture.manager()).await[3], 0);
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        guard.release().await.unwrap();
        let worker = shop.work(fixture.manager());
        until_done(fixture.manager(), last).await;
        assert_eq!(shop.started(), ["bad", "meanwhile", "bad", "last"]);
        let second = until_dead(fixture.manager(), ticket).await;
        assert!(second.died_at() > first.died_at());
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_call_that_is_retried_runs_soon_where_its_lock_is_free() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let worker = shop.work(fixture.manager());
        let ticket = shop.enqueue_free(7, "bad", Action::Fail("no stock".into())).await;
        until_dead(fixture.manager(), ticket).await;
        assert!(fixture.another_manager().queue().retry(ticket).await.unwrap());
        let twice = async || shop.runs("bad") == 2;
        eventually("it runs again", TIMEOUT, twice).await;
        until_dead(fixture.manager(), ticket).await;
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_call_that_is_retried_has_all_its_attempts_again() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let guard = hold_key(fixture.another_manager(), "brief:7").await;
        let outcome = ship_short_hold(&shop, 7, "slow".into(), Action::Hang).await.unwrap();
        let ticket = outcome.ticket().unwrap();
        guard.release().await.unwrap();
        let worker = shop.work(fixture.manager());
        until_dead(fixture.manager(), ticket).await;
        assert_eq!(shop.runs("slow"), 3);
        assert!(fixture.manager().queue().retry(ticket).await.unwrap());
        let job = until_dead(fixture.manager(), ticket).await;
        assert_eq!((job.cause(), job.attempts_made()), (Some(FailureReason::Exhausted), 3));
        assert_eq!(shop.runs("slow"), 6);
        assert_exclusive(&shop);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn only_dead_letters_are_retried() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let queue = fixture.manager().queue();
        let worker = shop.work(fixture.manager());
        let gone = shop.enqueue_free(1, "done", Action::Succeed).await;
        until_done(fixture.manager(), gone).await;
        let runs = shop.enqueue_free(2, "runs", Action::Gate).await;
        shop.until_running(1).await;
        let _held = hold(fixture.another_manager(), 3).await;
        let waits = shop.enqueue(3, "waits", Action::Succeed).await;
        for ticket in [gone, runs, waits] {
            assert!(!queue.retry(ticket).await.unwrap());
        }
        assert_eq!(queue.retry_all().await.unwrap(), 0);
        shop.open_gate(1);
        until_done(fixture.manager(), runs).await;
        assert_eq!(shop.started(), ["done", "runs"]);
        worker.stop().await;
    })
    .await;
}

/// So many dead letters, on keys of their own.
async fn dead_letters(fixture: &Fixture, shop: &Shop, count: u64) -> Vec<Ticket> {
    let worker = shop.work(fixture.manager());
    let mut tickets = Vec::new();
    for order in 0..count {
        let name = format!("bad {order}");
        tickets.push(shop.enqueue_free(order, &name, Action::Fail("no stock".into())).await);
    }
    for ticket in &tickets {
        until_dead(fixture.manager(), *ticket).await;
    }
    worker.stop().await;
    tickets
}

#[tokio::test]
async fn all_dead_letters_are_retried_at_once() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let tickets = dead_letters(&fixture, &shop, 12).await;
        let queue = fixture.manager().queue();
        assert_eq!(queue.retry_all().await.unwrap(), 12);
        assert_eq!(counts(fixture.manager()).await[3], 0);
        assert_eq!(waiting(fixture.manager()).await, 12);
        let worker = shop.work(fixture.manager());
        for ticket in tickets {
            until_dead(fixture.manager(), ticket).await;
        }
        assert_eq!(shop.started().len(), 24);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn dead_letters_older_than_that_are_forgotten() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let old = dead_letters(&fixture, &shop, 3).await;
        let queue = fixture.manager().queue();
        assert_eq!(queue.purge(Duration::from_secs(3600)).await.unwrap(), 0);
        assert_eq!(queue.purge(Duration::MAX).await.unwrap(), 0);
        assert_eq!(counts(fixture.manager()).await[3], 3);
        let last = queue.list(JobState::Dead, 0, 1).await.unwrap()[0].died_at().unwrap();
        tokio::time::sleep(ms(1_500)).await;
        let fresh = dead_letters(&fixture, &shop, 1).await.remove(0);
        // The servers' clock is this machine's: a moment between the one and the others.
        let between = last + ms(750);
        assert_eq!(queue.purge(between.elapsed().unwrap()).await.unwrap(), 3);
        for ticket in old {
            assert_eq!(queue.get(ticket).await.unwrap(), None);
            assert_eq!(until_ended(fixture.manager(), ticket).await, JobOutcome::Cancelled);
        }
        assert_eq!(queue.list(JobState::Dead, 0, 10).await.unwrap()[0].ticket(), fresh);
        assert_eq!(queue.purge(Duration::ZERO).await.unwrap(), 1);
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
    })
    .await;
}

#[tokio::test]
async fn forgetting_dead_letters_leaves_calls_alone_that_wait() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let _held = hold(fixture.another_manager(), 7).await;
        shop.enqueue(7, "waits", Action::Succeed).await;
        assert_eq!(fixture.manager().queue().purge(Duration::ZERO).await.unwrap(), 0);
        assert_eq!(counts(fixture.manager()).await, [0, 1, 0, 0]);
    })
    .await;
}
