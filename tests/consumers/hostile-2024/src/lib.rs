//! Checks that the attribute's expansion triggers none of the strictest lints, in
//! edition 2024.

#[path = "../../functions.rs"]
pub mod functions;
#[path = "../../queued.rs"]
pub mod queued;
#[path = "../../shadowed.rs"]
pub mod shadowed;
