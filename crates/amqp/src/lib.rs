//! AMQP 0-9-1 codec and protocol session, without IO.
//!
//! [`Inbound`] turns bytes into commands for the core, and [`Outbound`] turns the core's effects
//! into bytes. The driver connects them as follows:
//!
//! 1. Read from the socket and pass the bytes to [`Inbound::receive`].
//! 2. Perform the [`Action`]s in order, as they reach a [`Sink`] or from a list. Execute each
//!    command in the shard, and pass its effects to the [`Outbound`] of their connection. Before
//!    the next input, also report a refusal on this connection to [`Inbound::channel_refused`] or
//!    [`Inbound::connection_refused`], and a closed channel to [`Inbound::channel_closed`]. Pass
//!    the session's own output to [`Outbound::send`].
//! 3. Call [`Outbound::flush`], write the slices from [`Outbound::transmit`], and report the bytes
//!    written to [`Outbound::advance`].
//! 4. When the journal has committed [`Outbound::waits_for`], call [`Outbound::committed`] and
//!    repeat step 3.
//! 5. Call [`Inbound::timeout`] at [`Inbound::deadline`], and [`Outbound::heartbeat`] at
//!    [`Outbound::heartbeat_due`].
//! 6. When the socket closes, execute the command that [`Inbound::disconnected`] returns.

mod action;
mod channel_map;
mod config;
mod handshake;
mod inbound;
mod outbound;
pub mod refusal;
mod relay;
mod sasl;
mod session;
mod suspended;
mod term;
mod violation;

pub use action::{Action, AuthError, CloseReason, OpenError, Outgoing, Sink};
pub use config::SessionConfig;
pub use handshake::{PROTOCOL_HEADER, PROTOCOL_HEADER_0_9};
pub use inbound::{Inbound, Negotiated};
pub use menzil_amqp_codec::{frame, method, methods};
pub use outbound::Outbound;
pub use sasl::{Mechanism, Secret};
pub use session::AmqpSession;
pub use violation::{Code, Violation};

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub use self::{inbound::request::to_shard_request, relay::AmqpRelay, suspended::SuspendedSession};
