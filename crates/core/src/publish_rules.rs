//! The decisions that publishing with AMQP, MQTT and the stream protocol has in common. AMQP and
//! MQTT each have a *fast path* for simple cases, and a *general path* for all others.
//!
//! 1. **Admission.** A recipient accepts a message if it stays within its length limits or may drop
//!    older entries and, if the message must be written, the disk has room. A fast path never
//!    refuses a message: it leaves that to the general path.
//! 2. **Durability.** An entry is durable if its queue is durable and its message is persistent.
//!    In an MQTT session, the QoS must also be above 0. A message is written to the journal, once,
//!    if any of its entries is durable. Entries of streams and ingest backlogs are always durable.
//! 3. **Waiting.** A confirm waits for the commit of the message's record. A delivery or a QoS 0
//!    copy waits for that record only in a replicated shard, where a new leader may discard it.
//!    [`Queue::record_delivery`] returns the index that an enqueued entry must wait for.
//!
//! An *entry* is a message's place in one queue, and an *ingest backlog* is an internal queue of
//! messages for a database.

use menzil_model::QueueId;
use menzil_model::fact::Entry;

use crate::api::Log;
use crate::queue::{Queue, SettleBatch};

/// Whether the queue accepts every message within its length limits, so that the AMQP fast path
/// need only check those ([`exceeds_limit`]) and the disk space ([`fits_on_disk`]).
#[inline]
pub(crate) fn allows_fast_path(id: QueueId, queue: &Queue) -> bool {
    queue.settings.deduplication.is_none()
        && queue.message_groups.is_none()
        && !queue.has_controls()
        && !id.is_backlog()
        && !queue.role.is_stream()
        && !queue.holds_delayed_messages()
}

/// Whether a message must be enqueued even for the recipients that are ready. They then share its body,
/// whereas a direct delivery copies it into each connection.
#[inline]
pub(crate) fn must_share_body(body_bytes: u64, recipient_count: usize) -> bool {
    /// The protocols copy a smaller body in any case.
    const COPIED_BYTES_MAX: u64 = 4096;
    const COPIES_BYTES_MAX: u64 = 256 << 10;

    body_bytes > COPIED_BYTES_MAX
        && body_bytes * (recipient_count as u64).saturating_sub(1) > COPIES_BYTES_MAX
}

/// The number and size of the entries that a queue has accepted but not yet enqueued.
#[derive(Clone, Copy)]
pub(crate) struct PendingTotals {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

impl PendingTotals {
    pub(crate) const NONE: Self = Self { count: 0, bytes: 0 };
}

/// Whether a message of this size exceeds the queue's length limits.
#[inline]
pub(crate) fn exceeds_limit(queue: &Queue, pending: PendingTotals, message_bytes: u64) -> bool {
    let bytes = queue.settings.bytes_to_admit(message_bytes);
    queue.would_exceed_length_limit(pending.count + 1, pending.bytes + bytes)
}

/// Whether an MQTT session or shared subscription is full and cannot drop older messages.
#[inline]
pub(crate) fn is_session_full(queue: &Queue, pending: PendingTotals, bytes: u64) -> bool {
    exceeds_limit(queue, pending, bytes) && !queue.drops_oldest_to_fit(bytes)
}

/// Whether an MQTT session or shared subscription drops a message because no client is connected.
///
/// This applies to QoS 0 messages, unless `queues_qos0` says that they are queued for offline
/// clients.
#[inline]
pub(crate) fn drops_while_offline(qos: u8, is_connected: bool, queues_qos0: bool) -> bool {
    qos == 0 && !is_connected && !queues_qos0
}

/// Whether the disk has room for a message. A message that is not written needs none.
#[inline]
pub(crate) fn fits_on_disk(log: &dyn Log, is_written: bool, bytes: u64) -> bool {
    !is_written || log.has_room_for_message(bytes)
}

/// Whether a message is persistent. If it reaches a quorum queue or a stream, it is persistent in
/// all of its queues, so that after a crash either all of them have it or none does.
#[inline]
pub(crate) fn is_persistent(
    is_requested_by_publisher: bool,
    reaches_quorum_or_stream: impl FnOnce() -> bool,
) -> bool {
    is_requested_by_publisher || reaches_quorum_or_stream()
}

/// Whether a message's entry in a queue is durable.
#[inline]
pub(crate) fn is_entry_durable(queue: &Queue, is_persistent: bool) -> bool {
    is_persistent && queue.is_durable()
}

/// Whether a message's entry in an MQTT session or shared subscription is durable. A QoS 0 entry is
/// never durable, because it could then be sent twice after a crash.
#[inline]
pub(crate) fn is_session_entry_durable(
    is_written: bool,
    qos: u8,
    is_session_durable: bool,
) -> bool {
    is_written && qos > 0 && is_session_durable
}

/// Whether a message with these entries is written to the journal.
#[inline]
pub(crate) fn is_journaled(entries: &[Entry]) -> bool {
    entries.iter().any(|entry| entry.durable)
}

/// Writes the buffered acknowledgements to the journal before a message is written, because a
/// publisher confirm also guarantees that earlier acknowledgements are on disk. If the message gets
/// no confirm, a buffer of only automatic acknowledgements is left for later.
#[inline]
pub(crate) fn flush_settlements(
    settlements: &mut SettleBatch,
    log: &mut dyn Log,
    is_confirmed: bool,
) {
    if is_confirmed {
        settlements.write_to_journal(log);
    } else {
        settlements.write_unless_only_auto_acks(log);
    }
}

/// Returns the journal index that a confirm, PUBACK or PUBREC waits for: the message's `record`
/// and, for a duplicate, the record of the `original`. Each is 0 if there is none.
#[inline]
pub(crate) fn confirm_commit_index(record: u64, original: u64) -> u64 {
    record.max(original)
}

/// Returns the journal index that must be committed before a message is delivered without being
/// enqueued. `record` is the index of the message's own record, or a later one for which its queue
/// waits. `watermark_record` is the index of the record that flags it as possibly delivered, or 0
/// if it needs none.
#[inline]
pub(crate) fn delivery_commit_index(
    record: u64,
    watermark_record: u64,
    is_replicated: bool,
) -> u64 {
    if is_replicated {
        record.max(watermark_record)
    } else {
        watermark_record
    }
}
