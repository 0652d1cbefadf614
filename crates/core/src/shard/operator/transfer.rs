//! Moves, copies and deletes ready messages for an operator.
//!
//! The caller reads the messages without holding the shard's lock. A move or deletion therefore
//! first checks that the *entry*, the message's place in its queue, is still ready. The
//! `destination` module checks the target queue and stores the message. A target is *busy* if it
//! has no space now but its consumers may soon free some.

use std::sync::Arc;

use menzil_model::fact::RemovalReason;
use menzil_model::{Fact, Message, QueueId, Sequence};

use super::destination::{DryRunTotals, MessageSource, TransferTarget, expires_on_enqueue};
use super::peek::PeekedEntry;
use crate::api::{Context, Effects, Log, TargetName, TransferError};
use crate::delivery::sequences_to_ranges;
use crate::queue::time_of_sequence;
use crate::shard::Shard;

/// The minimum time for which the caller waits for a busy target before it gives up.
const WAIT_MS_MIN: u64 = 2000;

/// The ready entry that an operator moves or copies.
#[derive(Clone, Copy, Debug)]
pub struct TransferSource<'a> {
    /// The queue that holds the entry.
    pub queue: QueueId,
    /// The entry's place in that queue.
    pub sequence: Sequence,
    /// The entry's message.
    pub message: &'a Arc<Message>,
    /// Whether the message is on disk.
    pub is_durable: bool,
}

/// The result of moving or copying one message.
#[derive(Debug)]
pub struct TransferOutcome {
    /// The size of the stored message.
    pub bytes: u64,
    /// The target queues that may discard this message, or another one to make space for it.
    pub lossy_targets: Vec<TargetName>,
}

impl Shard {
    /// Replaces a ready entry by an entry in the target queue.
    #[doc(hidden)]
    pub fn move_message(
        &mut self,
        now: u64,
        source: TransferSource<'_>,
        target: TransferTarget,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<TransferOutcome, TransferError> {
        let mut cx = Context { now, log, effects };
        let queue = self.queues.by_id.get(&source.queue);
        let item = queue
            .filter(|queue| !queue.role.is_stream())
            .and_then(|queue| queue.index.find_ready_entry(source.sequence))
            .filter(|item| !item.has_expired(now))
            .ok_or(TransferError::NotReady)?;
        let entry = MessageSource::Move(source.queue, &item);
        let moved =
            self.check_and_store_transfer(&mut cx, entry, source.message, item.durable, target);
        self.queues.schedule_queue(source.queue);
        self.process_pending_work(&mut cx);
        moved
    }

    /// Adds a copy of a message to the target queue.
    #[doc(hidden)]
    pub fn copy_message(
        &mut self,
        now: u64,
        source: TransferSource<'_>,
        target: TransferTarget,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<TransferOutcome, TransferError> {
        let mut cx = Context { now, log, effects };
        let copy = MessageSource::Copy(Some(source.queue));
        let copied = self.check_and_store_transfer(
            &mut cx,
            copy,
            source.message,
            source.is_durable,
            target,
        )?;
        self.process_pending_work(&mut cx);
        Ok(copied)
    }

    /// Checks the target and stores the message in it. `is_durable` says whether the original is on
    /// disk.
    fn check_and_store_transfer(
        &mut self,
        cx: &mut Context<'_>,
        source: MessageSource<'_>,
        message: &Arc<Message>,
        is_durable: bool,
        target: TransferTarget,
    ) -> Result<TransferOutcome, TransferError> {
        // This is not a dry run, so earlier messages are already in the target and need not be
        // added.
        let earlier_totals = DryRunTotals::default();
        let checked =
            self.check_destination(cx, source, message, is_durable, target, earlier_totals)?;
        self.store_checked_message(cx, source, &checked)
            .map_err(|refused| refused.error)?;
        Ok(TransferOutcome {
            bytes: checked.publish().message.total_bytes(),
            lossy_targets: self.lossy_target_names(&checked),
        })
    }

    /// Checks a move or copy for a dry run, and adds the message to its totals. Returns the
    /// targets that may discard a message.
    #[doc(hidden)]
    pub fn check_transfer(
        &mut self,
        now: u64,
        source: TransferSource<'_>,
        target: TransferTarget,
        totals: &mut DryRunTotals,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<Vec<TargetName>, TransferError> {
        // The earlier messages of the dry run count against the target's limit, unless it is a
        // queue with consumers, which could have taken them.
        let earlier_totals = match self.queues.by_id.get(&target.queue) {
            Some(queue) if queue.role.is_stream() || queue.consumers.has_no_consumers() => *totals,
            Some(_) | None => DryRunTotals::default(),
        };
        let has_only_late_retries = self
            .queues
            .by_id
            .get(&target.queue)
            .and_then(|queue| queue.index.next_retry_at())
            .is_some_and(|due_at| due_at > now + WAIT_MS_MIN);
        let cx = Context { now, log, effects };
        let checked = match self.check_destination(
            &cx,
            MessageSource::Copy(None),
            source.message,
            source.is_durable,
            target,
            earlier_totals,
        ) {
            // The target holds messages whose retry delay ends only after a real transfer would
            // have stopped waiting.
            Err(TransferError::TargetBusy) if has_only_late_retries && !target.allows_discard => {
                return Err(TransferError::TargetFull);
            }
            // A real transfer would wait for the consumers, so assume that it succeeds and check
            // only durability.
            Err(error) if error.is_busy() => {
                self.check_transfer_durability(source, target)?;
                return Ok(Vec::new());
            }
            checked => checked?,
        };

        let publish = checked.publish();
        if let Some(queue) = self.queues.by_id.get(&target.queue)
            && !expires_on_enqueue(queue, publish.ttl)
        {
            totals.count += 1;
            totals.bytes += if queue.role.is_stream() {
                publish.message.total_bytes()
            } else {
                queue.message_size_for_limit(&publish.message)
            };
        }
        Ok(self.lossy_target_names(&checked))
    }

    /// Refuses to put a message that is on disk into a transient queue, unless that is allowed.
    fn check_transfer_durability(
        &self,
        source: TransferSource<'_>,
        target: TransferTarget,
    ) -> Result<(), TransferError> {
        let needs_disk = source.is_durable && !target.allows_transient && !target.allows_discard;
        match self.queues.by_id.get(&target.queue) {
            Some(queue) if needs_disk && !queue.is_durable() => {
                Err(TransferError::WouldBeTransient)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The offset of a stream's next message. Returns 0 for any other queue.
    #[doc(hidden)]
    pub fn next_stream_offset(&self, id: QueueId) -> u64 {
        match self.queues.by_id.get(&id) {
            Some(queue) if queue.role.is_stream() => queue.stream_end_offset(),
            Some(_) | None => 0,
        }
    }

    /// The size of a stream's messages from an offset on. Returns 0 for any other queue.
    #[doc(hidden)]
    pub fn stream_bytes_from(&self, id: QueueId, offset: u64) -> u64 {
        match self.queues.by_id.get(&id) {
            Some(queue) if queue.role.is_stream() => {
                queue.index.ready_total_bytes_after(Sequence(offset))
            }
            Some(_) | None => 0,
        }
    }

    /// Deletes the entries in `sequences` that are ready, and returns their number. They are
    /// counted as purged and are not dead-lettered. `sequences` must be ascending, and should be
    /// close together because all entries between the first and the last are scanned.
    #[doc(hidden)]
    pub fn delete_messages(
        &mut self,
        now: u64,
        id: QueueId,
        mut sequences: Vec<Sequence>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> usize {
        let queue = self
            .queues
            .by_id
            .get(&id)
            .filter(|queue| !queue.role.is_stream());
        let (Some(queue), Some(&first), Some(&last)) = (queue, sequences.first(), sequences.last())
        else {
            return 0;
        };

        // Looking up each entry would decode an index page every time. One scan finds all entries
        // except the requeued ones, which are then looked up.
        let scanned: Vec<_> = queue
            .index
            .ready_items_after(Sequence(first.0.saturating_sub(1)))
            .map(|item| item.sequence)
            .take_while(|sequence| *sequence <= last)
            .collect();
        sequences.retain(|sequence| {
            scanned.binary_search(sequence).is_ok()
                || queue.index.find_ready_entry(*sequence).is_some()
        });

        let count = sequences.len();
        let durable = queue.is_durable();
        if count > 0 {
            let mut cx = Context { now, log, effects };
            let fact = Fact::Settled {
                queue: id,
                ranges: sequences_to_ranges(sequences),
                why: RemovalReason::Purged,
            };
            self.journal_and_apply(&mut cx, fact, durable);
            self.queues.schedule_queue(id);
            self.process_pending_work(&mut cx);
        }
        count
    }
}

impl PeekedEntry {
    /// The highest sequence with this entry's priority. Valid only if [`Self::has_priority`].
    #[doc(hidden)]
    pub fn last_sequence_of_priority(&self) -> Sequence {
        // The highest byte of a sequence encodes the priority.
        Sequence(self.sequence().0 | (u64::MAX >> u8::BITS))
    }

    /// When the entry is due, in milliseconds since 1970. Valid only for a delayed message.
    #[doc(hidden)]
    pub fn due_at(&self) -> u64 {
        time_of_sequence(self.sequence())
    }
}
