//! The steps that import MQTT state from another broker.
//!
//! A session is imported with `Begin`, any number of `Enqueue` and `Subscribe` steps, and `Finish`.
//! Until the last step it is *incomplete*, and no client can resume it. The later steps identify
//! the session by the ID of its queue.

use bytes::Bytes;
use menzil_model::fact::Subscription;
use menzil_model::{Name, QueueId};

use super::request::TopicPublish;
use super::retained_source::RetainedSource;

/// One step of an import. Its topics and filters are well-formed.
#[derive(Clone, Debug)]
pub enum Step<'a> {
    /// Stores a retained message, unless its topic already has one. It is not delivered to current
    /// subscribers. The second field is its publisher, if that is known.
    Retain(TopicPublish<'a>, Option<RetainedSource>),
    /// Creates an incomplete session with this client identifier, unless a complete one exists.
    Begin(Bytes),
    /// Appends a message to an incomplete session. Messages that were sent come first, with their
    /// packet identifiers.
    Enqueue(QueueId, TopicPublish<'a>, DeliveryStage),
    /// Adds a subscription, which is not shared, to an incomplete session.
    Subscribe(QueueId, Subscription),
    /// Completes a session, after which its client can resume it.
    Finish(QueueId, FinalSessionState),
}

/// How far the delivery of a message has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryStage {
    /// The message has not been sent.
    Queued,
    /// The client may have received the PUBLISH.
    Sent,
    /// The client has sent PUBREC, so only PUBREL remains.
    Released,
}

/// The rest of a session's state.
#[derive(Clone, Debug)]
pub struct FinalSessionState {
    /// The encoded owner of the session, as in [`crate::SessionOpen::user`].
    pub user: Name,
    /// The exchange that the session uses instead of the default MQTT exchange, if any.
    pub exchange: Option<Name>,
    /// The session expiry interval in seconds; `u32::MAX` means never.
    pub expiry: u32,
    /// How much of the session expiry interval remains, or `None` if it has not begun.
    pub remaining_ms: Option<u64>,
    /// The packet identifiers of the client's QoS 2 messages that await PUBREL.
    pub awaiting_pubrel: Vec<u16>,
}

/// Why a step was not carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The topic has a retained message, or the client has a session.
    Exists,
    /// A client or another import has replaced the incomplete session.
    Replaced,
    /// A limit of the session or of the retained messages is reached.
    Limit,
    /// QoS 0 messages are not queued for offline clients.
    Qos0,
    /// The disk is full.
    DiskFull,
}
