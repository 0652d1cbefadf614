//! Stores a message that an operator moves, copies, replays or imports (ADR 0044). One run of such
//! an operation is called an *action*.
//!
//! A *target* is a queue, stream or MQTT session that gets the message. The `verdict` module
//! predicts what each target would do with the message, and `checks` decides from those predictions
//! whether the message may be stored. This module then stores the message.
//!
//! Invariant: the message is stored unchanged, even if it is a duplicate. Unless the operator
//! allows otherwise, it is stored only if some target is known to keep it, and no target
//! immediately discards another message to make room. A stream may discard old messages, but not
//! those of the same action.

mod actions;
mod checks;
mod order;
mod room;
mod verdict;

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::RemovalReason;
use menzil_model::{Fact, Message, Name, Properties, QueueId};

use super::reroute::{ReplayOptions, build_republish, republished_properties};
use crate::api::{Context, TransferError};
use crate::arguments::parse_expiration;
use crate::delivery::{ForwardedMessageId, RoutedPublish, sequences_to_ranges};
use crate::headers::restart_cycle_detection;
use crate::queue::{QueueItem, QueueRole};
use crate::shard::Shard;
use crate::shard::deliver::requeue::with_annotations;
use crate::shard::publish::{AdmissionResult, PendingEntries, SourceChanges};

pub use actions::ActionStep;
pub(crate) use actions::ActionStreamBytes;
pub(crate) use checks::{CheckedMessage, TargetError, TargetRequirements};
pub use order::FullTargets;
pub(crate) use verdict::{TargetOutcome, expires_on_enqueue};

/// The queue that messages are moved, copied or imported to.
#[derive(Clone, Copy, Debug)]
pub struct TransferTarget {
    /// The queue's ID. A queue that is deleted and declared again has a different ID.
    pub queue: QueueId,
    /// Whether a message that is on disk may be moved to a queue that is not durable.
    pub allows_transient: bool,
    /// Whether a message is stored even though the target may discard it or another message.
    pub allows_discard: bool,
    /// Whether the action has already waited for the target's busy consumers without success.
    /// Consumers are busy if they cannot take the message now. Even with `allows_discard`, the
    /// action waits for them before it risks a discard.
    pub has_waited_for_consumers: bool,
    /// The action that sends the message. It is `None` for a shovel or federation link, whose
    /// messages a stream's retention may discard like any others.
    pub step: Option<ActionStep>,
}

/// What the earlier messages of an action have added to its target, or would have in a dry run.
#[derive(Clone, Copy, Debug, Default)]
pub struct DryRunTotals {
    /// The number of messages.
    pub count: u64,
    /// Their size, as the queue's limit measures it.
    pub bytes: u64,
}

/// Where a message comes from, which decides what else its journal record holds.
#[derive(Clone, Copy)]
pub(crate) enum MessageSource<'a> {
    /// The message is moved, so the record also removes this entry from this queue.
    Move(QueueId, &'a QueueItem),
    /// The message is copied, and the original stays in this queue. The queue only affects whether
    /// to wait for busy consumers, so a dry run, which never waits, passes `None`.
    Copy(Option<QueueId>),
    /// The message is imported. The record also holds its deduplication key and this identifier, by
    /// which a retry is recognized.
    Import(Option<ForwardedMessageId>),
}

impl Shard {
    /// Checks whether a message may be stored in one target queue. `is_durable` says whether the
    /// original is on disk.
    pub(crate) fn check_destination(
        &mut self,
        cx: &Context<'_>,
        source: MessageSource<'_>,
        message: &Arc<Message>,
        is_durable: bool,
        target: TransferTarget,
        dry_run_totals: DryRunTotals,
    ) -> Result<CheckedMessage, TransferError> {
        if !self.queues.by_id.contains_key(&target.queue) {
            return Err(TransferError::TargetDeleted);
        }

        let requirements = TargetRequirements {
            is_durable,
            options: ReplayOptions {
                allows_full: false,
                allows_transient: target.allows_transient,
                allows_discard: target.allows_discard,
            },
            dry_run_totals,
            step: target.step,
            has_waited_for_consumers: target.has_waited_for_consumers,
            is_captured: false,
            replayed_queue: None,
        };
        let properties = republished_properties(message.properties(), is_durable);
        let publish = build_republish(vec![target.queue], Arc::clone(message), &properties);
        self.check_targets(cx, source, publish, requirements)
            .map_err(|refused| refused.error)
    }

    /// Stores the message in its targets with one record, or in none of them. Returns the journal
    /// index to wait for.
    pub(crate) fn store_checked_message(
        &mut self,
        cx: &mut Context<'_>,
        source: MessageSource<'_>,
        checked: &CheckedMessage,
    ) -> Result<u64, TargetError> {
        let publish = checked.publish();
        let requirements = checked.requirements;
        let mut pending = PendingEntries::default();
        if let MessageSource::Move(_, item) = source
            && item.is_on_disk()
        {
            pending.chunks = self.queues.reusable_body_chunks(item);
        }

        // If one target refuses the message, no target gets it.
        let atomic = true;
        let mut admission =
            self.admission_checker()
                .check_admission(cx, publish, atomic, &mut pending);
        require_admission(&admission, requirements)?;

        if let MessageSource::Import(_) = source {
            admission.deduplication_keys =
                self.queues.deduplication_keys_of_import(cx.now, publish);
        }
        if let Some(step) = requirements.step {
            self.count_stream_bytes(step, publish);
        }
        self.restart_queue_expiry(cx.now, checked);
        let is_journaled = admission.needs_journal_record();
        if is_journaled && let MessageSource::Import(Some(id)) = source {
            admission.accompanying_facts.push(id.to_fact());
        }
        // A move adds nothing to the virtual host.
        if !matches!(source, MessageSource::Move(..)) {
            self.monitoring.count_queue_growth(
                &self.queues,
                admission.entries.iter().map(|entry| entry.queue),
                publish.message.total_bytes(),
            );
        }

        let index = self.enqueue_message(
            cx,
            Arc::clone(&publish.message),
            admission,
            &pending,
            source.removal_changes(),
        );
        if let MessageSource::Import(Some(id)) = source {
            self.forwarded_ids.remember_id(id, is_journaled, index);
        }
        Ok(index)
    }

    /// Restarts the `x-expires` period of the queues that get the message.
    fn restart_queue_expiry(&mut self, now: u64, checked: &CheckedMessage) {
        for id in &checked.reached_queues {
            if let Some(queue) = self.queues.by_id.get_mut(id)
                && matches!(queue.role, QueueRole::Classic)
                && queue.settings.expires.is_some()
            {
                queue.unused_since = queue.unused_since.max(now);
                self.queues.reset_queue_timer(*id);
            }
        }
    }

    /// Adds the message's size to what the action has stored in each target stream.
    fn count_stream_bytes(&mut self, step: ActionStep, publish: &RoutedPublish) {
        for id in &publish.targets {
            if let Some(queue) = self.queues.by_id.get(id)
                && queue.role.is_stream()
            {
                self.action_stream_bytes.add_stream_bytes(
                    step,
                    queue,
                    publish.message.total_bytes(),
                );
            }
        }
    }

    /// Returns the message in the form in which the target stores it.
    ///
    /// A moved message includes the headers that consumers have added. Detection of dead-letter
    /// cycles starts afresh, so that the message's earlier history does not cause it to be dropped.
    fn transferred_message(
        &self,
        source: MessageSource<'_>,
        message: Arc<Message>,
    ) -> Arc<Message> {
        let rewritten = match source {
            MessageSource::Move(id, item) => self
                .queues
                .by_id
                .get(&id)
                .and_then(|queue| with_annotations(queue, item.sequence, &message)),
            MessageSource::Copy(_) | MessageSource::Import(_) => {
                with_chunked_body(&message, self.settings.chunk_bytes)
            }
        };
        restart_cycle_detection(rewritten.map_or(message, Arc::new))
    }
}

impl MessageSource<'_> {
    fn queue(self) -> Option<QueueId> {
        match self {
            Self::Move(queue, _) => Some(queue),
            Self::Copy(queue) => queue,
            Self::Import(_) => None,
        }
    }

    /// Returns the changes that remove the message from its source.
    fn removal_changes(self) -> SourceChanges {
        let Self::Move(queue, item) = self else {
            return SourceChanges::default();
        };
        let settled = Fact::Settled {
            queue,
            ranges: sequences_to_ranges(vec![item.sequence]),
            why: RemovalReason::Acknowledged,
        };
        SourceChanges {
            facts: vec![settled],
            is_durable: item.durable,
        }
    }
}

/// Returns an error if the targets did not admit a message that had passed the checks.
fn require_admission(
    admission: &AdmissionResult,
    requirements: TargetRequirements,
) -> Result<(), TargetError> {
    if admission.is_refused() {
        // The earlier check found space in every target, so the disk must be the cause, unless
        // the operator overrode that check.
        if admission.is_disk_full || !requirements.options.allows_discard {
            return Err(TransferError::DiskFull.into());
        }
        return Err(TargetError {
            error: TransferError::TargetFull,
            target: admission.refused_by.first().copied(),
        });
    }
    if admission.entries.is_empty() && !requirements.options.allows_discard {
        return Err(TransferError::TargetDeleted.into());
    }
    Ok(())
}

fn ttl_of(message: &Message) -> Option<u64> {
    parse_expiration(Properties::of_stored(message.properties()).expiration?).ok()
}

/// Splits a large body into chunks, or returns `None` if that is not needed. A message from a batch
/// of the stream protocol has its body in one piece, however large it is.
fn with_chunked_body(message: &Message, chunk_bytes: usize) -> Option<Message> {
    if !message.chunks().is_empty() || message.body_bytes() <= chunk_bytes as u64 {
        return None;
    }
    let mut parts: Vec<Bytes> = Vec::new();
    for part in message.body_parts() {
        parts.extend(part.chunks(chunk_bytes).map(|chunk| part.slice_ref(chunk)));
    }

    let exchange = Name::truncated_from(message.exchange());
    let key = Name::truncated_from(message.routing_key());
    let chunked = Message::new(&exchange, &key, message.properties(), parts, chunk_bytes);
    Some(chunked.with_notes(message.notes()))
}
