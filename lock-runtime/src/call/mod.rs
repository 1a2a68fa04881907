//! The functions and types used by the attribute's generated code. They are hidden from users and
//! may change in any version.

pub(crate) mod annotated;
pub(crate) mod attribute;
pub(crate) mod key_list;
pub(crate) mod key_template;
pub(crate) mod return_type;
