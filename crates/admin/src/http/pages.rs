//! The web console and the API reference.

pub(crate) mod console;
pub(crate) mod docs;
