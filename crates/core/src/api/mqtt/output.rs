//! The packets that a shard sends to the client of an MQTT session.
//!
//! An outgoing PUBLISH is called a *copy*, because each subscriber gets its own copy of a message,
//! with its own QoS and flags.

use std::sync::Arc;

use menzil_model::{ConnectionId, Message};

use super::notes::TopicNotes;
use super::request::TopicPublish;
use crate::api::DELIVERY_OVERHEAD_BYTES;

/// A packet or notification for a session's client.
#[derive(Clone, Debug)]
pub enum SessionOutput {
    /// CONNACK with success.
    Opened {
        /// Whether an existing session was resumed.
        session_present: bool,
    },
    /// PUBLISH
    Copy(OwnedTopicDelivery),
    /// PUBACK or PUBREC, depending on the QoS.
    Published {
        /// The packet identifier of the PUBLISH.
        packet_id: u16,
        /// The QoS of the PUBLISH: 1 or 2.
        qos: u8,
        /// The result of the PUBLISH.
        verdict: Verdict,
    },
    /// PUBREL
    Release {
        /// The packet identifier of the PUBLISH.
        packet_id: u16,
        /// False if the packet identifier was not found.
        is_known: bool,
    },
    /// PUBCOMP
    Completed {
        /// The packet identifier of the PUBLISH.
        packet_id: u16,
        /// False if the packet identifier was not found.
        is_known: bool,
    },
    /// SUBACK
    Subscribed {
        /// The packet identifier of the SUBSCRIBE.
        packet_id: u16,
        /// The reason codes, in the order of the filters.
        codes: Vec<u8>,
    },
    /// UNSUBACK
    Unsubscribed {
        /// The packet identifier of the UNSUBSCRIBE.
        packet_id: u16,
        /// For each filter of the UNSUBSCRIBE, whether the subscription existed.
        were_there: Vec<bool>,
    },
    /// The connection must be closed; further requests from it are ignored.
    Ended(EndReason),
    /// Tells the relay of a clean session that the preceding deliveries include the retained
    /// messages for all publishes and subscriptions up to this journal index.
    #[doc(hidden)]
    RetainedMark(u64),
}

impl SessionOutput {
    /// The flow-control credit that a [`SessionOutput::RetainedMark`] uses.
    #[doc(hidden)]
    pub const MARK_CREDIT_BYTES: u64 = 10;
}

/// The result of a PUBLISH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The message was accepted.
    Accepted,
    /// The message was accepted, but has no recipient.
    NoMatch,
    /// The message was refused because a queue or the disk is full.
    Full,
}

/// Why the server ends a session's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndReason {
    /// Another connection took over the client identifier.
    TakenOver,
    /// The client exceeded the server's Receive Maximum.
    TooManyAtOnce,
    /// The client sent an acknowledgement that does not match the message's QoS.
    WrongAck,
    /// The session exceeded a limit whose policy is to disconnect.
    LimitReached,
    /// An administrative action ended the session.
    Administrative,
    /// The session's user was deleted.
    UserDeleted,
    /// Sent instead of [`SessionOutput::Opened`]: the disk is too full to store the session or its
    /// will, or the will would reach a blocked backlog.
    NoRoom,
}

/// An outgoing PUBLISH that borrows its message.
#[derive(Clone, Copy, Debug)]
pub struct TopicDelivery<'a> {
    /// The receiving connection.
    pub to: ConnectionId,
    /// The journal index that must be committed before this is sent; 0 means no wait.
    pub after: u64,
    /// The packet identifier; 0 for QoS 0.
    pub packet_id: u16,
    /// Quality of service.
    pub qos: u8,
    /// The DUP flag: the message may have been sent before.
    pub dup: bool,
    /// The retain flag.
    pub retain: bool,
    /// Subscription identifiers, one for each subscription that has one.
    pub ids: &'a [u32],
    /// The remaining message expiry interval, in seconds.
    pub expiry: Option<u32>,
    /// The message.
    pub content: CopyContent<'a>,
}

/// The message of an outgoing PUBLISH.
#[derive(Clone, Copy, Debug)]
pub enum CopyContent<'a> {
    /// A message from the session's queue.
    Stored(&'a Arc<Message>),
    /// A message forwarded directly from the publisher's input buffer.
    Passing {
        /// The publish.
        publish: &'a TopicPublish<'a>,
        /// A cache key that identifies the topic and properties.
        envelope: u64,
    },
}

impl TopicDelivery<'_> {
    /// Converts to an outgoing PUBLISH that owns its message.
    pub fn to_owned(&self) -> OwnedTopicDelivery {
        OwnedTopicDelivery {
            packet_id: self.packet_id,
            qos: self.qos,
            dup: self.dup,
            retain: self.retain,
            ids: self.ids.into(),
            expiry: self.expiry,
            message: match self.content {
                CopyContent::Stored(message) => Arc::clone(message),
                // With `usize::MAX`, the payload is not split into chunks.
                CopyContent::Passing { publish, .. } => Arc::new(publish.message(usize::MAX)),
            },
        }
    }

    /// Returns the message's MQTT metadata: its QoS, topic and properties.
    pub fn notes(&self) -> TopicNotes<'_> {
        match self.content {
            CopyContent::Stored(message) => TopicNotes::read(message.notes()).unwrap_or_default(),
            CopyContent::Passing { publish, .. } => publish.notes(),
        }
    }

    /// Returns the bytes that this PUBLISH counts against the connection's flow-control credit.
    pub fn credit_bytes(&self) -> u64 {
        DELIVERY_OVERHEAD_BYTES
            + match self.content {
                CopyContent::Stored(message) => message.total_bytes(),
                CopyContent::Passing { publish, .. } => publish.total_bytes(),
            }
    }
}

/// An outgoing PUBLISH that owns its message, unlike a [`TopicDelivery`].
#[derive(Clone, Debug)]
pub struct OwnedTopicDelivery {
    /// The packet identifier; 0 for QoS 0.
    pub packet_id: u16,
    /// Quality of service.
    pub qos: u8,
    /// The DUP flag: the message may have been sent before.
    pub dup: bool,
    /// The retain flag.
    pub retain: bool,
    /// The subscription identifiers.
    pub ids: Box<[u32]>,
    /// The remaining message expiry interval, in seconds.
    pub expiry: Option<u32>,
    /// The message to send.
    pub message: Arc<Message>,
}

impl OwnedTopicDelivery {
    /// Borrows this as an outgoing PUBLISH for the connection `to`.
    pub fn borrowed(&self, to: ConnectionId, after: u64) -> TopicDelivery<'_> {
        TopicDelivery {
            to,
            after,
            packet_id: self.packet_id,
            qos: self.qos,
            dup: self.dup,
            retain: self.retain,
            ids: &self.ids,
            expiry: self.expiry,
            content: CopyContent::Stored(&self.message),
        }
    }
}
