//! The size and the name of a backlog, which is anything in a shard that accumulates messages.

use menzil_model::{Name, QueueId};

use crate::queue::{Queue, QueueRole, QueueTable};
use crate::shard::session::Sessions;

/// The bytes counted for an entry in addition to its message.
pub(super) const ENTRY_BYTES: u64 = 128;
/// The approximate memory of an entry in a dormant session.
pub(super) const DORMANT_ENTRY_BYTES: u64 = 16;
/// The approximate memory of a queue apart from its messages.
pub const QUEUE_MEMORY_BYTES: u64 = 3 << 10;
/// A deduplication window of the default size is not counted, because it fills in any healthy queue.
const IGNORED_KEYS: u64 = 100_000;
/// The approximate size of a deduplication key in memory, and in two checkpoints.
const KEY_BYTES: u64 = 48;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum BacklogId {
    /// All retained MQTT messages.
    #[default]
    Retained,
    /// The offline MQTT sessions that are not tracked separately.
    OfflineSessions(Group),
    Queue(QueueId),
}

/// Offline sessions are grouped by the messages that they receive, so a session can be in both groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Group {
    /// Messages with many recipients.
    Broadcast,
    /// All other messages.
    Direct,
}

/// What a backlog belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BacklogKind {
    /// A classic or quorum queue.
    Queue,
    /// A stream.
    Stream,
    /// An MQTT session.
    Session,
    /// Many small offline MQTT sessions. The name says which of their messages count.
    OfflineSessions,
    /// An MQTT shared subscription.
    SharedSubscription,
    /// An exchange that delays or retains messages.
    Exchange,
    /// A collection.
    Collection,
    /// The retained MQTT messages, which have no name.
    Retained,
}

/// A backlog as users know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BacklogName {
    /// What the backlog belongs to.
    pub kind: BacklogKind,
    /// The name of that object.
    pub name: Name,
}

impl BacklogName {
    pub(super) fn of(queues: &QueueTable, id: BacklogId) -> Option<Self> {
        let named = |kind, name: &[u8]| Self {
            kind,
            name: Name::truncated_from(name),
        };
        let id = match id {
            BacklogId::Retained => return Some(named(BacklogKind::Retained, b"")),
            BacklogId::OfflineSessions(Group::Broadcast) => {
                return Some(named(BacklogKind::OfflineSessions, b"broadcasts"));
            }
            BacklogId::OfflineSessions(Group::Direct) => {
                return Some(named(BacklogKind::OfflineSessions, b"direct messages"));
            }
            BacklogId::Queue(id) => id,
        };
        if let Some(session) = queues.dormant(id) {
            return Some(named(BacklogKind::Session, session.client_id()));
        }
        let queue = queues.get(&id)?;
        let name = queue.definition.name.as_bytes();
        Some(match &queue.role {
            QueueRole::Classic => named(BacklogKind::Queue, name),
            QueueRole::Stream(_) => named(BacklogKind::Stream, name),
            QueueRole::Session(session) => named(BacklogKind::Session, &session.client_id),
            QueueRole::SharedSubscription(_) => named(BacklogKind::SharedSubscription, name),
            QueueRole::RetentionStore(_) | QueueRole::DelayStore => {
                named(BacklogKind::Exchange, name)
            }
            QueueRole::CollectionBacklog => named(BacklogKind::Collection, name),
        })
    }

    /// Returns a phrase such as `queue 'orders'`. `quote` formats the name.
    pub fn describe(&self, quote: impl FnOnce(&Name) -> String) -> String {
        let noun = match self.kind {
            BacklogKind::Queue => "queue",
            BacklogKind::Stream => "stream",
            BacklogKind::Session => "MQTT session",
            BacklogKind::SharedSubscription => "shared subscription",
            BacklogKind::Exchange => "exchange",
            BacklogKind::Collection => "collection",
            BacklogKind::OfflineSessions => {
                return format!("a group of offline MQTT sessions with {}", self.name);
            }
            BacklogKind::Retained => return "the store of retained MQTT messages".to_owned(),
        };
        format!("{noun} {}", quote(&self.name))
    }

    /// Returns the phrase without the identifier of an MQTT client.
    pub(super) fn describe_for_any_user(&self) -> String {
        if self.kind == BacklogKind::Session {
            "an MQTT session".to_owned()
        } else {
            self.to_string()
        }
    }
}

impl std::fmt::Display for BacklogName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.describe(|name| format!("'{name}'")))
    }
}

/// One measurement of a backlog. It takes constant time, and leaves a dormant session dormant.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Measurement {
    /// The size of the messages, as the quota counts it.
    pub(super) message_bytes: u64,
    pub(super) message_count: u64,
    pub(super) disk_bytes: u64,
    /// The memory outside the body cache, which has its own limit.
    pub(super) memory_bytes: u64,
    /// A number that increases when messages leave.
    pub(super) removed_count: u64,
    /// Whether a consumer removes messages. The readers of a stream do not.
    pub(super) has_consumer: bool,
    pub(super) is_offline_session: bool,
    /// Whether the backlog is a stream that is being read.
    pub(super) has_reader: bool,
    /// Identifies the oldest delivery on which a consumer may still be working.
    pub(super) oldest_delivery: Option<u64>,
    /// Whether the backlog has reached a limit of its own.
    pub(super) is_at_limit: bool,
    /// The multiple of its size, in percent, by which its own limit still lets it grow.
    pub(super) room_percent: Option<u64>,
}

impl Measurement {
    pub(super) fn of_retained(sessions: &Sessions) -> Self {
        let bytes = sessions.retained_bytes;
        let topics = &sessions.retained;
        let index_bytes = topics.len() as u64 * ENTRY_BYTES + topics.topic_name_bytes();
        Self {
            message_bytes: bytes,
            disk_bytes: bytes + index_bytes,
            memory_bytes: topics.memory_bytes(),
            ..Self::default()
        }
    }

    /// Measures a queue of any role. One that does not exist is empty.
    pub(super) fn of(queues: &QueueTable, id: QueueId) -> Self {
        let Some(session) = queues.dormant(id) else {
            return queues.get(&id).map_or_default(Self::of_queue);
        };
        let backlog = session.backlog();
        Self {
            message_bytes: backlog.total_bytes,
            message_count: backlog.count,
            disk_bytes: backlog.total_bytes + backlog.count * ENTRY_BYTES,
            memory_bytes: backlog.count * DORMANT_ENTRY_BYTES,
            removed_count: 0,
            has_consumer: session.is_connected(),
            is_offline_session: !session.is_connected(),
            has_reader: false,
            oldest_delivery: None,
            room_percent: None,
            is_at_limit: backlog.count > 0
                && session.settings.exceeds_length_limit(
                    slightly_above(backlog.count, backlog.count),
                    slightly_above(session.size_for_limit(), backlog.count),
                ),
        }
    }

    pub(super) fn of_queue(queue: &Queue) -> Self {
        let index = &queue.index;
        let mut memory = queue.memory;
        let memory_bytes = match index.len() {
            0 => 0,
            _ => index
                .memory_bytes()
                .saturating_sub(memory.measure_bytes(index)),
        };
        let key_bytes = queue.unexpired_key_count().saturating_sub(IGNORED_KEYS) * KEY_BYTES;
        let message_bytes = message_bytes(queue);
        let stream = queue.role.stream();
        let has_consumer = stream.is_none() && queue.has_consumer_or_mqtt_client();
        let is_offline_session = queue.role.session().is_some() && !has_consumer;
        // An offline session must not seem to shrink when it stops being dormant.
        let memory_bytes_min = if is_offline_session {
            index.len() * DORMANT_ENTRY_BYTES
        } else {
            0
        };
        Self {
            message_bytes,
            message_count: index.len(),
            disk_bytes: (message_bytes + index.len() * ENTRY_BYTES).saturating_sub(memory_bytes)
                + key_bytes,
            memory_bytes: memory_bytes.max(memory_bytes_min) + key_bytes,
            removed_count: stream
                .map_or_else(|| queue.counters.left(), |stream| stream.first_offset),
            has_consumer,
            is_offline_session,
            has_reader: stream.is_some() && queue.has_consumer_or_mqtt_client(),
            oldest_delivery: oldest_delivery(queue, has_consumer),
            room_percent: if key_bytes == 0 {
                room_percent(queue)
            } else {
                None
            },
            is_at_limit: is_at_limit(queue),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.disk_bytes + self.memory_bytes == 0
    }

    pub(super) fn is_consumed(&self) -> bool {
        self.has_consumer || self.has_reader
    }

    /// Whether a new message is certain to make the backlog larger for some time.
    pub(super) fn accumulates(&self) -> bool {
        !self.has_consumer && !self.is_at_limit
    }
}

pub(super) fn message_bytes(queue: &Queue) -> u64 {
    queue.index.ready_total_bytes() + queue.index.unsettled_total_bytes()
}

fn oldest_delivery(queue: &Queue, has_consumer: bool) -> Option<u64> {
    // A classic queue can have deliveries of `basic.get`.
    let may_have_deliveries = has_consumer || matches!(queue.role, QueueRole::Classic);
    if !may_have_deliveries || queue.definition.id.is_backlog() {
        return None;
    }
    if queue.index.unsettled_count() > queue.pending_dead_letter_count() {
        return queue.index.oldest_unsettled_counter(queue.order);
    }
    // A worker that acknowledges first, or not at all, may be working on the last entry that left.
    let is_taken_from = has_consumer || is_polled(queue);
    let has_waiting_work = queue.index.ready_count() > 0 && queue.allows_delivery();
    (is_taken_from && has_waiting_work).then(|| queue.counters.left())
}

pub(super) fn is_polled(queue: &Queue) -> bool {
    let counters = &queue.delivery_counters;
    counters.get + counters.get_no_ack > 0
}

fn is_at_limit(queue: &Queue) -> bool {
    // The limits do not apply to unacknowledged messages.
    queue.index.ready_count() > queue.index.unsettled_count() && is_nearly_full(queue)
}

/// Whether the queue discards or refuses messages at some size or age of its own.
pub(super) fn has_own_limit(queue: &Queue) -> bool {
    let has_age_limit = queue
        .settings
        .stream
        .is_some_and(|stream| stream.age_max.is_some());
    has_age_limit || limits(queue).next().is_some()
}

/// Whether a few more ready messages would exceed a limit of the backlog.
pub(super) fn is_nearly_full(queue: &Queue) -> bool {
    let count = queue.index.ready_count();
    limits(queue).any(|(amount, max)| slightly_above(amount, count) > max)
}

/// The limits do not apply to unacknowledged messages, so those count as further room.
fn room_percent(queue: &Queue) -> Option<u64> {
    let index = &queue.index;
    let unsettled_percent = index.unsettled_count() * 100 / index.len().max(1);
    limits(queue)
        .map(|(amount, max)| max.saturating_sub(amount).saturating_mul(100) / amount.max(1))
        .min()
        .map(|percent| percent.saturating_add(1 + unsettled_percent))
}

/// Returns the current amount and the maximum for each limit of the backlog.
fn limits(queue: &Queue) -> impl Iterator<Item = (u64, u64)> {
    let index = &queue.index;
    let count = index.ready_count();
    let limits = if let Some(stream) = queue.settings.stream {
        [(count, None), (index.ready_total_bytes(), stream.bytes_max)]
    } else if let Some(state) = queue.role.retention_state() {
        [
            (count, state.retention.length_max),
            (index.ready_bytes(), state.retention.bytes_max),
        ]
    } else {
        [
            (count, queue.settings.length_max),
            (queue.ready_size_for_limit(), queue.settings.bytes_max),
        ]
    };
    limits
        .into_iter()
        .filter_map(|(amount, max)| Some((amount, max?)))
}

/// Adds an average entry and 3 % to the total of `count` entries. Messages differ in size, so a
/// full queue is usually a little below its limit.
fn slightly_above(total: u64, count: u64) -> u64 {
    total + total / count.max(1) + total / 32
}
