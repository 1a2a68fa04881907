//! `redlock://`: requests go to all servers concurrently, so an unresponsive server adds no delay.

use lock_runtime::LockManager;
use lock_tests::{RedlockGroup, SOON, TIMEOUT, eventually, spawn, within};

use crate::support::{LONG, acquire_when_available, until_no_lock_is_left};

/// Returns a manager that has its connections.
pub(crate) async fn connect(group: &RedlockGroup) -> LockManager {
    let manager = LockManager::connect(group.url()).await.unwrap();
    acquire_when_available(&manager, "warm-up")
        .await
        .release()
        .await
        .unwrap();
    until_no_lock_is_left(&group.members).await;
    manager
}

/// Freezes all, begins `call`, and waits until each member was sent something about `key` once
/// more.
async fn assert_sent_to_all<T: Send + 'static>(
    group: &RedlockGroup,
    key: &str,
    call: impl Future<Output = T> + Send + 'static,
) -> T {
    let members = 0..group.members.len();
    let sent = |member: usize| group.proxy(member).requests_with(key);
    let before: Vec<_> = members.clone().map(sent).collect();
    members.clone().for_each(|member| group.proxy(member).freeze());
    let call = spawn(call);
    eventually("all are asked though none has answered", SOON, async || {
        members.clone().all(|member| sent(member) > before[member])
    })
    .await;
    members.for_each(|member| group.proxy(member).thaw());
    within(SOON, "the answer", call).await.unwrap()
}

#[tokio::test]
async fn requests_reach_all_servers_before_any_reply() {
    let group = RedlockGroup::behind_proxies(5);
    let (manager, key) = (connect(&group).await, "job");
    // Waits, so that an attempt that timed out on a loaded machine is retried.
    let acquire = manager.lock(key).ttl(LONG).wait(TIMEOUT).acquire();
    let guard = assert_sent_to_all(&group, key, acquire).await.unwrap();
    eventually("every member has it", TIMEOUT, async || {
        group.with_key(&format!("lock:{key}")).len() == 5
    })
    .await;
    assert_sent_to_all(&group, key, guard.release()).await.unwrap();
    until_no_lock_is_left(&group.members).await;
}

#[tokio::test]
async fn a_member_that_hangs_costs_calls_nothing() {
    let group = RedlockGroup::start(5);
    let manager = connect(&group).await;
    group.members[2].pause();
    // A call that waited for the hung server would take a second, so fifty would time out.
    let calls = async {
        for number in 0..50 {
            let request = manager.lock(format!("job:{number}")).ttl(LONG);
            request.run(async {}).await.unwrap();
        }
    };
    within(TIMEOUT, "fifty calls, one after the other", calls).await;
    group.members[2].resume();
    until_no_lock_is_left(&group.members).await;
}
