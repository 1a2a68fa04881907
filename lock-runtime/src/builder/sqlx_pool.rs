//! The pool of any supported version of sqlx.

use std::sync::Arc;

use crate::backend::choice::url::PoolAddress;

/// A `PgPool` of sqlx 0.9 (feature `sqlx`) or of sqlx 0.8 (feature `sqlx-0_8`), for
/// [`sqlx_pool`](crate::LockManagerBuilder::sqlx_pool). This trait is sealed.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a `PgPool` of a version of sqlx that lock-runtime has a feature enabled for",
    note = "enable the feature `sqlx` for sqlx 0.9, or `sqlx-0_8` for sqlx 0.8",
    note = "if the pool is inside a wrapper, write `&*pool`"
)]
pub trait SqlxPool {
    #[doc(hidden)]
    fn address(&self) -> PoolAddress;
}

impl<P: SqlxPool> SqlxPool for &P {
    fn address(&self) -> PoolAddress {
        P::address(self)
    }
}

impl<P: SqlxPool> SqlxPool for Arc<P> {
    fn address(&self) -> PoolAddress {
        P::address(self)
    }
}
