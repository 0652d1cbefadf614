//! AMQP 1.0 types, messages, addresses and filter expressions, without I/O. The stream protocol
//! carries messages in the same format.
//!
//! Values are read in place. A message is stored with its original sections and with properties
//! in the form of AMQP 0-9-1, which follow RabbitMQ's conversion tables (ADR 0032).
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "most fields accept few of the types"
)]

mod address;
mod annotations;
mod deaths;
mod descriptor;
mod encode;
mod fields;
mod format;
mod from_basic;
mod original;
mod sections;
mod selector;
#[cfg(test)]
mod tests;
mod to_basic;
mod validation;
mod value;
mod wrapping;

pub use address::{Address, escape, unescape};
pub use annotations::{
    delivery_time_ms, to_kept_annotations, with_kept_annotations, with_last_death,
    write_kept_headers,
};
pub use descriptor::code;
pub use encode::{Compound, write_array, write_descriptor, write_list, write_map, write_value};
pub use fields::read_composite;
pub use from_basic::write_table;
pub use sections::{ENCODED_BODY_TYPE, Sections, content_after, plain_body};
pub use selector::Selector;
pub use to_basic::{SECTIONS_BYTES_MAX, from_stream, to_basic, to_table, write_stored};
#[doc(hidden)]
pub use validation::check_extension;
pub use value::{DEPTH_MAX, Items, Malformed, Value, read_described, read_value};
pub use wrapping::{Envelope, Wrapping, from_basic};
