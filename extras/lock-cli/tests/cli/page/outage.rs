//! The page while its server is away, and after that.

use fantoccini::Client;
use lock_runtime::LockManager;
use lock_tests::{Backend, RedisServer, TIMEOUT, eventually, on_each_server};
use serde_json::{Value, json};

use super::{run_script, serve_url, text, until_in, until_shown};
use crate::browser::Browser;
use crate::served::{post_json, snapshot};
use crate::support::lead;

/// Describes the warning, the leader's row, the buttons, and the text for "no problems".
async fn looks(page: &Client) -> Value {
    let script = "const warning = document.getElementById('trouble'), box = warning.getBoundingClientRect();
        const leader = document.querySelector('.status.fine');
        const [red, green] = leader ? getComputedStyle(leader).color.match(/\\d+/g).map(Number) : [];
        return {
            warns_in_view: warning.contains(document.elementFromPoint(box.left + 5, box.top + 5)),
            is_green: green > red,
            has_active_button: document.querySelector('button:enabled') !== null,
            problems: getComputedStyle(document.getElementById('problems'), '::after').content.slice(1, -1),
        }";
    run_script(page, script).await
}

async fn until_looks(page: &Client, expected: &Value) {
    eventually(&expected.to_string(), TIMEOUT, async || looks(page).await == *expected).await;
}

/// The page polls once a second, so this checks "within 3 s" in a way that a busy machine passes.
async fn assert_shown_within_three_polls(page: &Client, what: &str) {
    let script = "const [what, done] = arguments, send = fetch;
        let polls = 0;
        window.fetch = (...request) => {
            polls += 1;
            return send(...request);
        };
        const timer = setInterval(() => {
            const isCurrent = document.getElementById('trouble').hidden && document.body.innerText.includes(what);
            if (!isCurrent && polls <= 3) return;
            clearInterval(timer);
            done(isCurrent || document.body.innerText);
        }, 50);";
    assert_eq!(page.execute_async(script, vec![what.into()]).await.unwrap(), true);
}

#[on_each_server]
#[tokio::test(flavor = "multi_thread")]
async fn page_is_stale_during_outage_and_current_soon_after(backend: Backend) {
    let current = json!({"warns_in_view": false, "is_green": true, "has_active_button": true, "problems": "None"});
    let stale = json!({"warns_in_view": true, "is_green": false, "has_active_button": false, "problems": "Unknown"});
    let mut server = backend.start();
    let url = server.url();
    let locks = LockManager::connect(&url).await.unwrap();
    let leader = lead(locks.election("projector"));
    let mut guards = Vec::new();
    for id in 0..20 {
        guards.push(locks.lock(format!("order:{id}")).acquire().await.unwrap());
    }
    let served = serve_url(&url, &["--allow-changes"]);
    let browser = Browser::start(1000, 800, "light").await;
    let page = &browser.client;
    page.goto(&served.url).await.unwrap();
    until_shown(page, "Held: 21").await;
    until_looks(page, &current).await;
    assert!(!text(page).await.contains("This data is stale"));
    assert_eq!(run_script(page, "scrollTo(0, 1000); return scrollY").await, 1_000);

    server.pause();
    until_looks(page, &stale).await;
    until_in(page, "trouble", " s ago. This data is stale").await;
    // This read waits for the silent server, and then succeeds. That must not delay the next one.
    assert_eq!(post_json(&served, "state", &json!("order:")).0, 504);
    server.resume();
    assert_eq!(snapshot(&served, "order:")["pause_seconds"], 0);
    assert_shown_within_three_polls(page, "Held: 21").await;
    until_looks(page, &current).await;

    leader.abort();
    server.kill();
    until_in(page, "trouble", "This data is stale: lock backend unavailable").await;
    assert_eq!(looks(page).await, stale);
    page.refresh().await.unwrap();
    until_in(page, "trouble", "No data yet: lock backend unavailable").await;
    assert_eq!(looks(page).await, stale);
    assert!(!text(page).await.contains("Held: "));

    server.restart_empty();
    let locks = LockManager::connect(&url).await.unwrap();
    for id in 0..5 {
        guards.push(locks.lock(format!("new:{id}")).acquire().await.unwrap());
    }
    assert_shown_within_three_polls(page, "Held: 5").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_that_arrives_late_is_old() {
    let server = RedisServer::start();
    let served = serve_url(&server.url(), &[]);
    let browser = Browser::start(1000, 800, "light").await;
    let page = &browser.client;
    page.goto(&served.url).await.unwrap();
    until_shown(page, "Held: 0").await;
    // An hour passes between each response and its arrival, as behind an open question.
    let delay_responses = "const send = fetch, now = Date.now;
        let delay = 0;
        Date.now = () => now() + delay;
        window.fetch = (...request) => send(...request).finally(() => delay += 3600 * 1000);";
    run_script(page, delay_responses).await;
    until_in(page, "trouble", "Read 1 h ago.").await;
}
