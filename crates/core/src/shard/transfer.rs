//! Moves, copies and deletes ready messages for an operator.
//!
//! The driver reads the messages without the shard's lock, so each call first checks that the entry
//! is still ready. A move is one journal record, like a replay (`reroute`).

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::Why;
use menzil_model::{Fact, Message, Name, QueueId, Sequence};

use super::Shard;
use super::peek::PeekedEntry;
use super::publish::PendingEntries;
use super::reroute::{republish_to_queues, republished_properties};
use crate::api::{Context, Effects, Log};
use crate::arguments::parse_expiration;
use crate::delivery::{RoutedPublish, sequences_to_ranges};
use crate::queue::time_of_sequence;

/// The queue that messages are moved or copied to.
#[derive(Clone, Copy, Debug)]
pub struct TransferTarget {
    /// The queue's ID. A queue that is declared again has another.
    pub queue: QueueId,
    /// Whether a message that is on disk may be moved to a queue that is not durable.
    pub allows_transient: bool,
}

/// Why a message was not moved or copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferError {
    /// The message was delivered, has expired or was removed meanwhile.
    NotReady,
    /// The target queue no longer exists.
    TargetDeleted,
    /// The target queue is at its length limit, whatever its overflow behaviour.
    TargetFull,
    /// The disk has no room for the message.
    DiskFull,
    /// The message is on disk, and the target queue is not durable.
    WouldBeTransient,
}

impl Shard {
    /// Replaces a ready entry, whose message is `message`, by an entry in the target queue.
    #[doc(hidden)]
    pub fn move_message(
        &mut self,
        now: u64,
        (source, sequence): (QueueId, Sequence),
        (message, target): (&Arc<Message>, TransferTarget),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<(), TransferError> {
        let mut cx = Context { now, log, effects };
        let queue = self.queues.by_id.get(&source);
        let item = queue
            .filter(|one| !one.role.is_stream())
            .and_then(|one| one.index.find_ready_entry(sequence))
            .filter(|item| !item.has_expired(now))
            .ok_or(TransferError::NotReady)?;
        let publish = self.route_to_target(message, item.durable, target)?;
        let moved = self.move_entry_to_queues(&mut cx, (source, &item), publish);
        self.queues.schedule_queue(source);
        self.process_pending_work(&mut cx);
        moved.map_err(|_| TransferError::DiskFull)
    }

    /// Adds a copy of a message to the target queue. `is_durable` says whether the original is on
    /// disk.
    #[doc(hidden)]
    pub fn copy_message(
        &mut self,
        now: u64,
        (message, is_durable): (&Arc<Message>, bool),
        target: TransferTarget,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<(), TransferError> {
        let mut cx = Context { now, log, effects };
        let message = with_chunked_body(message, self.settings.chunk_bytes);
        let publish = self.route_to_target(&message, is_durable, target)?;
        let mut pending = PendingEntries::default();
        let admission =
            (self.admission_checker()).check_admission(&mut cx, &publish, true, &mut pending);
        if admission.is_refused() {
            return Err(TransferError::DiskFull);
        }
        let nothing = (Vec::new(), false);
        self.enqueue_message(&mut cx, publish.message, admission, &pending, nothing);
        self.process_pending_work(&mut cx);
        Ok(())
    }

    /// Deletes those of the entries that are ready, and returns their number. They are counted as
    /// purged and are not dead-lettered. `sequences` must be ascending and close together.
    #[doc(hidden)]
    pub fn delete_messages(
        &mut self,
        now: u64,
        (id, mut sequences): (QueueId, Vec<Sequence>),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> usize {
        let queue = self.queues.by_id.get(&id);
        let queue = queue.filter(|one| !one.role.is_stream());
        let (Some(queue), Some(&first), Some(&last)) = (queue, sequences.first(), sequences.last())
        else {
            return 0;
        };
        // One pass finds all but the requeued entries, where each lookup would decode an index page.
        let listed = (queue.index).ready_items_after(Sequence(first.0.saturating_sub(1)));
        let listed = listed.map(|item| item.sequence);
        let listed: Vec<_> = listed.take_while(|one| *one <= last).collect();
        sequences.retain(|one| {
            listed.binary_search(one).is_ok() || queue.index.find_ready_entry(*one).is_some()
        });
        let (count, durable) = (sequences.len(), queue.is_durable());
        if count > 0 {
            let mut cx = Context { now, log, effects };
            let fact = Fact::Settled {
                queue: id,
                ranges: sequences_to_ranges(sequences),
                why: Why::Purged,
            };
            self.journal_and_apply(&mut cx, fact, durable);
            self.queues.schedule_queue(id);
            self.process_pending_work(&mut cx);
        }
        count
    }

    fn route_to_target(
        &self,
        message: &Arc<Message>,
        is_durable: bool,
        target: TransferTarget,
    ) -> Result<RoutedPublish, TransferError> {
        let queue = self.queues.by_id.get(&target.queue);
        let queue = queue.ok_or(TransferError::TargetDeleted)?;
        if is_durable && !queue.is_durable() && !target.allows_transient {
            return Err(TransferError::WouldBeTransient);
        }
        // A full queue with `drop-head` would make room by discarding another message.
        let pending = PendingEntries::default();
        if (self.queues).is_queue_full(&self.clients, target.queue, &pending, message) {
            return Err(TransferError::TargetFull);
        }
        let properties = republished_properties(message.properties(), is_durable);
        Ok(RoutedPublish {
            ttl: (properties.expiration).and_then(|text| parse_expiration(text).ok()),
            ..republish_to_queues(vec![target.queue], Arc::clone(message), &properties)
        })
    }
}

impl PeekedEntry {
    /// The highest sequence with this entry's priority. Valid only if [`Self::has_priority`].
    #[doc(hidden)]
    pub fn last_sequence_of_priority(&self) -> Sequence {
        Sequence(self.sequence().0 | u64::MAX >> u8::BITS)
    }

    /// When the entry is due, in milliseconds since 1970. Valid only for a delayed message.
    #[doc(hidden)]
    pub fn due_at(&self) -> u64 {
        time_of_sequence(self.sequence())
    }
}

/// A message from a batch of the stream protocol has its body in one piece, however large it is.
fn with_chunked_body(message: &Arc<Message>, chunk_bytes: usize) -> Arc<Message> {
    if !message.chunks().is_empty() || message.body_bytes() <= chunk_bytes as u64 {
        return Arc::clone(message);
    }
    let mut parts: Vec<Bytes> = Vec::new();
    for part in message.body_parts() {
        parts.extend(part.chunks(chunk_bytes).map(|chunk| part.slice_ref(chunk)));
    }
    let (exchange, key) = (
        Name::cut(message.exchange()),
        Name::cut(message.routing_key()),
    );
    let chunked = Message::new(&exchange, &key, message.properties(), parts, chunk_bytes);
    Arc::new(chunked.with_notes(message.notes()))
}
