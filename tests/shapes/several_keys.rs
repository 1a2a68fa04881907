//! `key` with a list: the body runs while all of its locks are held.

use crate::run;
use lock_runtime::{Key, LockError, LockManager, LostReason, distributed_lock};

/// The keys of the current lease.
fn held() -> Vec<String> {
    let lease = lock_runtime::current().expect("a lock is held");
    lease.keys().iter().map(|key| key.as_str().to_owned()).collect()
}

#[distributed_lock(key = ["account:<from>", "account:<to>"])]
async fn transfer(from: u32, to: u32) -> Result<Vec<String>, LockError> {
    Ok(held())
}

#[test]
fn body_holds_all_listed_locks_or_none() {
    assert_eq!(run(transfer(2, 1)).unwrap(), ["account:2", "account:1"]);
    assert_eq!(run(transfer(1, 2)).unwrap(), ["account:1", "account:2"]);
    assert_eq!(run(transfer(1, 1)).unwrap(), ["account:1"]);
    run(async {
        let locks = LockManager::current().unwrap();
        let _taken = locks.lock("account:2").acquire().await.unwrap();
        assert!(transfer(1, 2).await.unwrap_err().is_conflict());
        assert!(locks.inspect("account:1").await.unwrap().is_none());
    });
}

struct Bank {
    name: &'static str,
    locks: LockManager,
}

struct Order {
    account: u32,
    article: Key,
}

impl Bank {
    #[distributed_lock(
        key = ["bank:<self.name>", "account:<account>", order_key(&article), format!("{}:<x>", self.name)],
        manager = self.locks,
        on_conflict = "retry",
        compensate = self.lost(account, &reason)
    )]
    async fn buy(&self, Order { account, article }: Order) -> Result<Vec<String>, LockError> {
        let _ = article;
        Ok(held())
    }

    async fn lost(&self, account: u32, reason: &LostReason) -> Result<Vec<String>, LockError> {
        Ok(vec![format!("{} {account} {reason}", self.name)])
    }
}

fn order_key(article: &Key) -> Key {
    Key::from_segments(["article", article.as_str()])
}

#[test]
fn list_may_mix_templates_and_expressions() {
    let bank = Bank {
        name: "north",
        locks: LockManager::in_memory(),
    };
    let order = Order {
        account: 7,
        article: Key::from("a:b"),
    };
    assert_eq!(
        run(bank.buy(order)).unwrap(),
        ["bank:north", "account:7", "article:a%3Ab", "north:<x>"]
    );
}

#[test]
fn list_of_one_key_locks_that_key() {
    #[distributed_lock(key = ["account:<id>",], reentrant)]
    async fn open(id: u32) -> Result<Vec<String>, LockError> {
        Ok(held())
    }
    assert_eq!(run(open(1)).unwrap(), ["account:1"]);
}

#[test]
fn list_elements_may_come_from_metavariables() {
    macro_rules! locked {
        ($name:ident, $($key:expr),*) => {
            #[distributed_lock(key = [$($key),*])]
            async fn $name(id: u32) -> Result<Vec<String>, LockError> {
                Ok(held())
            }
        };
    }
    locked!(ship, "order:<id>", "stock");
    assert_eq!(run(ship(1)).unwrap(), ["order:1", "stock"]);
}

#[test]
fn list_works_under_async_trait() {
    #[async_trait::async_trait]
    trait Transfer {
        async fn transfer(&self, pair: (u32, u32)) -> Result<Vec<String>, LockError>;
    }
    #[async_trait::async_trait]
    impl Transfer for Bank {
        #[distributed_lock(key = ["account:<from>", "account:<to>", "bank:<self.name>"], manager = self.locks)]
        async fn transfer(&self, (from, to): (u32, u32)) -> Result<Vec<String>, LockError> {
            Ok(held())
        }
    }
    let bank = Bank {
        name: "south",
        locks: LockManager::in_memory(),
    };
    assert_eq!(
        run(bank.transfer((3, 4))).unwrap(),
        ["account:3", "account:4", "bank:south"]
    );
}
