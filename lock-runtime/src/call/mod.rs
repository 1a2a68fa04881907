//! The functions and types that the attribute's expansion uses. Hidden from users, because every version may change them.

pub(crate) mod annotated;
pub(crate) mod key_template;
#[cfg(feature = "once")]
pub(crate) mod once;
pub(crate) mod return_type;
