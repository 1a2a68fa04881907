//! Tests that concurrent calls share the fetch of a large cached result.

use futures_util::future::join_all;

use super::*;
use crate::manager::mock_backend::Reply;

fn copy(text: &str) -> Reply<Acquired> {
    (ms(100), Ok(Acquired::Cached(Some(text.into()))))
}

fn too_long() -> Reply<Acquired> {
    (ms(10), Ok(Acquired::Cached(None)))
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

#[tokio::test(start_paused = true)]
async fn call_shares_only_fetch_sent_after_it_began() {
    let replies = [copy("old"), too_long(), too_long(), too_long(), copy("new")];
    let (backend, manager) = MockBackend::default().acquires(replies).manager();
    let results = join_all([0, 0, 20, 40].map(|start| result_of(&manager, start))).await;
    assert_eq!(results, ["old", "old", "new", "new"]);
    let acquirer = manager.acquirer(&Key::from("k")).unwrap();
    assert!(
        acquirer.large_results.by_name.lock().is_empty(),
        "the result was not freed"
    );
    let requests = backend.parameters.lock().unwrap();
    let limits = requests.iter().map(|request| request.max_result_len.unwrap());
    assert!(limits.eq([usize::MAX, 4_096, 4_096, 4_096, usize::MAX]));
}

#[tokio::test(start_paused = true)]
async fn large_fetch_stays_shared_after_other_call_returns() {
    let small = (ms(10), Ok(Acquired::Cached(Some("small".into()))));
    let replies = [copy("old"), small, too_long(), copy("new")];
    let (backend, manager) = MockBackend::default().acquires(replies).manager();
    join_all([0, 0, 20].map(|start| result_of(&manager, start))).await;
    assert_eq!(backend.parameters.lock().unwrap()[2].max_result_len, Some(4_096));
}
