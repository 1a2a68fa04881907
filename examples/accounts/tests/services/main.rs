//! The features `sqlx`, `axum`, `actix-web` and `tonic`, which need a newer Rust than the library's
//! own tests may use.

mod layers;
mod responses;
mod sqlx_pool;
mod support;
mod tied_transaction;
mod web;
