//! MQTT options that the settings, the core and the protocol session share.

mod channel;
mod translation;

pub use channel::{channel_to_topic, topic_to_channel};
pub use translation::Translation;

/// Which connected member of a shared subscription gets a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SharedStrategy {
    /// The next member in rotation that can accept a message.
    #[default]
    RoundRobin,
    /// The member with the fewest unacknowledged messages; ties rotate.
    LeastInFlight,
    /// The member that has been connected longest. Messages wait while it cannot accept more.
    Sticky,
}

/// What happens when a session's queue is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SessionLimit {
    /// The oldest message is dropped.
    #[default]
    DropOldest,
    /// The new message is dropped.
    DropNewest,
    /// The new message is dropped and the client is disconnected.
    Disconnect,
}

/// The response to a denied publish in MQTT versions before 5.0, which have no negative
/// acknowledgement. A message in which a bridge reports its connection state is always
/// acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Denied {
    /// The connection closes.
    #[default]
    Close,
    /// The message is dropped without an acknowledgement.
    Silent,
}
