//! Parses the values that users write in flags, settings and requests. This crate is internal to
//! Menzil.
//!
//! Each kind of value has one parser. Where a spelling has two meanings, an option selects one.
//! Errors only say what is wrong: the caller words the message, because it knows the flag or
//! setting.

pub mod amqp_url;
#[cfg(feature = "time")]
pub mod duration;
pub mod erlang;
#[cfg(feature = "proxy")]
pub mod proxy;
pub mod size;
#[cfg(feature = "time")]
pub mod time;
