//! MQTT 3.1, 3.1.1 and 5.0, without IO.
//!
//! [`codec`] converts between bytes and packets. It is stateless, and rejects what is invalid in a
//! single packet. The protocol session ([`Inbound`] and [`Outbound`], the two halves of a
//! connection) checks the rules that need connection state, such as alias limits, identifiers in
//! flight and packet order. The core holds all state that outlives a connection.

#![forbid(unsafe_code)]

pub mod codec;
mod relay;
mod session;

pub use session::{
    Accepted, Action, Admission, AuthStep, CloseReason, Denied, Fault, Inbound, Login, MqttConfig,
    Outbound, Outgoing, OwnedPublish, Permission, Rate, Reasons, SCRAM_SHA_256, ScramCredentials,
    ScramError, ScramExchange, ScramFirst, Secret, Sink, Traffic,
};

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub mod mosquitto_db;
#[doc(hidden)]
pub use self::{
    relay::MqttRelay,
    session::{CompactInbound, CompactOutbound, Parameters, SuspendedState},
};
