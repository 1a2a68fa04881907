//! Tests of the features `sqlx`, `axum`, `actix-web` and `tonic`.

mod layers;
mod lost_during_commit;
mod responses;
mod sqlx_pool;
mod stacked_ties;
mod support;
mod tied_jobs;
mod tied_transaction;
mod web;
