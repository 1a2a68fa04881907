//! Bodies: inference, coercions, early returns, items, recursion.

use crate::{locked, run};
use lock_runtime::{LockError, distributed_lock};
use std::fmt::Debug;

type LockResult<T> = Result<T, LockError>;

#[test]
fn early_returns_coerce_as_in_plain_function() {
    #[distributed_lock(key = "body:coerce")]
    async fn ship(early: bool) -> Result<Box<dyn Debug>, Box<dyn std::error::Error>> {
        if early {
            return Ok(Box::new(1));
        }
        Ok(Box::new("x"))
    }
    #[distributed_lock(key = "body:coerce")]
    async fn slice(early: bool) -> LockResult<&'static [u8]> {
        if early {
            return Ok(&[1, 2]);
        }
        Ok(&[])
    }
    assert_eq!(format!("{:?}", run(ship(true)).unwrap()), "1");
    assert_eq!(format!("{:?}", run(ship(false)).unwrap()), "\"x\"");
    assert_eq!(run(slice(true)).unwrap(), [1, 2]);
}

#[test]
fn return_type_drives_inference_in_body() {
    #[distributed_lock(key = "body:inference")]
    async fn ship() -> LockResult<Vec<u16>> {
        let mut list = Vec::new();
        if let Ok(n) = "1".parse() {
            list.push(n);
        }
        Ok(list.into_iter().collect())
    }
    assert_eq!(run(ship()).unwrap(), [1]);
}

#[test]
fn body_may_declare_items_and_imports() {
    #[distributed_lock(key = "body:items")]
    async fn ship() -> LockResult<usize> {
        use std::collections::BTreeMap;
        const SIZE: usize = 2;
        struct Local;
        fn helper(_: Local) -> usize {
            SIZE
        }
        let map = BTreeMap::from([(1, helper(Local))]);
        Ok(map[&1])
    }
    assert_eq!(run(ship()).unwrap(), 2);
}

#[test]
fn import_in_body_may_shadow_type_in_signature() {
    mod kinds {
        #[derive(Debug)]
        #[allow(clippy::enum_variant_names)]
        pub(super) enum Kinds {
            LockResult,
        }
    }
    #[distributed_lock(key = "body:shadow")]
    async fn ship() -> LockResult<String> {
        use kinds::Kinds::*;
        Ok(format!("{:?}", LockResult))
    }
    assert_eq!(run(ship()).unwrap(), "LockResult");
}

#[test]
fn function_may_recurse_with_other_keys() {
    #[distributed_lock(key = "body:recursion:<n>")]
    async fn count(n: u8) -> LockResult<u8> {
        assert!(locked());
        if n == 0 {
            return Ok(0);
        }
        Ok(Box::pin(count(n - 1)).await? + 1)
    }
    #[distributed_lock(key = "body:even:<n>")]
    async fn even(n: u8) -> LockResult<bool> {
        if n == 0 { Ok(true) } else { Box::pin(odd(n - 1)).await }
    }
    #[distributed_lock(key = "body:odd:<n>")]
    async fn odd(n: u8) -> LockResult<bool> {
        if n == 0 { Ok(false) } else { Box::pin(even(n - 1)).await }
    }
    assert_eq!(run(count(5)).unwrap(), 5);
    assert!(run(even(4)).unwrap());
}

#[test]
fn body_may_use_closures_and_labeled_loops() {
    #[distributed_lock(key = "body:closures")]
    async fn ship(list: Vec<u8>) -> LockResult<u8> {
        let add = |a: u8, b: u8| a + b;
        let sum = 'outer: loop {
            for n in &list {
                if *n > 2 {
                    break 'outer list.iter().copied().fold(0, add);
                }
            }
            if list.is_empty() {
                break 0;
            }
        };
        let later = async move { sum * 2 };
        Ok(later.await)
    }
    assert_eq!(run(ship(vec![1, 2, 3])).unwrap(), 12);
}
