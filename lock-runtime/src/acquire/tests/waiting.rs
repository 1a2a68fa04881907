//! When waiters send their requests, and what they ask for.

use futures_util::future::join_all;

use super::*;
use crate::backend::Released;

/// A server with wait queues that always refuses after `latency`.
fn refusing(latency: Duration) -> MockBackend {
    let mut backend = MockBackend::default().acquires((0..1_000).map(|_| (latency, Ok(BUSY))));
    backend.has_wait_queues = true;
    backend
}

#[tokio::test(start_paused = true)]
async fn only_the_first_waiter_polls_and_it_does_so_twice_a_second() {
    let (backend, manager) = refusing(AT_ONCE).manager();
    let (options, began) = (waiting(ms(1_200)), Instant::now());
    for outcome in join_all((0..50).map(|_| acquire(&manager, &options))).await {
        assert!(outcome.map(drop).unwrap_err().is_conflict());
    }
    assert_eq!(began.elapsed(), ms(1_200));
    assert_eq!(backend.acquired(began), [0, 0, 500, 1_000]);
    let parameters = backend.parameters.lock().unwrap();
    let positions = parameters
        .iter()
        .map(|request| request.queue.map(|queue| (queue.request_number, queue.calls)));
    assert!(positions.eq([None, Some((1, 50)), Some((2, 50)), Some((3, 50))]));
    assert_eq!(parameters[3].waited, ms(1_000));
}

#[tokio::test(start_paused = true)]
async fn a_waiter_reports_no_refusal_that_is_older_than_its_call() {
    let (backend, manager) = refusing(AT_ONCE).manager();
    let began = Instant::now();
    let call = async |start, wait| {
        sleep(ms(start)).await;
        assert!(acquire(&manager, &waiting(ms(wait))).await.is_err());
    };
    tokio::join!(call(0, 400), call(100, 100), call(150, 100));
    assert_eq!(backend.acquired(began), [0, 0, 200]);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_waiter_gives_up_its_position_and_the_next_one_takes_over() {
    let (backend, manager) = refusing(AT_ONCE).manager();
    let (options, began) = (waiting(LONG), Instant::now());
    let call = |patience| timeout(ms(patience), acquire(&manager, &options));
    assert!(
        join_all([call(100), call(200), call(150)])
            .await
            .iter()
            .all(Result::is_err)
    );
    sleep(ms(1)).await;
    assert_eq!(backend.acquired(began)[..3], [0, 0, 100]);
    assert_eq!(backend.released(began), [100, 200]);
}

#[tokio::test(start_paused = true)]
async fn waiters_that_sleep_report_an_outage_after_their_wait_for_the_backend() {
    let replies = std::iter::once(Ok(BUSY)).chain(std::iter::repeat_with(unsent).take(1_000));
    let (_backend, manager) = MockBackend::default()
        .acquires(replies.map(|reply| (AT_ONCE, reply)))
        .manager();
    let (options, began) = (CallOptions::retry(), Instant::now());
    for outcome in join_all((0..20).map(|_| acquire(&manager, &options))).await {
        assert!(outcome.map(drop).unwrap_err().is_unavailable());
    }
    assert_eq!(began.elapsed(), ms(10_000));
}

#[tokio::test(start_paused = true)]
async fn after_a_grant_the_next_waiter_is_quiet_until_the_release_or_for_a_tenth_of_a_second() {
    for (body, sent) in [(30, 30), (300, 100)] {
        let (backend, manager) = MockBackend::default()
            .acquires([granted(), granted()].map(|reply| (AT_ONCE, Ok(reply))))
            .releases([(ms(40), Ok(Released::Done))])
            .manager();
        let (options, began) = (waiting(LONG), Instant::now());
        let call = async || {
            let _lease = acquire(&manager, &options).await.unwrap();
            sleep(ms(body)).await;
        };
        tokio::join!(call(), call());
        assert_eq!(backend.acquired(began), [0, sent]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_grant_wakes_as_many_waiters_as_there_are_free_permits() {
    let fences = Fences::one(Fence::from(7));
    let room = Acquired::Granted {
        fences,
        free_permits: 2,
    };
    let replies = [BUSY, BUSY, BUSY, BUSY, BUSY, room].map(|reply| (ms(10), Ok(reply)));
    let (backend, manager) = MockBackend::default().acquires(replies).manager();
    let (options, began) = (waiting(LONG).permits(3), Instant::now());
    let calls = join_all((0..5).map(|_| acquire(&manager, &options)));
    assert!(timeout(ms(100), calls).await.is_err());
    assert_eq!(backend.acquired(began), [0, 0, 0, 0, 0, 10, 20, 20]);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_loses_its_position_in_an_outage_backs_off() {
    let replies = [Ok(BUSY), Ok(BUSY)]
        .into_iter()
        .chain(std::iter::repeat_with(unsent).take(1_000));
    let mut backend = MockBackend::default().acquires(replies.map(|reply| (ms(1), reply)));
    backend.has_wait_queues = true;
    let (outcome, _, sent) = call(backend, &waiting(ms(2_000))).await;
    assert!(outcome.unwrap_err().is_unavailable());
    assert!((5..20).contains(&sent.len()), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn the_time_for_which_a_call_is_not_polled_is_no_part_of_an_outage() {
    // Until before the reply, and until the backoff after it.
    for polled_for in [1, 7] {
        let replies = [unsent(), unsent(), Ok(granted())].map(|reply| (ms(5), reply));
        let (_backend, manager) = MockBackend::default().acquires(replies).manager();
        let options = CallOptions::retry();
        let mut call = pin!(acquire(&manager, &options));
        assert!(timeout(ms(polled_for), call.as_mut()).await.is_err());
        sleep(ms(15_000)).await;
        assert!(call.await.is_ok(), "{polled_for}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_wakes_no_reader_behind_a_writer_of_its_process() {
    let (backend, manager) = refusing(ms(10)).manager();
    let holder = crate::manager::mock_backend::lease(&manager, &CallOptions::fail());
    let holder = LeaseHandle::new(holder, crate::manager::mock_backend::active_leases(&manager));
    let (writer, reader) = (waiting(LONG), waiting(LONG).shared());
    let calls = join_all([&reader, &reader, &writer, &reader, &reader].map(|options| acquire(&manager, options)));
    let mut calls = pin!(calls);
    assert!(timeout(ms(100), &mut calls).await.is_err());
    let before = backend.parameters.lock().unwrap().len();
    drop(holder);
    assert!(timeout(ms(5), calls).await.is_err());
    assert_eq!(backend.parameters.lock().unwrap().len() - before, 3);
}
