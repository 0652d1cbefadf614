//! The protocol session of one connection, without IO. [`Inbound`] turns bytes into requests to the
//! core, and [`Outbound`] turns the core's effects into bytes. The *driver*, the task that owns the
//! socket, connects them as follows:
//!
//! 1. Read from the socket and pass the bytes to [`Inbound::receive`].
//! 2. Perform the actions that reach the [`Sink`], in order. Execute publishes and requests in the
//!    shard, and pass their effects to the [`Outbound`] of their connection. Pass the session's own
//!    output to [`Outbound::send`]. Check a login, pass the result to [`Inbound::authenticated`],
//!    and call [`Inbound::receive`] again, with an empty slice if necessary.
//! 3. Execute the requests from [`Outbound::take_requests`], call [`Outbound::flush`], and write
//!    the bytes from [`Outbound::hand_over`].
//! 4. When the journal has committed [`Outbound::waits_for`], call [`Outbound::committed`] and
//!    repeat step 3.
//! 5. Call [`Inbound::timeout`] at [`Inbound::deadline`].
//! 6. On [`menzil_core::SessionOutput::Ended`], call [`Inbound::session_ended`] before the next
//!    input. If there is an [`Outbound::failure`], call [`Inbound::fail`].
//! 7. When the socket closes, execute the request that [`Inbound::disconnected`] returns.

mod action;
mod config;
mod fault;
mod inbound;
mod outbound;
mod rate;
mod resume;
mod scram;
mod traffic;

pub(crate) use resume::RETAINED_MARK_HEADER;

pub use action::{
    Accepted, Action, Admission, AuthStep, CloseReason, Login, Outgoing, OwnedPublish, Permission,
    Secret, Sink,
};
pub use config::{Denied, MqttConfig};
pub use fault::Fault;
pub use inbound::{CompactInbound, Inbound};
pub use outbound::{CompactOutbound, Outbound, Reasons};
pub use rate::Rate;
pub use resume::{Parameters, SuspendedState};
pub use scram::{SCRAM_SHA_256, ScramCredentials, ScramError, ScramExchange, ScramFirst};
pub use traffic::Traffic;

/// The keep alive timeout is one and a half times the keep alive (MQTT-3.1.2-22).
const TIMEOUT_MS_PER_KEEP_ALIVE_SECOND: u64 = 1500;

/// Returns how long a client with this keep alive may be silent.
pub(crate) fn keep_alive_timeout_ms(keep_alive_s: u16) -> u64 {
    u64::from(keep_alive_s) * TIMEOUT_MS_PER_KEEP_ALIVE_SECOND
}
