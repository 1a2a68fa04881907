//! The page says what is held, and what each of its buttons will do and has done.

use std::error::Error;

use fantoccini::Locator;
use fantoccini::actions::{InputSource, MOUSE_BUTTON_LEFT, MouseActions, PointerAction};
use lock_runtime::{LockManager, distributed_lock};
use lock_tests::{RedisServer, TIMEOUT, eventually, spawn, until_waited_for};

use super::search::{button, keys_in, look_up};
use super::{run_script, serve, text, until_in, until_shown};
use crate::browser::Browser;
use crate::served::{Served, snapshot};
use crate::support::{SCRIPTS, dead_letter, web_1, work_until_dead};

async fn open(server: &RedisServer, width: u32) -> (Served, Browser) {
    let served = serve(server, &["--allow-changes"]);
    let browser = Browser::start(width, 800, "light").await;
    browser.client.goto(&served.url).await.unwrap();
    until_shown(&browser.client, "Held: ").await;
    (served, browser)
}

#[tokio::test(flavor = "multi_thread")]
async fn look_up_says_whether_the_key_is_held_and_release_says_whose_it_was() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    let mut guards = Vec::new();
    for key in SCRIPTS.into_iter().chain(["order:70", "customer:Anna%20Smith"]) {
        guards.push(locks.lock(key).acquire().await.unwrap());
    }
    let (_served, browser) = open(&server, 1000).await;
    let page = &browser.client;
    let shown = keys_in(page, "locks").await;
    assert!(
        SCRIPTS.iter().all(|key| shown.contains(&(*key).to_owned())),
        "{shown:?}"
    );

    look_up(page, "customer:Anna S").await;
    assert_eq!(keys_in(page, "found").await, ["customer:Anna%20Smith"]);
    look_up(page, "order:7").await;
    until_in(
        page,
        "found",
        "order:7 is not held.\n1 lock with a longer key\nLonger keys\norder:70",
    )
    .await;
    look_up(page, "order:70").await;
    until_in(page, "found", "order:70 is held.\n1 lock\norder:70").await;

    let other = LockManager::builder().url(server.url()).owner("web-2");
    let other = other.connect().await.unwrap();
    let _waiter = spawn(other.lock("order:70").wait_forever().acquire());
    until_waited_for(&locks, "order:70").await;
    button(page, "#found").await.click().await.unwrap();
    page.accept_alert().await.unwrap();
    until_in(page, "notice", "Released order:70, held by web-1.").await;
    let holder = async || locks.inspect("order:70").await.unwrap();
    eventually("the waiter's turn", TIMEOUT, async || {
        holder().await.is_some_and(|it| it.owner() == "web-2")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn button_that_has_moved_under_the_pointer_names_its_job_first() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    dead_letter(&locks, 7).await;
    let (_served, browser) = open(&server, 1000).await;
    let page = &browser.client;
    let mouse = || MouseActions::new("mouse".to_owned());
    let point = PointerAction::MoveToElement {
        element: button(page, "#dead").await,
        duration: None,
        x: 0,
        y: 0,
    };
    page.perform_actions(mouse().then(point)).await.unwrap();
    let newcomer = dead_letter(&locks, 8).await;
    until_in(page, "dead", "mail:8").await;
    let button = MOUSE_BUTTON_LEFT;
    let click = mouse().then(PointerAction::Down { button });
    page.perform_actions(click.then(PointerAction::Up { button }))
        .await
        .unwrap();
    let question = page.get_alert_text().await.unwrap();
    assert!(question.contains(&format!("mail:8 (ID {newcomer})?")), "{question}");
    page.dismiss_alert().await.unwrap();
    assert_eq!(locks.queue().counts().await.unwrap().dead, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_without_a_reply_may_have_taken_effect() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    dead_letter(&locks, 7).await;
    let (_served, browser) = open(&server, 1000).await;
    let page = &browser.client;
    button(page, "#dead").await.click().await.unwrap();
    server.pause();
    page.accept_alert().await.unwrap();
    let notice = page.find(Locator::Id("notice")).await.unwrap();
    eventually("a notice", TIMEOUT * 3, async || {
        !notice.text().await.unwrap().is_empty()
    })
    .await;
    server.resume();
    until_in(page, "notice", "may have taken effect").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_keeps_the_search_and_the_place() {
    let server = RedisServer::start();
    let locks = web_1(&server).await;
    let mut guards = Vec::new();
    for id in 0..20 {
        guards.push(locks.lock(format!("a&b #{id}")).acquire().await.unwrap());
    }
    let (served, browser) = open(&server, 500).await;
    let page = &browser.client;
    let heights = "return [...document.querySelectorAll('nav a')].every(link => link.offsetHeight >= 44)";
    assert_eq!(run_script(page, heights).await, true);
    let until_jobs_are_in_view = async || {
        until_shown(page, "Held: 20").await;
        let top = run_script(
            page,
            "return document.getElementById('queues-title').getBoundingClientRect().top",
        )
        .await;
        assert!((0.0..700.0).contains(&top.as_f64().unwrap()), "{top}");
    };
    look_up(page, "a&b #1").await;
    page.find(Locator::LinkText("Jobs"))
        .await
        .unwrap()
        .click()
        .await
        .unwrap();
    page.refresh().await.unwrap();
    until_jobs_are_in_view().await;
    until_in(page, "found", "a&b #1 is held.").await;
    assert_eq!(
        run_script(page, "return document.getElementById('key').value").await,
        "a&b #1"
    );

    page.goto("about:blank").await.unwrap();
    page.goto(&format!("{}#queues-title", served.url)).await.unwrap();
    until_jobs_are_in_view().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_trace_of_a_dead_letter_unfolds() {
    #[distributed_lock(key = "import", on_conflict = "queue", attempts = 1)]
    async fn import() -> Result<(), Box<dyn Error + Send + Sync>> {
        Err(format!("{} is no file\r\n\r\nStack backtrace:\n\t0: read\u{1b}[2J", SCRIPTS[0]).into())
    }

    let server = RedisServer::start();
    let locks = web_1(&server).await;
    work_until_dead(&locks, locks.queue().enqueue(import()).await.unwrap()).await;
    let (_served, browser) = open(&server, 1000).await;
    let page = &browser.client;
    let first = page.find(Locator::Css("#dead .alarm")).await.unwrap();
    assert_eq!(
        first.text().await.unwrap(),
        format!("failed: {} is no file", SCRIPTS[0])
    );
    assert!(!text(page).await.contains("backtrace"));
    page.find(Locator::Css("#dead summary"))
        .await
        .unwrap()
        .click()
        .await
        .unwrap();
    until_in(page, "dead", "Stack backtrace:\n    0: read\\u{1b}[2J").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn look_up_of_a_free_key_costs_few_commands() {
    let server = RedisServer::start();
    let _held = web_1(&server).await.lock("order:1").acquire().await.unwrap();
    let served = serve(&server, &[]);
    let commands = || {
        let stats = server.cli(&["INFO", "stats"]);
        let count = stats
            .lines()
            .find_map(|line| line.strip_prefix("total_commands_processed:"));
        count.unwrap().trim().parse::<u32>().unwrap()
    };
    let before = commands();
    assert_eq!(snapshot(&served, "a:b:c/d/e:f:g:h:i:j:k")["found"]["locks"]["count"], 0);
    assert!(commands() - before < 200, "{}", commands() - before);
}
