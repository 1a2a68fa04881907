//! `keys` and `permits` with expressions: the types and forms that they accept.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::Arc;

use lock_runtime::{Key, LockError, LockManager, distributed_lock};

use crate::run;

type Held = Result<String, LockError>;

/// The keys of the current lease, separated by spaces.
fn held() -> String {
    let keys = lock_runtime::current().map(|lease| lease.keys().iter().map(Key::to_string).collect::<Vec<_>>());
    keys.unwrap_or_default().join(" ")
}

/// Defines a function with the given parameter and `keys` option, and asserts which keys it locks.
/// The body moves the parameter, to prove that `keys` did not consume it.
macro_rules! assert_locks {
    ($name:ident: $ty:ty = $value:expr, keys = $keys:expr, $expected:expr) => {{
        #[distributed_lock(keys = $keys)]
        async fn locked($name: $ty) -> Held {
            let _moved = $name;
            Ok(held())
        }
        assert_eq!(run(locked($value)).unwrap(), $expected);
    }};
}

struct OrderId(u32);

impl From<&OrderId> for Key {
    fn from(id: &OrderId) -> Self {
        Key::from(format!("order:{}", id.0))
    }
}

#[test]
fn keys_accepts_any_collection_without_consuming_it() {
    assert_locks!(ids: Vec<String> = vec!["b".into(), "a".into()], keys = ids, "b a");
    assert_locks!(ids: &Vec<Key> = &vec![Key::from("a")], keys = ids, "a");
    assert_locks!(ids: &mut Vec<&str> = &mut vec!["a", "b"], keys = ids, "a b");
    assert_locks!(ids: &[&str] = &["a", "b", "a"], keys = ids, "a b");
    assert_locks!(ids: [Key; 2] = ["a", "b"].map(Key::from), keys = ids, "a b");
    assert_locks!(ids: HashSet<String> = HashSet::from(["a".into()]), keys = ids, "a");
    assert_locks!(ids: &BTreeSet<&str> = &BTreeSet::from(["b", "a"]), keys = ids, "a b");
    assert_locks!(ids: VecDeque<&str> = VecDeque::from(["a"]), keys = ids, "a");
    assert_locks!(ids: Arc<[String]> = Arc::from(["a".into()]), keys = ids, "a");
    assert_locks!(id: Option<String> = Some("a".into()), keys = id, "a");
    assert_locks!(id: Option<&Key> = None, keys = id, "");
}

#[test]
fn keys_accepts_any_expression() {
    assert_locks!(ids: Vec<&str> = vec!["a", "b"], keys = &ids, "a b");
    assert_locks!(ids: Vec<&str> = vec!["a", "b"], keys = ids[1..], "b");
    assert_locks!(ids: &[&str] = &["a", "b"], keys = *ids, "a b");
    assert_locks!(id: String = "a".into(), keys = [id.as_str(), "b"], "a b");
    assert_locks!(id: Option<String> = Some("a".into()), keys = id.as_deref(), "a");
    assert_locks!(id: Option<u8> = Some(1), keys = id.map(|id| format!("a:{id}")), "a:1");
    assert_locks!(id: &str = "a", keys = vec![Key::new(id)?], "a");
    assert_locks!(ids: Vec<u8> = vec![1, 2], keys = ids.iter().map(|id| format!("a:{id}")), "a:1 a:2");
    assert_locks!(ids: Vec<OrderId> = vec![OrderId(1)], keys = ids.iter(), "order:1");
}

#[test]
fn keys_are_used_without_encoding() {
    assert_locks!(id: &str = "a b:<c>", keys = [id], "a b:<c>");
    assert_locks!(id: &str = "1:2", keys = [Key::from_segments(["a", id])], "a:1%3A2");
}

struct Exporter {
    locks: LockManager,
    tables: Vec<String>,
    limit: u32,
}

impl Exporter {
    #[distributed_lock(keys = self.tables, permits = self.limit, manager = self.locks)]
    async fn export(&mut self) -> Held {
        self.tables.clear();
        Ok(held())
    }
}

#[async_trait::async_trait]
trait Export {
    async fn export_some(&self, request: (Vec<Key>, &u32)) -> Held;
}

#[async_trait::async_trait]
impl Export for Exporter {
    #[distributed_lock(keys = tables, permits = *limit, manager = self.locks)]
    async fn export_some(&self, (tables, limit): (Vec<Key>, &u32)) -> Held {
        Ok(held())
    }
}

#[test]
fn fields_and_patterns_are_evaluated_for_each_call() {
    fn assert_send<F: Send>(future: F) -> F {
        future
    }
    let mut exporter = Exporter {
        locks: LockManager::in_memory(),
        tables: vec!["a".into(), "b".into()],
        limit: 2,
    };
    assert_eq!(run(assert_send(exporter.export())).unwrap(), "a b");
    assert_eq!(run(exporter.export()).unwrap(), "");
    assert_eq!(run(exporter.export_some((vec!["c".into()], &2))).unwrap(), "c");
}

#[test]
fn permits_accepts_computed_value() {
    const CORES: u32 = 1;
    #[distributed_lock(key = "export", permits = 2 * CORES)]
    async fn doubled() -> Held {
        Ok(held())
    }
    #[distributed_lock(key = "export", permits = setting.parse().unwrap_or(1))]
    async fn configured(setting: &str) -> Held {
        Ok(held())
    }
    run(async {
        let locks = LockManager::current().unwrap();
        let _guard = locks.lock("export").permits(2).acquire().await.unwrap();
        assert_eq!(doubled().await.unwrap(), "export");
        assert_eq!(configured("2").await.unwrap(), "export");
        assert!(configured("1").await.unwrap_err().is_conflict());
    });
}
