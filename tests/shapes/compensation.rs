//! `compensate`: which parameters it can use, and when it runs.

use crate::mock_runtime::{LostReason, Noted, Refused, events, lose_next_lease, note};
use crate::run;
use lock_runtime::distributed_lock;
use std::future::pending;
use std::sync::Arc;

fn lost<T>(future: impl Future<Output = T>) -> T {
    events();
    lose_next_lease();
    run(future)
}

async fn refund(id: u64, reason: &LostReason) -> Result<String, Refused> {
    Ok(format!("refunded {id} {reason:?}"))
}

#[test]
fn compensation_provides_output_only_if_lease_is_lost() {
    #[distributed_lock(key = "k", compensate = refund(id, &reason), crate = crate::mock_runtime)]
    async fn locked(id: u64) -> Result<String, Refused> {
        tokio::task::yield_now().await;
        Ok(format!("shipped {id}"))
    }
    assert_eq!(run(locked(7)), Ok("shipped 7".to_owned()));
    assert_eq!(lost(locked(7)), Ok("refunded 7 Taken".to_owned()));
}

#[test]
fn compensation_runs_after_body_drop_and_release() {
    #[distributed_lock(key = "k", compensate = undo(), crate = crate::mock_runtime)]
    async fn locked(_a: Noted) -> Result<(), Refused> {
        let _local = Noted("local");
        pending().await
    }
    async fn undo() -> Result<(), Refused> {
        note(if crate::mock_runtime::current().is_none() {
            "undone"
        } else {
            "locked"
        });
        Ok(())
    }
    assert_eq!(lost(locked(Noted("a"))), Ok(()));
    assert_eq!(events(), "local a UNLOCK undone");
}

#[test]
fn parameters_unused_by_compensate_need_not_be_clone() {
    #[distributed_lock(key = "k", compensate = refund(order.id, &reason), crate = crate::mock_runtime)]
    async fn locked(_id: Noted, order: Order, _value: &mut Vec<u8>) -> Result<String, Refused> {
        let _moved = order;
        pending().await
    }
    #[derive(Clone)]
    struct Order {
        id: u64,
    }
    assert_eq!(
        lost(locked(Noted("a"), Order { id: 3 }, &mut vec![])),
        Ok("refunded 3 Taken".to_owned())
    );
}

#[test]
fn field_or_path_named_like_parameter_is_not_captured() {
    mod note {
        pub(super) const ID: u64 = 4;
    }
    struct Account {
        id: u64,
    }
    #[distributed_lock(key = "k", compensate = refund(account.id + note::ID, &reason), crate = crate::mock_runtime)]
    async fn locked(account: &Account, id: Noted, note: Noted) -> Result<String, Refused> {
        let _used = (account, id, note);
        pending().await
    }
    assert_eq!(
        lost(locked(&Account { id: 1 }, Noted("id"), Noted("note"))),
        Ok("refunded 5 Taken".to_owned())
    );
}

#[test]
fn parameters_in_format_strings_are_captured() {
    async fn echo(text: String) -> Result<String, Refused> {
        Ok(text)
    }
    #[distributed_lock(key = "k", compensate = echo(format!("{id:?} {name} {{x}} {reason:?}")), crate = crate::mock_runtime)]
    async fn locked(id: u64, name: String, x: Noted) -> Result<String, Refused> {
        drop((name, x, id));
        pending().await
    }
    assert_eq!(lost(locked(1, "n".into(), Noted("x"))), Ok("1 n {x} Taken".to_owned()));
}

#[test]
fn references_and_pattern_bindings_are_captured() {
    async fn echo(name: &str, x: u8, rest: &[u8], y: String) -> Result<String, Refused> {
        Ok(format!("{name} {x} {rest:?} {y}"))
    }
    #[distributed_lock(key = "k", compensate = echo(name, *x, rest, y), crate = crate::mock_runtime)]
    async fn locked(name: &str, [x, rest @ ..]: &[u8; 3], (y, _): (String, Noted)) -> Result<String, Refused> {
        drop((name, x, rest, y));
        pending().await
    }
    assert_eq!(
        lost(locked("n", &[1, 2, 3], ("y".into(), Noted("z")))),
        Ok("n 1 [2, 3] y".to_owned())
    );
}

#[derive(Clone)]
struct Shop(u64);

impl Shop {
    async fn undo(&self, more: u64) -> Result<u64, Refused> {
        Ok(self.0 + more)
    }

    #[distributed_lock(key = "k", compensate = self.undo(more), crate = crate::mock_runtime)]
    async fn by_reference(&self, more: u64) -> Result<u64, Refused> {
        let _ = more;
        pending().await
    }

    #[distributed_lock(key = "k", compensate = self.undo(more), crate = crate::mock_runtime)]
    async fn by_value(self, more: u64) -> Result<u64, Refused> {
        let _ = more;
        pending().await
    }

    #[distributed_lock(key = "k", compensate = Self::undo(&self, vec![self.0, more][1]), crate = crate::mock_runtime)]
    async fn by_arc(self: Arc<Self>, more: u64) -> Result<u64, Refused> {
        pending().await
    }

    #[distributed_lock(key = "k", compensate = Self(1).undo(more), crate = crate::mock_runtime)]
    async fn exclusively(&mut self, more: u64) -> Result<u64, Refused> {
        self.0 += more;
        pending().await
    }
}

#[test]
fn compensation_works_with_every_receiver() {
    assert_eq!(lost(Shop(1).by_reference(2)), Ok(3));
    assert_eq!(lost(Shop(1).by_value(2)), Ok(3));
    assert_eq!(lost(Arc::new(Shop(1)).by_arc(2)), Ok(3));
    assert_eq!(lost(Shop(5).exclusively(2)), Ok(3));
}

#[test]
fn compensation_works_under_async_trait() {
    #[async_trait::async_trait]
    trait Ship {
        async fn ship(&self, id: u64, (a, _): (u64, String)) -> Result<u64, Refused>;
    }
    #[async_trait::async_trait]
    impl Ship for Shop {
        #[distributed_lock(key = "k:<id>", compensate = self.undo(id + a), crate = crate::mock_runtime)]
        async fn ship(&self, id: u64, (a, _): (u64, String)) -> Result<u64, Refused> {
            let _ = (a, id);
            pending().await
        }
    }
    assert_eq!(lost(Shop(1).ship(2, (3, String::new()))), Ok(6));
}

#[test]
fn compensate_passed_through_macro_rules_can_use_reason() {
    macro_rules! locked {
        ($name:ident, $compensate:expr) => {
            #[distributed_lock(key = "k", compensate = $compensate, crate = crate::mock_runtime)]
            async fn $name() -> Result<LostReason, Refused> {
                pending().await
            }
        };
    }
    async fn echo(reason: LostReason) -> Result<LostReason, Refused> {
        Ok(reason)
    }
    locked!(ship, echo(reason));
    assert_eq!(lost(ship()), Ok(LostReason::Taken));
}
