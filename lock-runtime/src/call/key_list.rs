//! The types that the attribute's `keys` accepts.
//!
//! The option does not take every `IntoIterator`, because `Result` implements that trait: an `Err`
//! would count as an empty list, and the body would run without a lock.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use crate::key::Key;

/// Converts the user's `keys = …` value to a list of keys.
pub fn keys<Kind, L: KeyList<Kind>>(list: L) -> Vec<Key> {
    list.into_keys()
}

/// A value that the user can pass as `keys = …`: a collection or an iterator.
///
/// `Kind` is a marker type that the compiler infers. Without it, the blanket implementations for
/// collections and for iterators would conflict.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a list of lock keys",
    label = "`keys` takes a `Vec`, slice, array, set, `Option` or iterator whose items are `Key`, `String` or `&str`",
    note = "if the expression is a `Result`, add `?` after it to propagate the error",
    note = "if the items have another type, build their keys with `lock_runtime::key!`, as in \
        `keys = ids.iter().map(|id| key!(\"order:<id>\"))`",
    note = "for a single key, write `key = …` in place of `keys = …`"
)]
pub trait KeyList<Kind> {
    /// Converts each item to a [`Key`].
    fn into_keys(self) -> Vec<Key>;
}

/// The `Kind` of a [`KeyList`] that is a collection.
pub enum IsCollection {}

/// The `Kind` of a [`KeyList`] that is an iterator.
pub enum IsIterator {}

#[diagnostic::do_not_recommend]
impl<C: KeyCollection> KeyList<IsCollection> for C {
    fn into_keys(self) -> Vec<Key> {
        self.to_keys()
    }
}

#[diagnostic::do_not_recommend]
impl<I: Iterator<Item: Into<Key>>> KeyList<IsIterator> for I {
    fn into_keys(self) -> Vec<Key> {
        self.map(Into::into).collect()
    }
}

/// A collection of keys, or a pointer to one.
pub trait KeyCollection {
    /// Clones each item, and converts it to a [`Key`].
    fn to_keys(&self) -> Vec<Key>;
}

macro_rules! collections {
    ($([$($generics:tt)*] $collection:ty,)*) => {$(
        impl<K: Clone + Into<Key>, $($generics)*> KeyCollection for $collection {
            fn to_keys(&self) -> Vec<Key> {
                self.iter().cloned().map(Into::into).collect()
            }
        }
    )*};
}

collections! {
    [] [K],
    [const N: usize] [K; N],
    [] Vec<K>,
    [] VecDeque<K>,
    [S] HashSet<K, S>,
    [] BTreeSet<K>,
    [] Option<K>,
}

macro_rules! pointers {
    ($($pointer:ty),*) => {$(
        impl<C: KeyCollection + ?Sized> KeyCollection for $pointer {
            fn to_keys(&self) -> Vec<Key> {
                C::to_keys(self)
            }
        }
    )*};
}

pointers!(&C, &mut C, Box<C>, Rc<C>, Arc<C>);
