//! Reads the messages of a queue for an operator, without consuming them.

pub(crate) mod message_id;
pub mod moment;
pub mod peek;
pub mod reader;
pub mod selection;
