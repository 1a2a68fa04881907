//! What the compile errors tell a user to write, written and run. `../main.rs` checks that each
//! example of a recorded message is in this file.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::jobs::{JobId, Outcome, Queued};
use lock_runtime::{DefaultGuard, Key, LockError, LockManager, Skipped, distributed_lock, key};
use tokio::time::sleep;

const PREFIX: &str = "shop";
const SECOND: Duration = Duration::from_secs(1);

fn manager() -> (LockManager, DefaultGuard) {
    let locks = LockManager::in_memory();
    let default = locks.set_default();
    (locks, default)
}

/// Asserts that `call` needs the lock `key`.
async fn assert_locks(key: &str, call: impl Future<Output = Result<(), LockError>>) {
    let _held = LockManager::current().unwrap().lock(key).acquire().await.unwrap();
    assert!(call.await.expect_err(key).is_conflict(), "{key}");
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Order {
    id: String,
}

impl Order {
    fn lock_keys(&self) -> Vec<Key> {
        vec![key!("order:<self.id>")]
    }

    fn checked_keys(&self) -> Result<Vec<Key>, LockError> {
        self.lock_keys().first().ok_or(LockError::conflict("order"))?;
        Ok(self.lock_keys())
    }
}

/// Declares functions that only take their locks.
macro_rules! locked {
    ($($(#[$attribute:meta])+ fn $name:ident $parameters:tt;)*) => {$(
        $(#[$attribute])+
        async fn $name $parameters -> Result<(), LockError> {
            Ok(())
        }
    )*};
}

#[tokio::test]
async fn all_ways_to_build_a_key_encode_its_values() {
    locked! {
        #[distributed_lock(key = "order:<id>")]
        fn template(id: &str);
        #[distributed_lock(key = "order:<order.id>")]
        fn field(order: &Order);
        #[distributed_lock(key = "order:<path.display()>")]
        fn method(path: &Path);
        #[distributed_lock(key = { let id = id.trim_matches('*'); key!("order:<id>") })]
        fn computed(id: &str);
        #[distributed_lock(keys = ids.iter().map(|id| key!("order:<id>")))]
        fn batch(ids: &[&str]);
        #[distributed_lock(keys = order.lock_keys())]
        fn list(order: &Order);
        #[distributed_lock(keys = order.checked_keys()?)]
        fn fallible_list(order: &Order);
        #[distributed_lock(key = key!("file:<path>"))]
        fn key_macro(path: &str);
        #[distributed_lock(key = key!("<PREFIX>:<id>"))]
        fn constant(id: &str);
        #[distributed_lock(key = "<id>:<name>")]
        fn separated(id: &str, name: &str);
        #[distributed_lock(key = ["account:<from>", "account:<to>"])]
        fn several(from: u64, to: &str);
    }
    let _default = manager();
    let id = "A/12";
    let order = Order { id: id.to_owned() };
    assert_locks("order:A%2F12", template(id)).await;
    assert_locks("order:A%2F12", field(&order)).await;
    assert_locks("order:A%2F12", method(Path::new(id))).await;
    assert_locks("order:A%2F12", computed("*A/12")).await;
    assert_locks("order:A%2F12", batch(&["B", id])).await;
    assert_locks("order:A%2F12", list(&order)).await;
    assert_locks("order:A%2F12", fallible_list(&order)).await;
    assert_locks("file:A%2F12", key_macro(id)).await;
    assert_locks("shop:A%2F12", constant(id)).await;
    assert_locks("A%2F12:b", separated(id, "b")).await;
    assert_locks("account:A%2F12", several(1, id)).await;
}

#[tokio::test]
#[allow(clippy::literal_string_with_formatting_args, reason = "the braces are meant")]
async fn literal_text_stays_as_it_is_written() {
    locked! {
        #[distributed_lock(key = Key::from("{_shop}:orders"))]
        fn alone(_shop: &str);
        #[distributed_lock(key = key!("{_shop}:order:<id>"))]
        fn beside_placeholder(_shop: &str, id: &str);
        #[distributed_lock(key = "<<order>>")]
        fn brackets();
    }
    let _default = manager();
    assert_locks("{_shop}:orders", alone("berlin")).await;
    assert_locks("{_shop}:order:A%2F12", beside_placeholder("berlin", "A/12")).await;
    assert_locks("<order>", brackets()).await;
}

#[tokio::test(start_paused = true)]
async fn permits_below_queue_limit_the_jobs_that_run_together() {
    static RUNNING: AtomicU32 = AtomicU32::new(0);
    static MOST: AtomicU32 = AtomicU32::new(0);

    #[distributed_lock(key = "export:<id>", on_conflict = "queue")]
    #[distributed_lock(key = "exports", permits = 4, on_conflict = "retry")]
    async fn export(id: u64) -> Result<(), LockError> {
        MOST.fetch_max(RUNNING.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        sleep(SECOND).await;
        RUNNING.fetch_sub(1, Ordering::SeqCst);
        Ok(())
    }
    let (locks, _default) = manager();
    for id in 0..10 {
        locks.queue().enqueue(export(id)).await.unwrap();
    }
    assert_eq!(locks.worker().run_until_idle().await.unwrap().failures(), []);
    assert_eq!(MOST.load(Ordering::SeqCst), 4);
}

#[tokio::test(start_paused = true)]
async fn once_above_a_list_gives_a_concurrent_repeat_the_first_result() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    #[distributed_lock(key = "transfer:<request_id>", on_conflict = "retry", once = "24h", fingerprint = (from, to))]
    #[distributed_lock(key = ["account:<from>", "account:<to>"])]
    async fn transfer(request_id: &str, from: u64, to: u64) -> Result<u32, LockError> {
        sleep(SECOND).await;
        Ok(RUNS.fetch_add(1, Ordering::SeqCst))
    }
    let _default = manager();
    let receipts = tokio::try_join!(transfer("a", 1, 2), transfer("a", 1, 2));
    assert_eq!(receipts.unwrap(), (0, 0));
}

#[tokio::test]
async fn fingerprints_tell_requests_apart() {
    locked! {
        #[distributed_lock(key = "json", once = "24h", fingerprint = *value)]
        fn json(value: axum::Json<u64>);
        #[distributed_lock(key = "bytes", once = "24h", fingerprint = *value)]
        fn bytes(value: axum::body::Bytes);
        #[distributed_lock(key = "tuple", once = "24h", fingerprint = (cents, note))]
        fn tuple(cents: u64, note: String);
        #[distributed_lock(key = "whole", once = "24h", fingerprint = request, formerly = "shop::old_name")]
        fn whole(request: Order);
    }
    let _default = manager();
    let calls = async |number: u64| {
        [
            json(axum::Json(number)).await,
            bytes(number.to_string().into()).await,
            tuple(1, number.to_string()).await,
            whole(Order { id: number.to_string() }).await,
        ]
    };
    for result in [calls(1).await, calls(1).await].into_iter().flatten() {
        result.unwrap();
    }
    for result in calls(2).await {
        assert!(matches!(result, Err(LockError::ResultMismatch { .. })), "{result:?}");
    }
}

#[tokio::test]
async fn limits_that_the_messages_name_are_accepted_at_run_time() {
    locked! {
        #[distributed_lock(key = "a", ttl = "100ms", renew = "50ms", max_hold = "100ms", on_lost = "continue")]
        fn shortest();
        #[distributed_lock(
            key = "b",
            ttl = "100years",
            max_hold = "100years",
            hold_at_least = "100years",
            once = "100years",
            on_conflict = "retry",
            wait = "100years",
            backoff = "20ms..500ms",
        )]
        fn longest();
        #[distributed_lock(key = "c", renew = "3s", max_hold = "1years 1months 1weeks 1days 1h 1m 1s 1ms 1us 1ns")]
        fn all_units();
    }
    let _default = manager();
    // A stall of the machine can outlast that ttl.
    assert!(
        shortest()
            .await
            .err()
            .is_none_or(|error| error.is_lost() || error.is_unavailable())
    );
    longest().await.unwrap();
    all_units().await.unwrap();
}

struct Shop {
    locks: LockManager,
}

impl AsRef<LockManager> for Shop {
    fn as_ref(&self) -> &LockManager {
        &self.locks
    }
}

impl Shop {
    #[distributed_lock(key = "order", manager = self.locks)]
    async fn ship(&self) -> Result<(), LockError> {
        Ok(())
    }
}

#[tokio::test]
async fn each_form_of_manager_is_used() {
    locked! {
        #[distributed_lock(key = "order", manager = *state)]
        fn with_axum(state: axum::extract::State<LockManager>);
        // This dereferences as actix-web's `Data` does.
        #[distributed_lock(key = "order", manager = *state)]
        fn with_data(state: axum::Extension<Arc<LockManager>>);
        #[distributed_lock(key = "order", manager = shop)]
        fn with_own_type(shop: &Shop);
    }
    let (locks, _default) = manager();
    let shop = Shop { locks: locks.clone() };
    assert_locks("order", shop.ship()).await;
    assert_locks("order", with_own_type(&shop)).await;
    assert_locks("order", with_axum(axum::extract::State(locks.clone()))).await;
    assert_locks("order", with_data(axum::Extension(Arc::new(locks)))).await;
}

#[tokio::test]
async fn service_with_one_node_keeps_a_manager_in_memory() {
    let configured: Option<LockManager> = std::hint::black_box(None);
    let locks = configured.unwrap_or_else(LockManager::in_memory);
    let shop = Shop { locks };
    let _held = shop.locks.lock("order").acquire().await.unwrap();
    assert!(shop.ship().await.unwrap_err().is_conflict());
}

#[derive(Debug, thiserror::Error)]
enum ShopError {
    #[error("{0}")]
    Locked(String),
    #[error(transparent)]
    Lock(#[from] lock_runtime::LockError),
}

#[derive(Debug, PartialEq)]
enum Reply {
    Done,
    Skipped,
    Queued,
}

impl Skipped for Reply {
    fn skipped() -> Self {
        Self::Skipped
    }
}

impl Queued for Reply {
    fn queued(_: JobId) -> Self {
        Self::Queued
    }
}

#[tokio::test]
async fn return_types_report_a_held_lock() {
    #[distributed_lock(key = "order", error = |error| ShopError::Locked(error.to_string()))]
    async fn with_closure() -> Result<(), ShopError> {
        Ok(())
    }
    #[distributed_lock(key = "order")]
    async fn with_variant() -> Result<(), ShopError> {
        Ok(())
    }
    #[distributed_lock(key = "order", on_conflict = "skip")]
    async fn optional() -> Result<Option<u64>, LockError> {
        Ok(Some(1))
    }
    #[distributed_lock(key = "order", on_conflict = "skip")]
    async fn skipped() -> Result<Reply, LockError> {
        Ok(Reply::Done)
    }
    #[distributed_lock(key = "order", on_conflict = "queue")]
    async fn outcome() -> Result<lock_runtime::jobs::Outcome<u64>, LockError> {
        Ok(Outcome::Done(1))
    }
    #[distributed_lock(key = "order", on_conflict = "queue")]
    async fn queued() -> Result<Reply, LockError> {
        Ok(Reply::Done)
    }
    let (locks, _default) = manager();
    let _held = locks.lock("order").acquire().await.unwrap();
    assert!(matches!(with_closure().await, Err(ShopError::Locked(_))));
    assert!(matches!(with_variant().await, Err(ShopError::Lock(_))));
    assert_eq!(optional().await.unwrap(), None);
    assert_eq!(skipped().await.unwrap(), Reply::Skipped);
    assert!(!matches!(outcome().await.unwrap(), Outcome::Done(_)));
    assert_eq!(queued().await.unwrap(), Reply::Queued);
}

#[tokio::test(start_paused = true)]
async fn on_timeout_runs_the_body_beside_a_holder() {
    #[distributed_lock(key = "prices", on_conflict = "retry", wait = "1s", on_timeout = "run")]
    async fn fill() -> Result<bool, LockError> {
        Ok(lock_runtime::current().is_some())
    }
    let (locks, _default) = manager();
    assert!(fill().await.unwrap());
    let _held = locks.lock("prices").acquire().await.unwrap();
    assert!(!fill().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn on_timeout_skips_above_once_and_in_a_function_that_a_job_calls() {
    #[distributed_lock(key = "sync", on_conflict = "retry", wait = "1s", on_timeout = "skip")]
    #[distributed_lock(key = "receipt", once = "24h")]
    async fn sync() -> Result<Option<u8>, LockError> {
        Ok(Some(1))
    }
    #[distributed_lock(key = "syncs", on_conflict = "queue")]
    async fn sync_later() -> Result<(), LockError> {
        sync().await.map(|synced| assert_eq!(synced, None))
    }
    let (locks, _default) = manager();
    let held = locks.lock("sync").acquire().await.unwrap();
    locks.queue().enqueue(sync_later()).await.unwrap();
    assert_eq!(locks.worker().run_until_idle().await.unwrap().done(), 1);
    drop(held);
    assert_eq!(sync().await.unwrap(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn compensation_gets_the_parameter() {
    #[distributed_lock(key = "order:<id>", max_hold = "1s", compensate = refund(id))]
    async fn ship(id: u64) -> Result<u64, LockError> {
        std::future::pending().await
    }
    async fn refund(id: u64) -> Result<u64, LockError> {
        sleep(SECOND).await;
        Ok(id)
    }
    let _default = manager();
    assert_eq!(ship(7).await.unwrap(), 7);
}

/// Lists the jobs that have run.
#[derive(Default)]
struct Db(Mutex<Vec<String>>);

struct Other(Arc<Db>);

trait Log: Send + Sync {
    fn log(&self, line: &str);
}

impl Log for Db {
    fn log(&self, line: &str) {
        self.0.lock().unwrap().push(line.to_owned());
    }
}

struct S;

struct Inventory<R>(R, Arc<Db>);

impl Inventory<S> {
    #[distributed_lock(key = "jobs", on_conflict = "queue")]
    async fn count(self: &Inventory<self::S>) -> Result<(), LockError> {
        self.1.log("method");
        Ok(())
    }
}

const fn default_limit() -> u32 {
    10
}

#[tokio::test(start_paused = true)]
#[allow(clippy::ptr_arg, reason = "a worker finds a state by its owned type")]
async fn worker_runs_each_form_of_job() {
    #[distributed_lock(key = "jobs", on_conflict = "queue", attempts = 20)]
    async fn with_arguments(
        #[state] db: &Db,
        #[serde(default = "default_limit")] limit: u32,
        #[serde(alias = "former name")] note: &str,
        order: Order,
    ) -> Result<(), LockError> {
        db.log(&format!("{limit} {note} {}", order.id));
        Ok(())
    }
    #[distributed_lock(key = "jobs", on_conflict = "queue")]
    async fn with_states(
        #[state] service: &dyn Log,
        #[state] other: &Other,
        #[state] name: &String,
    ) -> Result<(), LockError> {
        service.log(name);
        other.0.log("newtype");
        Ok(())
    }
    #[distributed_lock(
        key = "jobs",
        on_conflict = "queue",
        error = std::io::Error::other,
        retry_if = |error| error.kind() != ErrorKind::InvalidData,
    )]
    async fn invalid() -> std::io::Result<()> {
        Err(ErrorKind::InvalidData.into())
    }
    let (locks, _default) = manager();
    let queue = locks.queue();
    let db = Arc::new(Db::default());
    let service: Arc<dyn Log> = Arc::<Db>::clone(&db);
    let other = Other(Arc::clone(&db));
    let inventory = Inventory(S, Arc::clone(&db));
    let name = "trait".to_owned();
    let order = Order { id: "b".to_owned() };
    queue.enqueue(invalid()).await.unwrap();
    queue.enqueue(with_arguments(&db, 1, "a", order)).await.unwrap();
    queue.enqueue(with_states(&*service, &other, &name)).await.unwrap();
    queue.enqueue(inventory.count()).delay(SECOND).await.unwrap();
    sleep(SECOND).await;
    let worker = locks.worker().state(Arc::clone(&db)).state(service);
    let worker = worker.state(other).state(name).state(inventory);
    assert_eq!(worker.run_until_idle().await.unwrap().failures().len(), 1);
    assert_eq!(queue.counts().await.unwrap().dead, 1);
    assert_eq!(*db.0.lock().unwrap(), ["1 a b", "trait", "newtype", "method"]);
}

#[tokio::test(start_paused = true)]
async fn periodic_job_can_use_its_tick() {
    let manager = LockManager::in_memory();
    let (sender, receiver) = std::sync::mpsc::channel();
    let (period, ticks) = (60 * SECOND, &sender);
    let sweep = manager
        .schedule("sweep")
        .every(period, |tick| async move { ticks.send(tick) });
    tokio::time::timeout(period, sweep).await.unwrap_err();
    receiver.try_recv().unwrap();
}

#[tokio::test]
async fn handler_builds_its_response_from_the_cached_data_of_an_inner_function() {
    #[distributed_lock(key = "receipt", once = "24h", fingerprint = ())]
    async fn book(receipts: &AtomicU32) -> Result<u32, LockError> {
        Ok(receipts.fetch_add(1, Ordering::Relaxed))
    }
    /// Like the responses of web frameworks, it cannot be serialized.
    struct Response(String);
    async fn handler(receipts: &AtomicU32) -> Result<Response, LockError> {
        Ok(Response(book(receipts).await?.to_string()))
    }
    let _default = manager();
    let receipts = AtomicU32::new(7);
    for _ in 0..2 {
        assert_eq!(handler(&receipts).await.unwrap().0, "7");
    }
}

#[tokio::test]
async fn repeat_matches_if_its_set_is_ordered() {
    #[distributed_lock(key = "cart", once = "24h", fingerprint = items)]
    async fn buy(items: std::collections::BTreeSet<u8>) -> Result<usize, LockError> {
        Ok(items.len())
    }
    let _default = manager();
    assert_eq!(buy((0..20).collect()).await.unwrap(), 20);
    assert_eq!(buy((0..20).rev().collect()).await.unwrap(), 20);
    let mismatch = buy([1].into()).await.unwrap_err().to_string();
    assert!(
        mismatch.find("`BTreeSet`").unwrap() < mismatch.find("new key").unwrap(),
        "{mismatch}"
    );
}

#[tokio::test]
async fn state_is_no_part_of_the_request() {
    #[distributed_lock(key = "receipt:<id>", once = "24h")]
    async fn book(#[state] receipts: &AtomicU32, id: u64) -> Result<u32, LockError> {
        Ok(receipts.fetch_add(1, Ordering::Relaxed))
    }
    let _default = manager();
    assert_eq!(book(&AtomicU32::new(7), 1).await.unwrap(), 7);
    assert_eq!(book(&AtomicU32::new(8), 1).await.unwrap(), 7);
}

#[tokio::test]
async fn fingerprint_tells_requests_apart_unless_it_is_empty() {
    #[distributed_lock(key = "payment:<id>", once = "24h", fingerprint = (cents, note))]
    async fn pay(id: u64, cents: u64, note: &str) -> Result<u64, LockError> {
        Ok(cents)
    }
    #[distributed_lock(key = "refund:<id>", once = "24h", fingerprint = ())]
    async fn refund(id: u64, runs: &AtomicU32) -> Result<u32, LockError> {
        Ok(runs.fetch_add(1, Ordering::Relaxed))
    }
    let _default = manager();
    assert_eq!(pay(1, 500, "rent").await.unwrap(), 500);
    assert!(matches!(
        pay(1, 900, "rent").await,
        Err(LockError::ResultMismatch { .. })
    ));
    assert_eq!(refund(1, &AtomicU32::new(7)).await.unwrap(), 7);
    assert_eq!(refund(1, &AtomicU32::new(8)).await.unwrap(), 7);
}
