//! The page's search, problems and buttons, with more locks and dead letters than it lists.

use std::time::Duration;

use fantoccini::elements::Element;
use fantoccini::{Client, Locator};
use futures_util::future::try_join_all;
use lock_runtime::{LockGuard, LockManager};
use lock_tests::{Fixture, RedisServer, TIMEOUT, Topology, eventually, spawn, until_waited_for};
use serde_json::json;

use super::{run_script, serve, serve_url, until_in, until_shown};
use crate::browser::Browser;
use crate::served::{post_json, snapshot};
use crate::show::enqueue;
use crate::support::{add_foreign_keys, dead_letter, failing_schedule, send_mail, web_1, work_until_dead};

pub(super) async fn look_up(page: &Client, search: &str) {
    let input = page.find(Locator::Id("key")).await.unwrap();
    input.clear().await.unwrap();
    input.send_keys(&format!("{search}\n")).await.unwrap();
    until_in(page, "found-title", &format!("{search} at")).await;
}

/// Waits until a button that matches `selector` is enabled.
pub(super) async fn button(page: &Client, selector: &str) -> Element {
    let enabled = format!("{selector} button:enabled");
    page.wait().for_element(Locator::Css(&enabled)).await.unwrap()
}

/// Returns the keys in a list, as the operator would copy them.
pub(super) async fn keys_in(page: &Client, id: &str) -> Vec<String> {
    let script = format!("return [...document.querySelectorAll('#{id} .name')].map(name => name.innerText)");
    serde_json::from_value(run_script(page, &script).await).unwrap()
}

async fn hold_orders(locks: &LockManager, count: u32) -> Vec<LockGuard> {
    let orders = (0..count).map(|id| locks.lock(format!("order:{id}")).acquire());
    try_join_all(orders).await.unwrap()
}

/// Creates `count` dead letters for the key `mail:ID`.
async fn dead_letters(locks: &LockManager, id: u32, count: u32) {
    let queue = locks.queue();
    for _ in 1..count {
        queue.enqueue(send_mail(locks, id)).await.unwrap();
    }
    work_until_dead(locks, queue.enqueue(send_mail(locks, id)).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn phone_finds_and_releases_locks_that_are_not_listed() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    // All of these are old, and the stuck one is the youngest of them.
    let hold_old = "for id = 1, 315 do redis.call('SET', 'lock:order:' .. id, ARGV[1] .. (1000 + id), 'EX', 600) end";
    let value = "00000000-0000-4000-8000-000000000001 web-9\tpack\t170000000";
    server.cli(&["EVAL", hold_old, "0", value]);
    spawn(locks.lock("order:315").wait(TIMEOUT * 10).acquire());
    until_waited_for(&locks, "order:315").await;
    let billing = LockManager::builder().url(server.url()).namespace("billing:");
    let billing = billing.connect().await.unwrap();
    let mut guards = vec![billing.lock("backup").acquire().await.unwrap()];
    for key in ["backup", "trail", "trail ", "two  spaces", "tab\there\u{202e}"] {
        guards.push(locks.lock(key).acquire().await.unwrap());
    }
    let served = serve(&server, &["--allow-changes"]);
    let browser = Browser::start(500, 800, "light").await;
    let page = &browser.client;
    page.goto(&served.url).await.unwrap();
    until_shown(page, "Held: 321 (the 200 oldest)").await;
    assert!(!keys_in(page, "locks").await.contains(&"order:315".to_owned()));
    assert_eq!(keys_in(page, "problems").await, ["order:315"]);
    button(page, "#problems").await;

    // Each link is in view wherever the previous one has led.
    for (link, id) in [("Jobs", "queues-title"), ("Held", "locks-title"), ("Search", "key")] {
        let is_in_view = "const target = arguments[0], box = target.getBoundingClientRect();
            return target.contains(document.elementFromPoint(box.left + 5, box.top + 5))";
        let is_in_view = async |element: &Element| page.execute(is_in_view, vec![json!(element)]).await.unwrap();
        let link = page.find(Locator::LinkText(link)).await.unwrap();
        let target = page.find(Locator::Id(id)).await.unwrap();
        assert_eq!(is_in_view(&link).await, true, "{id}");
        assert_eq!(is_in_view(&target).await, false, "{id}");
        link.click().await.unwrap();
        assert_eq!(is_in_view(&target).await, true, "{id}");
    }
    let capitals = run_script(page, "return document.getElementById('key').autocapitalize").await;
    assert_eq!(capitals, "none");

    look_up(page, "order:31").await;
    until_in(page, "found-notes", "7 locks (1 with exactly this key)").await;
    assert_eq!(keys_in(page, "found").await[..2], ["order:31", "order:310"]);
    look_up(page, "t").await;
    let mut copied = keys_in(page, "found").await;
    copied.sort();
    assert_eq!(copied, [r"tab\there\u{202e}", "trail", "trail ", "two  spaces"]);
    for key in ["two  spaces", "trail ", &copied[0]] {
        look_up(page, key).await;
        assert_eq!(keys_in(page, "found").await, [key]);
        until_in(page, "found-items", "web-1").await;
    }
    button(page, "#found").await.click().await.unwrap();
    page.accept_alert().await.unwrap();
    until_in(page, "found", "No held lock begins with this text.").await;
    assert!(keys_in(page, "found").await.is_empty());
    assert!(locks.inspect("tab\there\u{202e}").await.unwrap().is_none());

    look_up(page, "backup").await;
    for (row, namespace) in [(1, "billing:"), (2, "lock:")] {
        button(page, &format!("#found li:nth-child({row})"))
            .await
            .click()
            .await
            .unwrap();
        let question = page.get_alert_text().await.unwrap();
        assert!(question.contains(&format!("Namespace: {namespace}")), "{question}");
        page.dismiss_alert().await.unwrap();
    }
    // The result also follows a change that the page has not made.
    guards.swap_remove(0).release().await.unwrap();
    eventually("one is left", TIMEOUT, async || keys_in(page, "found").await.len() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn search_counts_dead_letters_and_finds_one_to_retry() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    dead_letter(&locks, 8).await;
    dead_letters(&locks, 7, 115).await;
    let latest = dead_letter(&locks, 70).await;
    let served = serve(&server, &["--allow-changes"]);
    let browser = Browser::start(1000, 800, "light").await;
    let page = &browser.client;
    page.goto(&served.url).await.unwrap();
    until_shown(page, "Dead letters: 117 (the 100 latest)").await;

    button(page, "#dead").await.click().await.unwrap();
    page.accept_alert().await.unwrap();
    until_in(
        page,
        "notice",
        &format!("send_mail mail:70 in namespace lock: (ID {latest})"),
    )
    .await;
    until_shown(page, "Dead letters: 116").await;
    assert_eq!(locks.queue().counts().await.unwrap().due, 1);

    look_up(page, "mail:7").await;
    until_in(page, "found-notes", "115 dead letters (100 listed) · 1 unfinished job").await;
    look_up(page, "mail:8").await;
    button(page, "#found").await.click().await.unwrap();
    page.accept_alert().await.unwrap();
    until_in(page, "notice", "mail:8").await;
    until_in(page, "found-notes", "1 unfinished job").await;

    // A large server is read less often, which the page says, but its buttons still work.
    add_foreign_keys(&server, 200_000);
    let trouble = page.find(Locator::Id("trouble")).await.unwrap();
    // On a busy machine, one scan of these keys can take half a minute.
    eventually("the page explains its pauses", TIMEOUT * 4, async || {
        let text = trouble.text().await.unwrap();
        text.contains(" ago. The server has so much data")
    })
    .await;
    button(page, "#dead").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_covers_all_nodes_of_cluster() {
    let fixture = Fixture::remote(Topology::Cluster, Duration::ZERO).await;
    let locks = fixture.manager();
    dead_letters(locks, 7, 2).await;
    enqueue(locks, 70).await;
    let schedule = failing_schedule(locks, "mail:digest");
    let _guards = hold_orders(locks, 230).await;
    let _youngest = locks.lock("order:1000").acquire().await.unwrap();
    let served = serve_url(fixture.url(), &["--allow-changes"]);
    eventually("the schedule has failed twice", TIMEOUT, async || {
        let state = snapshot(&served, "mail:");
        state["found"]["schedules"]["rows"][0]["attempts"] == 2 && state["lock_count"] == 231
    })
    .await;
    schedule.abort();

    let found = &snapshot(&served, "mail:")["found"];
    assert_eq!([&found["dead_letters"]["count"], &found["jobs"]["count"]], [2, 1]);
    assert_eq!(
        post_json(&served, "retry", &found["dead_letters"]["rows"][0]["target"]).0,
        204
    );
    assert_eq!(locks.queue().counts().await.unwrap().dead, 1);

    let paid = locks
        .lock("payment:1")
        .fingerprint(())
        .run_once(TIMEOUT * 10, async { Ok::<_, ()>(()) });
    paid.await.unwrap().unwrap();
    assert_eq!(snapshot(&served, "payment:1")["found"]["results"]["count"], 1);

    assert_eq!(snapshot(&served, "order:")["found"]["locks"]["count"], 231);
    let state = snapshot(&served, "order:1000");
    assert_eq!(state["locks"].as_array().unwrap().len(), 200);
    let target = &state["found"]["locks"]["rows"][0]["target"];
    assert_eq!(post_json(&served, "release", target).0, 204);
    assert!(locks.inspect("order:1000").await.unwrap().is_none());
    assert_eq!(post_json(&served, "release", target).0, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_needs_no_permission_for_channels() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    dead_letter(&locks, 7).await;
    server.cli(&[
        "ACL",
        "SETUSER",
        "operator",
        "on",
        ">secret",
        "+@all",
        "~*",
        "resetchannels",
    ]);
    let served = serve_url(&server.url_with("operator:secret@", ""), &["--allow-changes"]);
    let target = &snapshot(&served, "")["dead_letters"][0]["target"];
    let (status, answer) = post_json(&served, "retry", target);
    assert_eq!(locks.queue().counts().await.unwrap().due, 1, "{answer}");
    assert_eq!(status, 204, "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn search_takes_a_namespace_and_finds_what_show_finds() {
    let server = RedisServer::start();
    let nested = LockManager::builder().url(server.url()).namespace("lock:eu:");
    let nested = nested.connect().await.unwrap();
    let _nested = nested.lock("1").acquire().await.unwrap();
    // The scan takes this lock for the key `2` of the nested namespace.
    let locks = web_1(&server).await;
    let _held = locks.lock("eu:2").acquire().await.unwrap();
    let _orders = hold_orders(&locks, 2).await;
    let served = serve(&server, &[]);
    for (search, count) in [("eu:2", 1), ("lock:eu:2", 1), ("lock:", 2)] {
        let found = &snapshot(&served, search)["found"];
        assert_eq!(found["locks"]["count"], count, "{found}");
        assert_eq!(found["warnings"], json!([]), "{search}");
    }
}
