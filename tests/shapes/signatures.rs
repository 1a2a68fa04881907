//! Signatures: generics, lifetimes, return types, qualifiers, visibility, attributes.

use crate::{locked, run};
use lock_runtime::{LockError, distributed_lock};
use std::fmt::{Debug, Display};
use std::marker::PhantomData;

type LockResult<T> = Result<T, LockError>;

#[test]
fn function_may_be_generic() {
    #[distributed_lock(key = "signatures:generic:<id>")]
    async fn ship<T: Display, U>(id: T, list: Vec<U>) -> Result<usize, LockError>
    where
        U: Debug + Clone,
    {
        assert!(locked());
        Ok(list.clone().len() + id.to_string().len())
    }
    assert_eq!(run(ship(10, vec![1, 2])).unwrap(), 4);
    assert_eq!(run(ship("a", Vec::<String>::new())).unwrap(), 1);
}

#[test]
fn lifetimes_may_be_elided_named_or_anonymous() {
    struct Borrowed<'a>(&'a str);
    #[distributed_lock(key = "signatures:elided:<text>")]
    async fn elided(text: &str) -> LockResult<&str> {
        Ok(text)
    }
    #[distributed_lock(key = "signatures:named")]
    async fn named<'a, 'b: 'a>(one: &'a str, _other: &'b str) -> LockResult<&'a str> {
        Ok(one)
    }
    #[distributed_lock(key = "signatures:anonymous:<text.0>")]
    async fn anonymous(text: Borrowed<'_>) -> LockResult<Borrowed<'_>> {
        Ok(text)
    }
    let text = String::from("text");
    assert_eq!(run(elided(&text)).unwrap(), "text");
    assert_eq!(run(named(&text, "other")).unwrap(), "text");
    assert_eq!(run(anonymous(Borrowed(&text))).unwrap().0, "text");
}

#[test]
fn return_type_may_be_result_alias() {
    #[distributed_lock(key = "signatures:alias")]
    async fn ship() -> LockResult<()> {
        Ok(())
    }
    mod io {
        pub(super) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
    }
    #[distributed_lock(key = "signatures:alias")]
    async fn boxed() -> io::Result<u8> {
        Ok("7".parse()?)
    }
    run(ship()).unwrap();
    assert_eq!(run(boxed()).unwrap(), 7);
}

#[test]
fn success_type_may_be_infallible() {
    #[distributed_lock(key = "signatures:infallible")]
    async fn ship() -> Result<std::convert::Infallible, Failure> {
        Err(Failure)?
    }
    #[derive(Debug)]
    struct Failure;
    impl From<LockError> for Failure {
        fn from(_: LockError) -> Failure {
            Failure
        }
    }
    assert!(run(ship()).is_err());
}

#[test]
fn abi_and_visibility_are_preserved() {
    mod inner {
        use super::LockResult;
        use lock_runtime::distributed_lock;
        pub(super) mod deep {
            use super::LockResult;
            use lock_runtime::distributed_lock;
            #[distributed_lock(key = "signatures:in-path")]
            pub(in crate::signatures) async fn in_path() -> LockResult<u8> {
                Ok(1)
            }
        }
        #[distributed_lock(key = "signatures:crate")]
        pub(crate) async fn in_crate() -> LockResult<u8> {
            Ok(2)
        }
        #[distributed_lock(key = "signatures:extern")]
        #[allow(improper_ctypes_definitions)] // a future has no C equivalent
        pub(super) async extern "C" fn external() -> LockResult<u8> {
            Ok(3)
        }
    }
    let sum = run(async {
        let abi: extern "C" fn() -> _ = inner::external;
        inner::deep::in_path().await.unwrap() + inner::in_crate().await.unwrap() + abi().await.unwrap()
    });
    assert_eq!(sum, 6);
}

#[test]
fn body_may_have_inner_attributes_and_docs() {
    #[distributed_lock(key = "signatures:inner")]
    #[deny(unused_variables)]
    async fn ship(n: u8) -> LockResult<u8> {
        #![allow(unused_variables)]
        //! Documentation from the inside.
        let unused = 1;
        Ok(n)
    }
    assert_eq!(run(ship(2)).unwrap(), 2);
}

#[test]
fn outer_attributes_are_preserved() {
    #[distributed_lock(key = "signatures:deprecated")]
    #[deprecated = "for the test"]
    #[inline]
    async fn old() -> LockResult<u8> {
        Ok(1)
    }
    #[distributed_lock(key = "signatures:dead")]
    #[expect(dead_code)]
    async fn dead() -> LockResult<u8> {
        Ok(1)
    }
    #[expect(deprecated)]
    let old = old();
    assert_eq!(run(old).unwrap(), 1);
}

#[test]
fn return_type_may_use_generics_of_impl() {
    struct Store<T>(PhantomData<T>);
    impl<T: Default> Store<T> {
        #[distributed_lock(key = "signatures:impl-generic")]
        async fn make(&self) -> LockResult<(T, &Self)> {
            Ok((T::default(), self))
        }
    }
    assert_eq!(run(Store::<u8>(PhantomData).make()).unwrap().0, 0);
}
