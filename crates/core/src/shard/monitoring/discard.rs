//! Messages that the broker discarded without being asked to, collected for the log.
//!
//! Limits that an application sets on its own queues, such as a length or a time to live, are
//! counted but not reported here.

use bytes::Bytes;
use menzil_model::{Name, QueueId};

use super::Shard;
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::Queues;
use crate::shard::session::{SessionSettings, Sessions};

/// Messages that one session or queue lost for one reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discard {
    /// The session or queue.
    pub source: DiscardSource,
    /// Why the messages were discarded.
    pub reason: DiscardReason,
    /// The number of messages.
    pub count: u64,
}

/// Where messages were discarded.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DiscardSource {
    /// An MQTT session, by client identifier.
    Session(Bytes),
    /// A queue or a shared subscription, by queue name.
    Queue(Name),
    /// An exchange that delays messages, by name.
    Exchange(Name),
    /// The retained message of a topic, by topic name.
    Topic(Bytes),
    /// A database collection that stores messages, by name.
    Collection(Name),
    /// The remaining sources, combined because there are too many to report individually.
    Others,
}

/// Why messages were discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DiscardReason {
    /// A session or shared subscription holds its maximum number of messages.
    SessionMessages,
    /// A session or shared subscription holds its maximum number of bytes.
    SessionBytes,
    /// Queued QoS 0 messages use all the memory that they may have.
    Qos0Memory,
    /// A session reached the server's maximum expiry interval.
    SessionExpiry,
    /// Another user connected with the session's client identifier.
    SessionReplaced,
    /// The last member left a shared subscription.
    GroupEnded,
    /// The client may no longer read the subscription that the messages were queued for.
    Revoked,
    /// The message exceeds the client's Maximum Packet Size.
    PacketSize,
    /// The number of topics with a retained message has reached its limit.
    RetainedTopics,
    /// Retained messages have reached their maximum size.
    RetainedBytes,
    /// The topic name is too long for a routing key.
    TopicLength,
    /// A queue without a dead-letter exchange reached its delivery limit.
    DeliveryLimit,
    /// The dead-letter exchange is missing or routes the message nowhere.
    DeadLetterUnroutable,
    /// The message would return to a queue that dead-lettered it before.
    DeadLetterCycle,
    /// A target queue refused the dead letter.
    DeadLetterRefused,
    /// Too many refused messages wait to be dead-lettered.
    DeadLetterBacklog,
    /// A delayed message was routed to no queue when it was due.
    DelayedUnroutable,
    /// A consumer of direct replies does not read them.
    ReplyBacklog,
    /// Too many messages wait to be written to a database collection.
    IngestBacklog,
    /// Messages were removed from a stream before a reader had received them.
    StreamRetention,
    /// A consumer of a stream skipped a sub-entry batch that cannot be decoded.
    StreamUndecodable,
    /// Matching a message against a Redis client's glob patterns would have exceeded the client's
    /// share of CPU time.
    PatternWork,
    /// A queue was deleted while its dead letters waited.
    DeadLetterDeleted,
}

impl DiscardReason {
    /// Describes why messages were discarded, with the setting or argument that controls it.
    pub fn describe(self) -> (&'static str, Option<&'static str>) {
        match self {
            Self::SessionMessages => (
                "too many messages are queued for an MQTT subscriber",
                Some("mqtt_session_messages_max"),
            ),
            Self::SessionBytes => (
                "too many bytes are queued for an MQTT subscriber",
                Some("mqtt_session_bytes_max"),
            ),
            Self::Qos0Memory => (
                "a QoS 0 subscriber is too slow, and its share of memory is used up",
                Some("memory_high_watermark"),
            ),
            Self::SessionExpiry => ("the session expired", Some("mqtt_session_expiry_max")),
            Self::SessionReplaced => ("another user connected with this client identifier", None),
            Self::GroupEnded => ("the last member left the shared subscription", None),
            Self::Revoked => ("the client may no longer read their topics", None),
            Self::PacketSize => (
                "they are larger than the client accepts",
                Some("the client's Maximum Packet Size"),
            ),
            Self::RetainedTopics => (
                "they were not retained, because too many topics have a retained message",
                Some("mqtt_retained_max"),
            ),
            Self::RetainedBytes => (
                "they were not retained, because retained messages take too many bytes",
                Some("mqtt_retained_bytes_max"),
            ),
            Self::TopicLength => (
                "they reach no AMQP queue, because their routing key would exceed 255 bytes",
                None,
            ),
            Self::DeliveryLimit => (
                "delivery failed too often, and the queue has no dead-letter exchange",
                Some("x-delivery-limit"),
            ),
            Self::DeadLetterUnroutable => (
                "the dead-letter exchange does not exist or routes them to no queue",
                Some("x-dead-letter-exchange"),
            ),
            Self::DeadLetterCycle => (
                "dead-lettering them would form a cycle",
                Some("x-dead-letter-exchange"),
            ),
            Self::DeadLetterRefused => (
                "a queue behind the dead-letter exchange is full",
                Some("x-dead-letter-strategy"),
            ),
            Self::DeadLetterBacklog => (
                "too many refused messages wait to be dead-lettered",
                Some("x-overflow"),
            ),
            Self::DeadLetterDeleted => (
                "their queue was deleted while they waited to be dead-lettered",
                None,
            ),
            Self::DelayedUnroutable => ("no queue was bound for them when their delay ended", None),
            Self::ReplyBacklog => ("the consumer of direct replies does not read them", None),
            Self::IngestBacklog => (
                "too many messages wait to be stored in the collection",
                Some("backlog_max"),
            ),
            Self::StreamRetention => (
                "a reader of the stream fell behind, and they were removed before it got them",
                Some("x-max-age or x-max-length-bytes"),
            ),
            Self::StreamUndecodable => (
                "an AMQP consumer skipped them, because their sub-entry batch is corrupt",
                None,
            ),
            Self::PatternWork => (
                "they were not matched against a Redis client's patterns, which would exceed 8 \
                 million steps for all clients; use shorter channels, or fewer patterns that begin \
                 with a wildcard",
                None,
            ),
        }
    }
}

/// The most pairs of source and reason that are counted separately between two calls of
/// [`Shard::take_discards`]. Further sources count as `DiscardSource::Others`.
const DISCARDS_MAX: usize = 1024;

impl Shard {
    /// Returns the discards since the last call.
    pub fn take_discards(&mut self) -> Vec<Discard> {
        if self.monitoring.discards.is_empty() {
            return Vec::new();
        }
        self.monitoring
            .discards
            .drain()
            .map(|((source, reason), count)| Discard {
                source,
                reason,
                count,
            })
            .collect()
    }
}

impl Monitoring {
    /// Records that a queue or session discarded `count` messages.
    #[cold]
    pub(crate) fn record_discard(
        &mut self,
        queues: &Queues,
        id: QueueId,
        reason: DiscardReason,
        count: u64,
    ) {
        let Some(queue) = queues.by_id.get(&id) else {
            return;
        };
        let source = match queue.role.session() {
            Some(session) => DiscardSource::Session(session.client_id.clone()),
            None => DiscardSource::Queue(queue.definition.name.clone()),
        };
        self.record_discard_from(source, reason, count);
    }

    /// Records the discard of all messages in a queue that is about to be deleted.
    pub(crate) fn record_backlog_discard(
        &mut self,
        queues: &Queues,
        id: QueueId,
        reason: DiscardReason,
    ) {
        let count = queues.by_id.get(&id).map_or(0, |queue| queue.index.len());
        self.record_discard(queues, id, reason, count);
    }

    /// Records that a session or shared subscription discarded `count` messages, and determines
    /// which limit caused that. `pending_count` is the number of entries that the queue has
    /// accepted but not yet enqueued.
    pub(crate) fn record_session_limit_discard(
        &mut self,
        queues: &mut Queues,
        sessions: &Sessions,
        settings: &SessionSettings,
        id: QueueId,
        pending_count: u64,
        count: u64,
    ) {
        queues.counters.session_limit_dropped += count;
        let ready_count = queues.by_id.get(&id).map(|queue| queue.index.ready_count());
        let reason = if sessions.qos0.is_dropping {
            DiscardReason::Qos0Memory
        } else if ready_count.unwrap_or(0) + pending_count >= settings.messages_max {
            DiscardReason::SessionMessages
        } else {
            DiscardReason::SessionBytes
        };
        self.record_discard(queues, id, reason, count);
    }

    #[cold]
    pub(crate) fn record_discard_from(
        &mut self,
        source: DiscardSource,
        reason: DiscardReason,
        count: u64,
    ) {
        let discards = &mut self.discards;
        let mut key = (source, reason);
        if discards.len() >= DISCARDS_MAX && !discards.contains_key(&key) {
            key = (DiscardSource::Others, reason);
        }
        if count > 0 {
            *discards.entry(key).or_default() += count;
        }
    }
}
