//! The options of a viewer, which watches MQTT topics without a subscription, and the copies of
//! messages that it receives (ADR 0042).

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::Message;

use super::notes::TopicNotes;
use super::rights::TopicRights;

/// Identifies a viewer within its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ViewerId(pub(crate) u64);

/// Selects the messages that a viewer sees.
#[derive(Clone, Debug)]
pub struct ViewerOptions {
    /// The topic filters to watch. They must be well-formed and must not be shared subscriptions.
    pub filters: Vec<String>,
    /// The topics that the viewer's user may read; `None` allows every topic.
    pub rights: Option<Arc<TopicRights>>,
    /// The number of bytes of each payload that the viewer needs.
    pub payload_bytes_max: usize,
    /// Whether the viewer starts with the retained messages of its topics.
    pub wants_retained: bool,
}

impl ViewerOptions {
    /// Whether the user's rights let the viewer see a topic.
    pub fn may_read(&self, topic: &[u8]) -> bool {
        let rights = self.rights.as_ref();
        rights.is_none_or(|rights| rights.may_read(topic))
    }
}

/// A copy of the start of a message. It refers to no queue entry and no journal record.
#[derive(Clone, Debug)]
pub struct ViewedMessage {
    /// The message's QoS, topic and MQTT properties, encoded as [`TopicNotes`].
    pub(crate) notes: Bytes,
    /// The retain flag that the message was published with.
    pub retain: bool,
    /// The start of the payload, which may be longer than the viewer needs.
    pub payload: Bytes,
    /// The size of the whole payload.
    pub payload_bytes: u64,
    /// When the copy was made, in milliseconds since 1970.
    pub received_at: u64,
}

impl ViewedMessage {
    /// Copies the first `bytes_max` payload bytes of a retained message. `message` may have been
    /// read only that far, so `payload_bytes` gives the size of the whole payload.
    pub fn from_retained(
        message: &Message,
        payload_bytes: u64,
        bytes_max: usize,
        received_at: u64,
    ) -> Self {
        Self {
            notes: Bytes::copy_from_slice(message.notes()),
            retain: true,
            payload: copy_body_prefix(message.body_parts(), bytes_max),
            payload_bytes,
            received_at,
        }
    }

    /// The QoS, topic and MQTT properties.
    pub fn notes(&self) -> TopicNotes<'_> {
        TopicNotes::read(&self.notes).unwrap_or_default()
    }

    /// The size that counts against the limit of a buffer.
    pub fn memory_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.notes.len() + self.payload.len()
    }
}

/// The copies that have been buffered for a viewer since it last took them.
#[derive(Debug)]
pub struct ViewedMessages {
    /// The copies, oldest first.
    pub messages: Vec<ViewedMessage>,
    /// The number of copies that were dropped because a buffer was full, since the viewer was
    /// added.
    pub dropped: u64,
}

/// Copies the first bytes of a body. A slice would keep the whole body in memory.
pub(crate) fn copy_body_prefix(
    parts: impl IntoIterator<Item = impl AsRef<[u8]>>,
    bytes_max: usize,
) -> Bytes {
    let mut start = Vec::new();
    for part in parts {
        let part = part.as_ref();
        start.extend_from_slice(part.get(..bytes_max - start.len()).unwrap_or(part));
    }
    start.into_boxed_slice().into()
}

/// A fixed size that is counted for each copy, so that a limit on bytes also limits the number of
/// copies.
pub(crate) const OVERHEAD_BYTES: usize = 256;
