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
pub use descriptor::code;
pub use encode::{Compound, write_array, write_descriptor, write_list, write_map, write_value};
pub use fields::read_composite;
pub use from_basic::write_table;
pub use sections::{ENCODED_BODY_TYPE, Sections, content_after, plain_body};
pub use selector::Selector;
pub use to_basic::{to_basic, to_table, write_stored};
pub use value::{DEPTH_MAX, Items, Malformed, Value, read_described, read_value};
pub use wrapping::{Envelope, Wrapping, from_basic};

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub use self::{
    annotations::{
        delivery_time_ms, to_stored_annotations, with_exact_annotations, with_last_death,
        write_annotation_headers,
    },
    to_basic::{SECTIONS_BYTES_MAX, from_stream},
    validation::check_extension,
};
