//! `redlock://`: requests go to all servers concurrently, so an unresponsive server adds no delay.

use lock_tests::{RedlockGroup, SOON, TIMEOUT, eventually, spawn, within};

use crate::support::{LONG, until_lock_is_on, until_no_lock_is_left, warm_manager};

/// Freezes all servers, starts `call`, and asserts that each server is sent a request for `key`.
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
    eventually("each server is sent a request", SOON, async || {
        members.clone().all(|member| sent(member) > before[member])
    })
    .await;
    members.for_each(|member| group.proxy(member).thaw());
    within(SOON, "the call", call).await.unwrap()
}

#[tokio::test]
async fn requests_reach_all_servers_before_any_reply() {
    let group = RedlockGroup::behind_proxies(5);
    let (manager, key) = (warm_manager(&group).await, "job");
    // The call may wait, so that an attempt that timed out on a busy machine is retried.
    let acquire = manager.lock(key).ttl(LONG).wait(TIMEOUT).acquire();
    let guard = assert_sent_to_all(&group, key, acquire).await.unwrap();
    until_lock_is_on(&group, &[0, 1, 2, 3, 4]).await;
    assert_sent_to_all(&group, key, guard.release()).await.unwrap();
    until_no_lock_is_left(&group.members).await;
}
