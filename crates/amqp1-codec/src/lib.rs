//! AMQP 1.0 types and messages, without I/O. The stream protocol carries messages in this format.
//!
//! Values are read in place. [`to_basic`] and [`from_basic`] convert a message to and from
//! AMQP 0-9-1 by RabbitMQ's conversion tables.

mod encode;
mod from_basic;
mod sections;
#[cfg(test)]
mod tests;
mod to_basic;
mod value;

pub use encode::{Compound, write_descriptor, write_value};
pub use from_basic::from_basic;
pub use sections::Sections;
pub use to_basic::to_basic;
pub use value::{Items, Malformed, Value, read_described, read_value};
