//! Estimates the size of a checkpoint, which holds a shard's durable state.

use super::{QUEUES_PER_SCAN, QueueSnapshot};
use crate::mqtt::session_checkpoint_bytes;
use crate::queue::{DormantSession, FlagChange, Queue};
use crate::shard::Shard;

/// The checkpoint size of one deduplication key.
const DEDUPLICATION_KEY_BYTES: u64 = 20;

/// The typical checkpoint size of a range of entries that wait to be dead-lettered.
const DEAD_LETTER_RANGE_BYTES: u64 = 16;

/// The estimated checkpoint size of an empty shard.
const BASE_BYTES: u64 = 4096;

/// The estimated checkpoint size of an exchange or policy, without its arguments.
const OBJECT_BYTES: usize = 320;

/// The checkpoint size of an empty queue, without its name, arguments and delivery watermarks.
const QUEUE_BYTES: usize = 48;

/// The allowance for the fixed state that a stream has in addition to that of a queue.
const STREAM_BYTES: u64 = 128;

/// The checkpoint size of a binding, without its key and arguments.
const BINDING_BYTES: usize = 24;

/// The checkpoint size of the delivery watermark of one priority.
const WATERMARK_BYTES: usize = 20;

/// The allowance for the users and the hold of a session, or of a queue that is deleted when unused.
const USERS_BYTES: u64 = 160;

impl Shard {
    /// Estimates the size of a checkpoint in bytes, erring on the high side.
    pub fn checkpoint_bytes(&self) -> u64 {
        let mut bytes = self.checkpoint_bytes_of_topology();
        let mut first_slot = 0;
        while let Some(batch_bytes) = self.checkpoint_bytes_of_queues(first_slot) {
            bytes += batch_bytes;
            first_slot += QUEUES_PER_SCAN;
        }
        bytes
    }

    /// Estimates the checkpoint size of the queues in [`QUEUES_PER_SCAN`] slots of the queue table,
    /// starting at `first_slot`. Returns `None` past the last slot.
    pub fn checkpoint_bytes_of_queues(&self, first_slot: usize) -> Option<u64> {
        let queues = self
            .queues
            .by_id
            .values_in_slots(first_slot, QUEUES_PER_SCAN)?;
        let bytes = queues.map(queue_checkpoint_bytes);
        // Idle MQTT sessions are kept in a compact (dormant) form, apart from the other queues.
        let dormant = self
            .queues
            .by_id
            .dormant_in_slots(first_slot, QUEUES_PER_SCAN)
            .map(DormantSession::checkpoint_bytes)
            .map(|bytes| bytes + USERS_BYTES);
        Some(bytes.chain(dormant).sum())
    }

    /// Estimates the memory of the copies from which a checkpoint is written, for the queues in
    /// [`QUEUES_PER_SCAN`] slots from `first_slot`. Returns `None` past the last slot.
    #[doc(hidden)]
    pub fn checkpoint_copy_bytes(&self, first_slot: usize) -> Option<u64> {
        let queues = &self.queues.by_id;
        let entry_bytes: u64 = queues
            .values_in_slots(first_slot, QUEUES_PER_SCAN)?
            .map(|queue| queue.index.checkpoint_copy_bytes())
            .sum();
        let slot_count = queues.slot_count().saturating_sub(first_slot);
        // The list of queues is briefly held twice while it grows.
        let list_bytes = 2 * size_of::<QueueSnapshot>() * slot_count.min(QUEUES_PER_SCAN);
        Some(entry_bytes + list_bytes as u64)
    }

    /// The part of [`Shard::checkpoint_bytes`] that is computed without iterating over the queues.
    pub fn checkpoint_bytes_of_topology(&self) -> u64 {
        let objects = QUEUE_BYTES * self.queues.by_id.len()
            + OBJECT_BYTES * self.topology.exchange_count()
            + BINDING_BYTES * self.topology.binding_count();
        let policies: usize = self
            .policies
            .all()
            .map(|policy| OBJECT_BYTES + policy.pattern.len() + policy.definition.as_bytes().len())
            .sum();
        let other_state = self.sessions.retained_checkpoint_bytes()
            + self.forwarded_ids.checkpoint_bytes()
            + self.audit.checkpoint_bytes()
            + self.resumption.checkpoint_bytes();
        let definitions = (objects + policies) as u64
            + self.topology.keys_bytes()
            + self.topology.arguments_bytes();
        BASE_BYTES + definitions + other_state
    }
}

/// Estimates the checkpoint size of a queue's name, delivery watermarks and users.
fn declaration_bytes(queue: &Queue) -> u64 {
    if queue.role.session().is_some() {
        return USERS_BYTES;
    }
    let watermarks = WATERMARK_BYTES * queue.watermarks.journaled_watermarks().count();
    let bytes = (queue.definition.name.as_bytes().len() + watermarks) as u64;
    if queue.definition.auto_delete || queue.settings.expires.is_some() {
        return bytes + USERS_BYTES;
    }
    bytes
}

/// Estimates the checkpoint size of a queue's arguments and contents.
fn queue_checkpoint_bytes(queue: &Queue) -> u64 {
    let arguments = queue.definition.arguments.as_bytes().len() as u64;
    let keys = DEDUPLICATION_KEY_BYTES * queue.durable_dedup_key_count();
    let dead_letters = queue
        .pending_dead_letters
        .as_ref()
        .map_or(0, |pending| DEAD_LETTER_RANGE_BYTES * pending.range_count());
    let session = queue.role.session().map_or(0, session_checkpoint_bytes);
    let stream = queue
        .role
        .stream()
        .map_or(0, |stream| STREAM_BYTES + stream.checkpoint_bytes());
    arguments
        + declaration_bytes(queue)
        + queue.index.checkpoint_bytes()
        + queue.arrivals.size_bytes()
        + keys
        + dead_letters
        + session
        + stream
        + queue.annotation_bytes()
        + FlagChange::CHECKPOINT_BYTES * u64::from(queue.is_paused() || queue.is_ending_stored)
}
