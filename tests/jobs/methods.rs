//! Queued methods, borrowed parameters, and what a worker supplies.

use std::marker::PhantomData;
use std::path::Path;
use std::sync::{Arc, Mutex};

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::each_backend;

use crate::support::{WorkerTask, get_job, hold, until_done};

struct Orders {
    locks: LockManager,
    log: Mutex<Vec<String>>,
}

/// It is not `Clone`.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Address(String);

impl Orders {
    fn new(locks: &LockManager) -> Arc<Self> {
        Arc::new(Self {
            locks: locks.clone(),
            log: Mutex::default(),
        })
    }

    fn note(&self, text: String) -> Result<(), LockError> {
        self.log.lock().unwrap().push(text);
        Ok(())
    }

    #[distributed_lock(key = "order:<id>", on_conflict = "queue", manager = self.locks)]
    async fn ship(
        self: &Orders,
        id: u64,
        note: &str,
        items: &[u8],
        to: &Address,
        label: &Path,
    ) -> Result<(), LockError> {
        self.note(format!("ship {note} {items:?} {to:?} {label:?}"))
    }
}

/// The traits are not in scope where they are implemented.
mod ports {
    use lock_runtime::LockError;

    pub(super) trait Billing {
        type Error;
        async fn bill(&self, id: u64) -> Result<(), Self::Error>;
    }

    #[async_trait::async_trait]
    pub(super) trait Mailing: Send + Sync {
        async fn mail(&self, id: u64, text: &str, sender: &char) -> Result<(), LockError>;
    }
}

impl ports::Billing for Orders {
    type Error = LockError;

    #[distributed_lock(key = "order:<id>", on_conflict = "queue", manager = self.locks)]
    async fn bill(self: &Orders, id: u64) -> Result<(), Self::Error> {
        self.note("bill".to_owned())
    }
}

mod elsewhere {
    use lock_runtime::{LockError, distributed_lock};

    #[async_trait::async_trait]
    impl super::ports::Mailing for super::Orders {
        #[distributed_lock(key = "order:<id>", on_conflict = "queue", manager = self.locks, retry_if = LockError::is_conflict)]
        async fn mail(
            self: &super::Orders,
            id: u64,
            #[serde(default)] text: &str,
            #[state] sender: &char,
        ) -> Result<(), LockError> {
            self.note(format!("mail {text} from {sender}"))
        }
    }
}

#[tokio::test]
async fn inherent_and_trait_methods_run_on_value_of_worker() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let (caller, of_worker) = (Orders::new(locks), Orders::new(fixture.another_manager()));
        let guard = hold(locks, 7).await;
        caller
            .ship(7, "fragile", &[1, 2], &Address("Oslo".into()), Path::new("a.pdf"))
            .await
            .unwrap();
        ports::Billing::bill(&*caller, 7).await.unwrap();
        let mailing: &dyn ports::Mailing = &*caller;
        let last = locks.queue().enqueue(mailing.mail(7, "thanks", &'c')).await.unwrap();
        let job = get_job(locks, last).await;
        assert_eq!(job.function(), Some("jobs::methods::elsewhere::Orders::mail"));
        assert_eq!(job.arguments(), r#"{"id":7,"text":"thanks"}"#);
        guard.release().await.unwrap();

        let worker = WorkerTask::start(of_worker.locks.worker().state(Arc::clone(&of_worker)).state('w'));
        until_done(locks, last).await;
        worker.stop().await;
        let expected = [
            r#"ship fragile [1, 2] Address("Oslo") "a.pdf""#,
            "bill",
            "mail thanks from w",
        ];
        assert_eq!(*of_worker.log.lock().unwrap(), expected);
        assert!(caller.log.lock().unwrap().is_empty());
    })
    .await;
}

struct Table<T>(PhantomData<T>);

impl Table<u8> {
    #[distributed_lock(
        key = "table",
        on_conflict = "queue",
        formerly = "jobs::List<std::primitive::u8>::fill"
    )]
    async fn fill(self: &Table<u8>) -> Result<(), LockError> {
        Ok(())
    }
}

impl Table<Vec<&'static str>> {
    #[distributed_lock(key = "table", on_conflict = "queue")]
    async fn fill(self: &Table<Vec<&'static str>>) -> Result<(), LockError> {
        Ok(())
    }
}

#[tokio::test]
async fn path_of_method_has_type_arguments() {
    let locks = LockManager::in_memory();
    let (bytes, lists) = (Table::<u8>(PhantomData), Table::<Vec<&str>>(PhantomData));
    let first = locks.queue().enqueue(bytes.fill()).await.unwrap();
    let second = locks.queue().enqueue(lists.fill()).await.unwrap();
    assert_eq!(
        get_job(&locks, first).await.function(),
        Some("jobs::methods::Table<u8>::fill")
    );
    assert_eq!(
        get_job(&locks, second).await.function(),
        Some("jobs::methods::Table<Vec<&'static str>>::fill")
    );
    locks
        .worker()
        .state(bytes)
        .state(lists)
        .run_until(until_done(&locks, second))
        .await
        .unwrap();
}

#[tokio::test]
async fn arc_of_trait_object_serves_as_state() {
    #[distributed_lock(key = "thanks", on_conflict = "queue")]
    async fn thank(#[state] mailing: &dyn ports::Mailing) -> Result<(), LockError> {
        mailing.mail(7, "thanks", &'j').await
    }
    let locks = LockManager::in_memory();
    let mailing: Arc<dyn ports::Mailing> = Orders::new(&locks);
    let job_id = locks.queue().enqueue(thank(&*mailing)).await.unwrap();
    locks
        .worker()
        .state(mailing)
        .run_until(until_done(&locks, job_id))
        .await
        .unwrap();
}

#[tokio::test]
async fn job_calls_locked_function_with_manager_of_worker_unless_there_is_default() {
    #[distributed_lock(key = "stock", hold_at_least = "20s")]
    async fn reserve() -> Result<(), LockError> {
        Ok(())
    }
    #[distributed_lock(key = "packing", on_conflict = "queue", attempts = 1)]
    async fn pack() -> Result<(), LockError> {
        reserve().await
    }
    let (locks, default) = (LockManager::in_memory(), LockManager::in_memory());
    let run = async || {
        let job_id = locks.queue().enqueue(pack()).await.unwrap();
        locks.worker().run_until(until_done(&locks, job_id)).await.unwrap();
    };
    run().await;
    assert!(locks.inspect("stock").await.unwrap().is_some());
    let _default = default.set_default();
    run().await;
    assert!(default.inspect("stock").await.unwrap().is_some());
}

#[tokio::test]
async fn blocking_closure_of_job_has_manager_of_worker() {
    #[distributed_lock(key = "rendering", on_conflict = "queue", attempts = 1)]
    async fn render() -> Result<(), LockError> {
        let locks = lock_runtime::spawn_blocking(LockManager::current)
            .await
            .unwrap()
            .unwrap();
        assert!(locks.inspect("rendering").await?.is_some());
        Ok(())
    }
    let locks = LockManager::in_memory();
    let job_id = locks.queue().enqueue(render()).await.unwrap();
    locks.worker().run_until(until_done(&locks, job_id)).await.unwrap();
}

#[tokio::test]
async fn worker_with_trait_object_of_service_does_not_start() {
    let locks = LockManager::in_memory();
    let service: Arc<dyn Send + Sync> = Orders::new(&locks);
    let error = locks.worker().state(service).run_until_idle().await.unwrap_err();
    assert!(matches!(error, LockError::InvalidOption { option: "state", .. }));
    for name in ["Arc<dyn core::marker::Send", "`jobs::methods::Orders`"] {
        assert!(error.to_string().contains(name), "{error}");
    }
}
