//! The server side of AMQP 1.0 in RabbitMQ's dialect, without I/O, clock or threads (ADR 0032).
//!
//! A [`Handshake`] reads the protocol headers, SASL and `open`. After that an [`Endpoint`] takes
//! the client's frames and the shard's effects, and yields [`Action`]s and bytes. Each link is one
//! channel of the shard; sessions exist only here.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "most fields accept few of the types"
)]

mod address;
mod attach;
mod context;
mod effects;
mod encoded_message;
mod endpoint;
mod envelope;
mod fault;
mod frame;
mod handshake;
mod incoming;
mod management;
mod outgoing;
mod performative;
mod session;
mod settle;
#[cfg(test)]
mod tests;
mod view;
mod window;
mod wire;

pub use context::{Action, Terms};
pub use endpoint::Endpoint;
pub use envelope::{Scratch, Transfer};
pub use fault::{Fault, condition};
pub use frame::{Frame, is_protocol_header, split_frame};
pub use handshake::{Handshake, Login, Open, Progress, write_close};
pub use view::{LinkView, SessionView};

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub use context::Features;

// So that the test rig names this crate as the fuzz target does.
#[cfg(test)]
extern crate self as menzil_amqp1;
