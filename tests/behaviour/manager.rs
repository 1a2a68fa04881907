//! The manager: the installed instance, the builder, namespaces and owner labels.

use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use lock_runtime::jobs::Outcome;
use lock_runtime::{Fence, LockError, LockManager, distributed_lock};
use lock_tests::common::{current_lease, held, ms, runtime};
use lock_tests::process::{Owned, command};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually_blocking};

use crate::support::current_key;

/// Runs `body` in a child process, because `install` cannot be undone.
///
/// The child is this test binary, filtered to the one test named `test`.
pub(crate) fn in_its_own_process(test: &str, body: impl AsyncFnOnce()) {
    const CHILD: &str = "LOCK_BEHAVIOUR_CHILD";
    if std::env::var_os(CHILD).is_some() {
        return runtime().block_on(body());
    }
    let mut child = command(std::env::current_exe().unwrap());
    child.args(["--exact", test, "--nocapture"]).env(CHILD, "1");
    child.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = Owned::spawn(child);
    let mut status = None;
    eventually_blocking("the child ends", TIMEOUT * 2, || {
        status = child.ended();
        status.is_some()
    });
    let (stdout, stderr) = (child.child().stdout.take(), child.child().stderr.take());
    let output = std::io::read_to_string(stdout.unwrap().chain(stderr.unwrap())).unwrap();
    assert!(status.unwrap().success() && output.contains("1 passed"), "{output}");
}

#[distributed_lock(key = "job:<id>")]
async fn on_the_installed(id: u64) -> Result<String, LockError> {
    Ok(current_key())
}

#[distributed_lock(key = "job:<id>", on_conflict = "skip")]
async fn skips_on_the_installed(id: u64) -> Result<(), LockError> {
    panic!("there is no manager")
}

#[test]
fn call_without_manager_returns_no_manager() {
    in_its_own_process("manager::call_without_manager_returns_no_manager", async || {
        assert!(LockManager::current().is_none());
        let error = on_the_installed(7).await.unwrap_err();
        assert!(matches!(error, LockError::NoManager { .. }), "{error:?}");
        assert!(!error.is_conflict() && !error.is_unavailable(), "{error:?}");
        let text = error.to_string();
        assert!(text.contains("install"), "{text}");
        assert!(text.contains("job:7"), "{text}");
        let error = skips_on_the_installed(7).await.unwrap_err();
        assert!(matches!(error, LockError::NoManager { .. }), "{error:?}");
    });
}

#[test]
fn installed_manager_is_used_by_default() {
    in_its_own_process("manager::installed_manager_is_used_by_default", async || {
        let locks = LockManager::in_memory();
        locks.install().unwrap();
        assert_eq!(on_the_installed(7).await.unwrap(), "job:7");
        let guard = locks.lock("job:7").acquire().await.unwrap();
        assert!(on_the_installed(7).await.unwrap_err().is_conflict());
        guard.release().await.unwrap();
        let installed = LockManager::current().unwrap();
        let _guard = installed.lock("job:7").acquire().await.unwrap();
        assert!(on_the_installed(7).await.unwrap_err().is_conflict());
        assert!(held(&locks, "job:7").await);
    });
}

#[test]
fn second_install_fails_and_keeps_first_manager() {
    in_its_own_process("manager::second_install_fails_and_keeps_first_manager", async || {
        let (first, second) = (LockManager::in_memory(), LockManager::in_memory());
        first.install().unwrap();
        let error = second.install().unwrap_err();
        assert!(matches!(error, LockError::AlreadyInstalled), "{error:?}");
        assert!(error.to_string().contains("install"), "{error}");
        let _guard = first.lock("job:7").acquire().await.unwrap();
        assert!(on_the_installed(7).await.unwrap_err().is_conflict());
        assert!(!held(&second, "job:7").await);
    });
}

#[test]
fn manager_option_overrides_installed_manager() {
    #[distributed_lock(key = "job:<id>", manager = locks)]
    async fn on(locks: &LockManager, id: u64) -> Result<(), LockError> {
        Ok(())
    }
    in_its_own_process("manager::manager_option_overrides_installed_manager", async || {
        let (installed, named) = (LockManager::in_memory(), LockManager::in_memory());
        installed.install().unwrap();
        let _guard = installed.lock("job:7").acquire().await.unwrap();
        on(&named, 7).await.unwrap();
        assert!(on(&installed, 7).await.unwrap_err().is_conflict());
    });
}

#[tokio::test]
async fn manager_option_accepts_fields_methods_and_references() {
    struct Shop {
        locks: LockManager,
    }
    impl AsRef<LockManager> for Shop {
        fn as_ref(&self) -> &LockManager {
            &self.locks
        }
    }
    impl Shop {
        fn locks(&self) -> &LockManager {
            &self.locks
        }
        #[distributed_lock(key = "job", manager = self.locks)]
        async fn by_field(&self) -> Result<Fence, LockError> {
            Ok(current_lease().fence())
        }
        #[distributed_lock(key = "job", manager = self.locks())]
        async fn by_method(&self) -> Result<Fence, LockError> {
            Ok(current_lease().fence())
        }
        #[distributed_lock(key = "job", manager = &self.locks)]
        async fn by_reference(&self) -> Result<Fence, LockError> {
            Ok(current_lease().fence())
        }
        #[distributed_lock(key = "job", manager = self)]
        async fn by_as_ref(&self) -> Result<Fence, LockError> {
            Ok(current_lease().fence())
        }
    }
    #[distributed_lock(key = "job", manager = shop.clone())]
    async fn by_arc(shop: std::sync::Arc<LockManager>) -> Result<Fence, LockError> {
        Ok(current_lease().fence())
    }
    let locks = LockManager::in_memory();
    let shop = Shop { locks: locks.clone() };
    shop.by_field().await.unwrap();
    shop.by_method().await.unwrap();
    shop.by_reference().await.unwrap();
    shop.by_as_ref().await.unwrap();
    by_arc(std::sync::Arc::new(locks.clone())).await.unwrap();
    let _held = locks.lock("job").acquire().await.unwrap();
    assert!(shop.by_as_ref().await.unwrap_err().is_conflict());
}

#[test]
fn manager_is_small_clone_send_and_sync() {
    fn crosses<T: Clone + Send + Sync + std::fmt::Debug + 'static>() {}
    crosses::<LockManager>();
    assert!(std::mem::size_of::<LockManager>() <= 2 * std::mem::size_of::<usize>());
}

#[tokio::test]
async fn manager_clone_shares_locks() {
    let locks = LockManager::in_memory();
    let clone = locks.clone();
    let _held = clone.lock("job").acquire().await.unwrap();
    assert!(held(&locks, "job").await);
    assert!(locks.lock("job").try_acquire().await.unwrap().is_none());
}

#[tokio::test]
async fn in_memory_managers_have_separate_locks() {
    let (one, two) = (LockManager::in_memory(), LockManager::in_memory());
    let _held = one.lock("job").acquire().await.unwrap();
    assert!(two.lock("job").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn namespaces_separate_locks() {
    each_backend(async |fixture| {
        let builder = || fixture.builder();
        let shop = builder().namespace("shop:").connect().await.unwrap();
        let same = builder().namespace("shop:").connect().await.unwrap();
        let none = builder().namespace("").connect().await.unwrap();
        let _held = shop.lock("job").acquire().await.unwrap();
        assert!(held(&same, "job").await);
        assert!(!held(fixture.manager(), "job").await);
        assert!(!held(&none, "job").await);
        assert!(held(&none, "shop:job").await, "the namespace is a plain prefix");
    })
    .await;
}

#[test]
fn namespace_with_stray_character_is_refused() {
    let connect = |namespace| {
        LockManager::builder()
            .url("memory://")
            .namespace(namespace)
            .connect_lazy()
    };
    for (namespace, advice) in [
        ("shop:\r", "Unix line endings"),
        ("sh\u{1b}op:", "control character"),
        ("shop: # as in the service", r#"write "shop:""#),
        ("\"shop:\"\u{a0} #", r#"write "shop:""#),
        ("shop:\t# prod", "has a comment"),
        ("shop: ", r#"write "shop:""#),
        ("\u{a0}shop:", r#"write "shop:""#),
        ("\u{feff}shop:", r#"write "shop:""#),
        ("“shop:”", r#"write "shop:""#),
        ("sh\u{fffd}p:", "save that file as UTF-8"),
        ("\"shop:\"", r#"write "shop:""#),
        ("'shop:'", r#"write "shop:""#),
    ] {
        let error = connect(namespace).expect_err(namespace);
        assert!(matches!(error, LockError::InvalidOption { .. }), "{error}");
        let text = error.to_string();
        assert!(text.contains(advice) && !text.contains(char::is_control), "{text}");
    }
    for namespace in ["", "my shop:", "shop#1:", "shop's:", "{shop}:", "注文:"] {
        connect(namespace).expect(namespace);
    }
}

#[tokio::test]
async fn default_namespace_is_lock() {
    each_backend(async |fixture| {
        let none = fixture.builder().namespace("").connect().await.unwrap();
        let _held = fixture.manager().lock("job").acquire().await.unwrap();
        assert!(held(&none, "lock:job").await);
    })
    .await;
}

#[tokio::test]
async fn default_owner_is_host_and_process_id() {
    let fixture = Fixture::memory().await;
    let locks = fixture.builder().connect().await.unwrap();
    let _held = locks.lock("job").acquire().await.unwrap();
    let holder = locks.inspect("job").await.unwrap().unwrap();
    let (host, process) = holder.owner().rsplit_once(':').unwrap();
    assert!(!host.is_empty(), "{holder:?}");
    assert_eq!(process, std::process::id().to_string());
}

#[tokio::test]
async fn builder_rejects_out_of_range_default_ttl() {
    let fixture = Fixture::memory().await;
    for ttl in [Duration::ZERO, ms(99), Duration::MAX] {
        let error = fixture.builder().default_ttl(ttl).connect().await.unwrap_err();
        assert!(matches!(error, LockError::InvalidOption { .. }), "{ttl:?}: {error:?}");
        assert!(error.to_string().contains("ttl"), "{error}");
    }
}

#[distributed_lock(key = "default:<id>")]
async fn ship(id: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "default:<id>", on_conflict = "queue")]
async fn ship_later(id: u64) -> Result<Outcome<()>, LockError> {
    Ok(Outcome::Done(()))
}

#[distributed_lock(key = "default:1", manager = locks)]
async fn ship_with(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

#[tokio::test]
async fn set_default_uses_newest_guard_not_yet_dropped() {
    let (busy, free) = (LockManager::in_memory(), LockManager::in_memory());
    let _held = busy.lock("default:1").acquire().await.unwrap();
    let outer = busy.set_default();
    assert!(ship(1).await.unwrap_err().is_conflict());
    ship_with(&free).await.unwrap();
    let middle = free.set_default();
    tokio::spawn(ship(1)).await.unwrap().unwrap();
    drop(busy.set_default());
    ship(1).await.unwrap();
    let inner = busy.set_default();
    drop((outer, middle));
    assert!(ship(1).await.unwrap_err().is_conflict());
    assert!(matches!(ship_later(1).await, Ok(Outcome::Queued(_))));
    drop(inner);
    assert!(!ship(1).await.is_err_and(|error| error.is_conflict()));
}

#[tokio::test]
async fn set_default_does_not_affect_other_threads() {
    let locks = LockManager::builder().url("memory://").owner("the default");
    let _guard = locks.connect().await.unwrap().set_default();
    let is_default = || format!("{:?}", LockManager::current()).contains("the default");
    assert!(is_default());
    assert!(!std::thread::spawn(is_default).join().unwrap());
}

#[tokio::test]
async fn memory_urls_share_locks_by_name() {
    let connect = async |url: &str| LockManager::connect(url).await.unwrap();
    let (a, same) = (connect("memory://urls-a").await, connect("memory://urls-a").await);
    let other = connect("memory://urls-b").await;
    let (nameless, another) = (connect("memory://").await, connect("memory://").await);
    let _held = a.lock("job").acquire().await.unwrap();
    assert!(held(&same, "job").await);
    assert!(!held(&other, "job").await);
    let _held = nameless.lock("job").acquire().await.unwrap();
    assert!(!held(&another, "job").await);
}

#[tokio::test]
async fn white_space_around_url_is_ignored() {
    each_backend(async |fixture| {
        let _held = fixture.manager().lock("job").acquire().await.unwrap();
        let locks = LockManager::connect(format!(" {}\r\n", fixture.url())).await.unwrap();
        assert!(held(&locks, "job").await);
    })
    .await;
}

#[test]
fn every_url_is_trimmed_only_at_its_ends() {
    let url = "postgres://shop@127.0.0.1:1/shop?sslmode=disable";
    let builder = || LockManager::builder().url(format!("{url}\n"));
    builder().notifications_url(format!("{url}\n")).connect_lazy().unwrap();
    let servers = [1, 2, 3].map(|port| format!(" valkey://127.0.0.1:{port}\n"));
    builder().redlock(servers).connect_lazy().unwrap();
    let error = LockManager::connect_lazy(format!("{url}\n&user=shop")).unwrap_err();
    assert!(error.to_string().contains("sslmode"), "{error}");
}
