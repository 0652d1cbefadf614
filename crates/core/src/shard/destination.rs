//! Stores a message that an operator moves, copies, replays or imports (ADR 0044).
//!
//! Invariant: the message is unchanged, and is never dropped as a duplicate. It is refused if its
//! destination would discard it at once, or would discard another message to make room.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::Why;
use menzil_model::{Fact, Message, Name, Properties, QueueId};

use super::Shard;
use super::publish::PendingEntries;
use super::requeue::with_annotations;
use super::reroute::{republish_to_queues, republished_properties};
use crate::api::{Context, TransferError};
use crate::arguments::parse_expiration;
use crate::delivery::{ForwardedMessageId, RoutedPublish, sequences_to_ranges};
use crate::headers::restart_cycle_detection;
use crate::publish_rules as rules;
use crate::queue::{Queue, QueueItem};

/// The queue that messages are moved, copied or imported to.
#[derive(Clone, Copy, Debug)]
pub struct TransferTarget {
    /// The queue's ID. A queue that is declared again has another.
    pub queue: QueueId,
    /// Whether a message that is on disk may be moved to a queue that is not durable.
    pub allows_transient: bool,
}

/// Where a message comes from, which decides what else its journal record holds.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// The record removes this entry.
    Entry(QueueId, &'a QueueItem),
    /// The original stays where it is.
    Copy,
    /// The record has the deduplication key, and any identifier by which a retry is recognized.
    Import(Option<ForwardedMessageId>),
}

impl Shard {
    /// Stores the message in the target queue alone. Returns the journal index to wait for.
    pub(super) fn transfer_to_queue(
        &mut self,
        cx: &mut Context<'_>,
        source: Source<'_>,
        message: &Arc<Message>,
        is_durable: bool,
        target: TransferTarget,
    ) -> Result<u64, TransferError> {
        if !self.queues.by_id.contains_key(&target.queue) {
            return Err(TransferError::TargetDeleted);
        }
        let needs_disk = is_durable && !target.allows_transient;
        let properties = republished_properties(message.properties(), is_durable);
        let publish = republish_to_queues(vec![target.queue], Arc::clone(message), &properties);
        self.transfer_to_targets(cx, source, publish, needs_disk)
    }

    /// Stores the message in all of its targets or none, with one record. With `needs_disk`, one
    /// of them must keep it on disk.
    pub(super) fn transfer_to_targets(
        &mut self,
        cx: &mut Context<'_>,
        source: Source<'_>,
        mut publish: RoutedPublish,
        needs_disk: bool,
    ) -> Result<u64, TransferError> {
        publish.message = self.transferred_message(source, publish.message);
        publish.ttl = Properties::of_stored(publish.message.properties())
            .expiration
            .and_then(|text| parse_expiration(text).ok());
        self.check_nothing_is_discarded(cx, &publish, needs_disk)?;
        let mut pending = PendingEntries::default();
        if let Source::Entry(_, item) = source
            && item.is_on_disk()
        {
            pending.chunks = self.queues.reusable_body_chunks(item);
        }
        let mut admission =
            self.admission_checker()
                .check_admission(cx, &publish, true, &mut pending);
        if admission.is_refused() {
            return Err(TransferError::DiskFull);
        }
        if !admission.reaches_a_queue() {
            return Err(TransferError::TargetDeleted);
        }
        if let Source::Import(_) = source {
            admission.keys = self.queues.deduplication_keys_of_import(cx.now, &publish);
        }
        let is_written = admission.needs_journal_record();
        if is_written && let Source::Import(Some(id)) = source {
            admission.companions.push(id.to_journal_record());
        }
        let index =
            self.enqueue_message(cx, publish.message, admission, &pending, source.removal());
        if let Source::Import(Some(id)) = source {
            self.forwarded.remember_id(id, is_written, index);
        }
        Ok(index)
    }

    fn transferred_message(&self, source: Source<'_>, message: Arc<Message>) -> Arc<Message> {
        let changed = match source {
            Source::Entry(id, item) => self
                .queues
                .by_id
                .get(&id)
                .and_then(|queue| with_annotations(queue, item.sequence, &message)),
            Source::Copy | Source::Import(_) => {
                with_chunked_body(&message, self.settings.chunk_bytes)
            }
        };
        restart_cycle_detection(changed.map_or(message, Arc::new))
    }

    /// Of the several targets of a replay, none may be full, and one must keep the message.
    fn check_nothing_is_discarded(
        &mut self,
        cx: &Context<'_>,
        publish: &RoutedPublish,
        needs_disk: bool,
    ) -> Result<(), TransferError> {
        let is_full = |id: &QueueId| self.is_target_full(*id, &publish.message);
        if publish.targets.iter().any(is_full) {
            return Err(TransferError::TargetFull);
        }
        if self.check_subscribers_keep(publish, needs_disk)? {
            return Ok(());
        }
        let checks = publish.targets.iter();
        let checks = checks.map(|id| self.check_queue_keeps(cx, *id, publish, needs_disk));
        checks
            .reduce(Result::or)
            .unwrap_or(Err(TransferError::WouldExpire))
    }

    fn is_target_full(&self, id: QueueId, message: &Message) -> bool {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return false;
        };
        let bytes = queue.index.ready_total_bytes() + message.total_bytes();
        if stream_bytes_max(queue).is_some_and(|bytes_max| bytes > bytes_max) {
            return true;
        }
        rules::exceeds_limit(queue, (0, 0), queue.message_size_for_limit(message))
            && !self.delivers_at_once(queue)
    }

    /// With message groups, an idle consumer may be unable to take the message.
    fn delivers_at_once(&self, queue: &Queue) -> bool {
        let id = queue.definition.id;
        queue.groups.is_none() && self.queues.immediate_consumer_capacity(&self.clients, id) > 0
    }

    fn check_queue_keeps(
        &mut self,
        cx: &Context<'_>,
        id: QueueId,
        publish: &RoutedPublish,
        needs_disk: bool,
    ) -> Result<(), TransferError> {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return Ok(());
        };
        if needs_disk && !queue.is_durable() {
            return Err(TransferError::WouldBeTransient);
        }
        if expires_at_once(queue, publish.ttl)
            && !self.delivers_at_once(queue)
            && !self.keeps_dead_letter(cx, id, &publish.message, needs_disk)
        {
            return Err(TransferError::WouldExpire);
        }
        Ok(())
    }

    /// Whether the message is certain to be kept when it expires in the queue. No target may have
    /// a limit: other dead letters may fill it first, and it would then refuse or discard messages.
    fn keeps_dead_letter(
        &mut self,
        cx: &Context<'_>,
        id: QueueId,
        message: &Message,
        needs_disk: bool,
    ) -> bool {
        let targets = self.targets_on_expiry(cx, id, message);
        let mut queues = targets
            .iter()
            .filter_map(|target| self.queues.by_id.get(target));
        if queues
            .clone()
            .any(|queue| queue.has_length_limit() || stream_bytes_max(queue).is_some())
        {
            return false;
        }
        queues.any(|queue| (queue.is_durable() || !needs_disk) && !expires_at_once(queue, None))
    }
}

impl Source<'_> {
    /// The facts that remove the message from its source, and whether they are durable.
    fn removal(self) -> (Vec<Fact>, bool) {
        let Self::Entry(queue, item) = self else {
            return (Vec::new(), false);
        };
        let settled = Fact::Settled {
            queue,
            ranges: sequences_to_ranges(vec![item.sequence]),
            why: Why::Acknowledged,
        };
        (vec![settled], item.durable)
    }
}

fn stream_bytes_max(queue: &Queue) -> Option<u64> {
    queue.settings.stream?.bytes_max
}

fn expires_at_once(queue: &Queue, ttl: Option<u64>) -> bool {
    !queue.role.is_stream() && (ttl == Some(0) || queue.settings.message_ttl == Some(0))
}

/// A message from a batch of the stream protocol has its body in one piece, however large it is.
fn with_chunked_body(message: &Message, chunk_bytes: usize) -> Option<Message> {
    if !message.chunks().is_empty() || message.body_bytes() <= chunk_bytes as u64 {
        return None;
    }
    let mut parts: Vec<Bytes> = Vec::new();
    for part in message.body_parts() {
        parts.extend(part.chunks(chunk_bytes).map(|chunk| part.slice_ref(chunk)));
    }
    let exchange = Name::cut(message.exchange());
    let key = Name::cut(message.routing_key());
    let chunked = Message::new(&exchange, &key, message.properties(), parts, chunk_bytes);
    Some(chunked.with_notes(message.notes()))
}
