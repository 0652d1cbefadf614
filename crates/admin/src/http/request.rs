//! Extractors and helpers with which handlers read a request.

pub(crate) mod body;
pub(crate) mod body_memory;
pub(crate) mod catalog;
pub(crate) mod change;
pub(crate) mod fields;
pub(crate) mod message_bound;
pub(crate) mod query;
pub(crate) mod read_request;
