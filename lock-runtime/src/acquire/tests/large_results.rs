//! Tests which calls get a cached result with their acquire, and that the others share a fetch.

use futures_util::future::join_all;

use super::*;
use crate::manager::mock_backend::Reply;

fn copy(text: &str) -> Reply<Acquired> {
    (ms(100), Ok(Acquired::Cached(text.into())))
}

fn too_long() -> Reply<Acquired> {
    (ms(10), Ok(Acquired::LargeResult { bytes: 100_000 }))
}

fn fetched(text: &str) -> Reply<Option<String>> {
    (ms(100), Ok(Some(text.to_owned())))
}

/// Makes a call with `once` after `start` milliseconds, and returns the cached result.
async fn result_of(manager: &Arc<ManagerInner>, start: u64) -> String {
    sleep(ms(start)).await;
    let key = Key::from("k");
    let mut options = ResolvedOptions::new(&CallOptions::fail(), DEFAULT_TTL, None, &key).unwrap();
    options.accepts_result = true;
    match manager.acquirer(&key).unwrap().acquire(&key.into(), &options).await {
        Ok(Acquisition::Cached(record)) => record.to_string(),
        _ => panic!("no cached result"),
    }
}

fn limits(backend: &MockBackend) -> Vec<usize> {
    let requests = backend.parameters.lock().unwrap();
    requests.iter().map(|request| request.max_result_len.unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn call_shares_only_fetch_sent_after_it_began() {
    let backend = MockBackend::default().acquires([copy("old"), too_long(), too_long(), too_long()]);
    let (backend, manager) = backend.fetches([fetched("new")]).manager();
    let results = join_all([0, 0, 20, 40].map(|start| result_of(&manager, start))).await;
    assert_eq!(results, ["old", "old", "new", "new"]);
    let acquirer = manager.acquirer(&Key::from("k")).unwrap();
    assert!(
        acquirer.large_results.state.lock().by_name.is_empty(),
        "the result was not freed"
    );
    assert_eq!(limits(&backend), [262_144, 32_768, 21_845, 16_384]);
}

#[tokio::test(start_paused = true)]
async fn large_fetch_stays_shared_after_other_call_returns() {
    let small = (ms(10), Ok(Acquired::Cached("small".into())));
    let backend = MockBackend::default().acquires([copy("old"), small, too_long()]);
    let (backend, manager) = backend.fetches([fetched("new")]).manager();
    join_all([0, 0, 20].map(|start| result_of(&manager, start))).await;
    assert_eq!(limits(&backend)[2], 32_768);
}

#[tokio::test(start_paused = true)]
async fn call_asks_again_if_result_has_gone_before_its_fetch() {
    let backend = MockBackend::default().acquires([too_long(), copy("next")]);
    let (_, manager) = backend.fetches([(ms(10), Ok(None))]).manager();
    assert_eq!(result_of(&manager, 0).await, "next");
}
