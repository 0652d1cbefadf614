//! A queue with its settings, entries and consumers.
//!
//! An *entry* is a message's place in a queue. Its *sequence* determines the delivery order, and
//! consists of an arrival counter and, in some queues, a priority, a time or flags (see `order`).
//! Streams, MQTT sessions and the messages that exchanges hold are stored as queues too (see
//! `role`).

mod age;
mod annotations;
mod arrivals;
mod commit_wait;
mod consume_arguments;
mod consumer_id;
mod consumer_list;
mod content_memory;
mod controls;
mod counters;
mod dead_letters;
mod deadlines;
mod deduplication_key;
mod deduplication_window;
mod dormant;
mod flags;
mod groups;
mod history;
mod index;
mod item;
mod lag;
mod limits;
mod loop_limit;
mod order;
mod packed_page;
mod page;
mod rate;
mod releases;
mod requeuing;
pub(crate) mod retry_limit;
mod role;
mod sequencing;
mod settings;
mod settle_batch;
mod settlement;
pub(crate) mod stream;
mod table;
mod unsettled;
mod wait_lists;
mod watermarks;

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{ExchangeDefinition, QueueDefinition, Ranges, RemovalReason};
use menzil_model::{ConnectionId, QueueId, Sequence, StorePurpose, Table};

use crate::arguments::Retention;
use crate::memory::IndexMemoryBudget;
use crate::mqtt::Session;
use crate::statistics::DeliveryCounters;
use commit_wait::DeliveryCommitWait;
use content_memory::QueueMemory;
use controls::DeliveryControls;
use role::RetentionState;
use settle_batch::append_to_ranges_by_key;
use watermarks::DeliveryWatermarks;

pub use age::OldestArrivals;
pub(crate) use age::OldestEntries;
pub use arrivals::Arrival;
pub(crate) use arrivals::ArrivalTimes;
pub(crate) use consume_arguments::ConsumeArguments;
pub(crate) use consumer_id::{ConsumerId, ConsumerRef};
pub(crate) use consumer_list::ConsumerList;
pub(crate) use content_memory::MessageMemory;
pub use controls::DeliveryControl;
pub use counters::QueueCounters;
pub use dead_letters::DeadLetterWait;
pub(crate) use dead_letters::{DeadLetterAttempt, PendingDeadLetters};
pub(crate) use deduplication_key::deduplication_key_of;
pub(crate) use deduplication_window::{
    DeduplicationEntry, DeduplicationSnapshot, DeduplicationWindows,
};
pub(crate) use dormant::DormantSession;
pub(crate) use flags::{FlagChange, QueueFlag};
pub(crate) use groups::{GroupDispatchStep, MessageGroupKey, MessageGroups};
pub use index::EntryState;
pub(crate) use index::{
    DeadLetterLoadState, DiskReadLimits, EntriesSnapshot, HandoffEntry, MessageLoadState,
    Placement, QueueIndex, RecoveredWatermarks, RemovedEntryVisitor, ScannedEntry,
    for_each_journal_record_of,
};
pub(crate) use item::{LoadedItem, QueueItem};
pub(crate) use lag::ConsumerLag;
pub(crate) use loop_limit::is_first_round;
pub(crate) use order::{
    DeliveryOrder, first_sequence_at_time, mqtt_session_sequence, time_of_sequence,
};
pub(crate) use packed_page::EncodedIndexPage;
pub(crate) use page::{IndexPage, IndexPageContent};
pub use rate::DeliveryRate;
pub(crate) use releases::{JournalReferencesToRelease, RemovedEntryCounter};
pub(crate) use requeuing::{DeferredRequeue, DeferredRequeues};
pub(crate) use role::QueueRole;
pub use settings::AlertThresholds;
pub(crate) use settings::{
    DeadLetterSettings, DelayedRetry, Overflow, RequestedSettings, RetryKind, Settings,
    arguments_compared_on_redeclare, queue_type,
};
pub(crate) use settle_batch::{SettleBatch, sequences_to_ranges, single_range};
pub(crate) use settlement::{SettleContext, sequence_range_ignoring_flags};
pub(crate) use table::{QueueTable, StoredQueue};
pub(crate) use wait_lists::RefusedMessageLists;

/// A queue with its entries, consumers and settings.
///
/// The fields that an insertion reads come first. Together with the first fields of the index, they
/// fill two or three cache lines, which matters when publishes alternate between many queues and
/// none is cached.
#[derive(Debug)]
#[repr(C, align(64))]
pub(crate) struct Queue {
    /// The counter from which the sequences of new entries are built. In a FIFO queue it is the
    /// next sequence to assign.
    pub(crate) next_sequence: u64,
    pub(crate) consumers: ConsumerList,
    /// The queue's share of the shard's message memory.
    pub(crate) memory: QueueMemory,
    /// `Some` if the queue has message groups.
    pub(crate) message_groups: Option<Box<MessageGroups>>,
    pub(crate) counters: QueueCounters,
    /// The bounds below which the journal marks entries as possibly delivered.
    pub(crate) watermarks: DeliveryWatermarks,
    pub(crate) order: DeliveryOrder,
    /// The upper bits of the sequence of a message without a priority. They are 0 except in a
    /// quorum queue that applies priorities.
    default_class: u8,
    /// The last second that `arrivals` has recorded. It is copied here because every insertion
    /// compares it with the current time.
    arrival_second: u32,
    pub(crate) index: QueueIndex,
    pub(crate) delivery_counters: DeliveryCounters,
    /// `Some` if the queue is paused, or has `delivery-rate` or `max-unacked`.
    controls: Option<Box<DeliveryControls>>,
    /// The number of entries that were recovered at process start. `counters.entered` does not
    /// include them.
    pub(crate) entries_at_start: u64,
    /// The deadline registered in the shard's timers.
    pub(crate) timer: Option<u64>,
    pub(crate) definition: QueueDefinition,
    /// The queue's effective settings. All MQTT sessions share one instance.
    pub(crate) settings: Arc<Settings>,
    /// The connection that owns the queue, if the queue is exclusive.
    pub(crate) owner: Option<ConnectionId>,
    /// When the queue was last used, for `x-expires` while it has no consumer. In the queue of an
    /// exchange's delayed messages, this is instead the time before which no message is routed.
    pub(crate) unused_since: u64,
    /// The queue has an exclusive consumer.
    pub(crate) has_exclusive_consumer: bool,
    /// Whether the queue will be deleted as soon as its dead letters have left.
    pub(crate) is_ending: bool,
    /// Whether the journal records that.
    pub(crate) is_ending_stored: bool,
    /// Entries that wait to be dead-lettered.
    pub(crate) pending_dead_letters: Option<Box<PendingDeadLetters>>,
    /// Deliveries whose requeue was requested but is not carried out yet, in order.
    pub(crate) deferred_requeues: Option<Box<DeferredRequeues>>,
    /// If the queue holds an exchange's delayed messages: the due ones that a target queue refused.
    /// They are held as unacknowledged, without a consumer.
    pub(crate) refused_messages: Option<Box<RefusedMessageLists>>,
    /// The deduplication keys, once the queue has stored any.
    pub(crate) deduplication_windows: Option<Box<DeduplicationWindows>>,
    pub(crate) role: QueueRole,
    /// The journal indexes that deliveries must wait for if their messages were moved here from
    /// another queue, as by dead-lettering.
    pub(crate) commit_wait: DeliveryCommitWait,
    /// How much of the time messages wait for consumers. `None` until a message has had to wait.
    pub(crate) lag: Option<Box<ConsumerLag>>,
    /// The headers that AMQP 1.0 consumers have added to entries.
    pub(crate) annotations: Option<Box<annotations::Annotations>>,
    pub(crate) arrivals: ArrivalTimes,
}

impl Queue {
    pub(crate) fn new(
        definition: QueueDefinition,
        settings: Arc<Settings>,
        page_entries: usize,
        page_budget: Arc<IndexMemoryBudget>,
    ) -> Self {
        let order = DeliveryOrder::for_settings(&settings);
        let role = if definition.id.is_backlog() {
            QueueRole::CollectionBacklog
        } else if settings.stream.is_some() {
            QueueRole::Stream(Box::default())
        } else {
            QueueRole::Classic
        };
        Self {
            index: QueueIndex::new(page_entries, definition.durable, page_budget)
                .for_queue(definition.id),
            definition,
            memory: QueueMemory::default(),
            next_sequence: 1,
            watermarks: DeliveryWatermarks::new(order),
            order,
            default_class: 0,
            arrival_second: 0,
            arrivals: ArrivalTimes::default(),
            owner: None,
            consumers: ConsumerList::new(
                settings.single_active_consumer,
                settings.group_header.is_some(),
            ),
            message_groups: settings
                .group_header
                .clone()
                .map(|header| Box::new(MessageGroups::new(header))),
            has_exclusive_consumer: false,
            is_ending: false,
            is_ending_stored: false,
            pending_dead_letters: None,
            annotations: None,
            deferred_requeues: None,
            refused_messages: None,
            unused_since: 0,
            delivery_counters: DeliveryCounters::default(),
            controls: DeliveryControls::for_settings(&settings),
            entries_at_start: 0,
            timer: None,
            counters: QueueCounters::default(),
            role,
            settings,
            deduplication_windows: None,
            commit_wait: DeliveryCommitWait::default(),
            lag: None,
        }
    }

    /// Creates the queue of an MQTT shared subscription.
    pub(crate) fn for_shared_subscription(
        definition: QueueDefinition,
        settings: Arc<Settings>,
        filter: Bytes,
        page_entries: usize,
        page_budget: Arc<IndexMemoryBudget>,
    ) -> Self {
        Self {
            order: DeliveryOrder::Session,
            watermarks: DeliveryWatermarks::new(DeliveryOrder::Session),
            role: QueueRole::SharedSubscription(Box::new(filter)),
            ..Self::new(definition, settings, page_entries, page_budget)
        }
    }

    /// The queue of an MQTT session.
    pub(crate) fn for_mqtt_session(
        definition: QueueDefinition,
        settings: Arc<Settings>,
        session: Session,
        page_entries: usize,
        page_budget: Arc<IndexMemoryBudget>,
    ) -> Self {
        let mut queue = Self {
            order: DeliveryOrder::Session,
            watermarks: DeliveryWatermarks::new(DeliveryOrder::Session),
            role: QueueRole::Session(Box::new(session)),
            ..Self::new(definition, settings, page_entries, page_budget)
        };
        queue.index.exempt_delivered_from_expiry();
        queue
    }

    /// Creates the internal queue in which an exchange retains messages for later bindings.
    pub(crate) fn for_retained_messages(
        exchange: &ExchangeDefinition,
        retention: Retention,
        page_entries: usize,
        page_budget: Arc<IndexMemoryBudget>,
    ) -> Self {
        let definition = internal_queue_definition(exchange, StorePurpose::Retention);
        let store = RetentionState {
            retention,
            active_replays: 0,
        };
        Self {
            order: DeliveryOrder::ArrivalTime,
            role: QueueRole::RetentionStore(Box::new(store)),
            ..Self::new(definition, Arc::default(), page_entries, page_budget)
        }
    }

    /// Creates the internal queue in which an exchange keeps delayed messages.
    pub(crate) fn for_delayed_messages(
        exchange: &ExchangeDefinition,
        page_entries: usize,
        page_budget: Arc<IndexMemoryBudget>,
    ) -> Self {
        let definition = internal_queue_definition(exchange, StorePurpose::Delay);
        Self {
            order: DeliveryOrder::DueTime,
            role: QueueRole::DelayStore,
            ..Self::new(definition, Arc::default(), page_entries, page_budget)
        }
    }

    /// Records the deduplication key of a stored message.
    pub(crate) fn record_deduplication_key(&mut self, entry: DeduplicationEntry, durable: bool) {
        let Some(rule) = self.settings.deduplication.as_deref() else {
            return;
        };
        let windows = self
            .deduplication_windows
            .get_or_insert_with(|| DeduplicationWindows::new(rule));
        let window = if durable {
            &mut windows.durable
        } else {
            &mut windows.transient
        };
        window.add(entry, rule);
    }

    /// Returns the durable deduplication keys, for a checkpoint.
    pub(crate) fn snapshot_deduplication_keys(&self) -> Option<DeduplicationSnapshot> {
        let rule = self.settings.deduplication.as_deref()?;
        Some(self.deduplication_windows.as_ref()?.durable.snapshot(rule))
    }

    /// Returns the number of durable deduplication keys.
    pub(crate) fn durable_dedup_key_count(&self) -> u64 {
        let windows = self.deduplication_windows.as_ref();
        windows.map_or(0, |windows| windows.durable.len())
    }

    /// Returns the number of deduplication keys that are not known to have expired.
    pub(crate) fn unexpired_key_count(&self) -> u64 {
        self.deduplication_windows.as_deref().map_or(0, |windows| {
            windows.durable.unexpired_count() + windows.transient.unexpired_count()
        })
    }

    /// Updates [`Self::unexpired_key_count`].
    pub(crate) fn find_expired_keys(&mut self, now: u64) {
        if let Some(rule) = self.settings.deduplication.as_deref()
            && let Some(windows) = &mut self.deduplication_windows
        {
            windows.durable.find_expired_keys(now, rule);
            windows.transient.find_expired_keys(now, rule);
        }
    }

    /// Returns the approximate memory used by the queue with its entries, messages and keys.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let keys = self
            .deduplication_windows
            .as_deref()
            .map_or(0, |windows| windows.durable.len() + windows.transient.len());
        size_of::<Self>() as u64
            + self.index.memory_bytes()
            + self.arrivals.size_bytes()
            + keys * size_of::<DeduplicationEntry>() as u64
    }

    /// Prefetches the CPU cache lines that inserting an entry needs, by reading a field from each.
    /// The result has no meaning.
    #[inline]
    pub(crate) fn prefetch_cache_lines(&self) -> u64 {
        self.next_sequence ^ self.index.prefetch_cache_lines()
    }

    /// Returns the memory allowance for a new delayed message. Only the message that is due next
    /// stays in memory, so an earlier one evicts it. The others can be read again in time.
    pub(crate) fn make_room_for_delayed_message(&mut self, sequence: Sequence) -> u64 {
        match self.index.head().map(|head| head.sequence) {
            Some(next) if sequence < next => {
                self.index.evict_message(next);
                u64::MAX
            }
            Some(_) | None => 0,
        }
    }

    /// Completes recovery. Entries that the journal marks as possibly delivered will be flagged as
    /// redelivered.
    pub(crate) fn finish_recovery(&mut self, now: u64) {
        self.unused_since = match self.settings.expires {
            Some(period) if self.is_ending => now.saturating_sub(period),
            _ => now,
        };
        self.restart_delivery_schedule(now);
        // If a stream was truncated completely, the journal records of its messages may be gone, so
        // continue numbering from its first offset.
        if let Some(first) = self.role.stream().map(|stream| stream.first_offset) {
            self.advance_sequence_past(Sequence(first));
        }

        let next = self.order.first_sequence_for_counter(self.next_sequence);
        let below = self.watermarks.finish_recovery(next);
        self.index
            .set_delivered_before_crash(below, self.order.sent_on_arrival_flag_mask(), next);
        // Recovery cannot tell which messages shovels and federation links have received, so it
        // assumes that they have received all.
        let end = self.stream_end_offset();
        if let Some(stream) = self.role.stream_mut() {
            stream.forwarded_below = end;
        }

        if let Some(pending) = &mut self.pending_dead_letters {
            // Later journal facts may have settled entries that were recorded as pending dead
            // letters.
            pending.retain(|sequence| self.index.is_unacked(sequence));
        }
        // Free the list if no dead letters remain.
        self.pending_dead_letters
            .take_if(|pending| pending.len() == 0);
    }

    /// Whether the queue has a consumer, or is an MQTT session whose client is connected.
    #[inline]
    pub(crate) fn has_consumer_or_mqtt_client(&self) -> bool {
        let session = self.role.session();
        !self.consumers.has_no_consumers()
            || session.is_some_and(|session| session.connection.is_some())
    }

    /// Whether settling any delivery can allow another, even to a different consumer.
    #[inline]
    pub(crate) fn waits_for_settlements(&self) -> bool {
        self.message_groups.is_some() || self.has_controls()
    }

    /// Whether the queue survives a restart.
    pub(crate) fn is_durable(&self) -> bool {
        self.index.is_durable_queue()
    }

    /// Returns the queue type, as RabbitMQ names it.
    pub(crate) fn type_name(&self) -> &'static str {
        queue_type(&self.definition.arguments)
    }

    /// The offset of the next message of a stream.
    pub(crate) fn stream_end_offset(&self) -> u64 {
        self.next_sequence.saturating_sub(1)
    }

    /// Messages that wait for a consumer, or that a stream retains.
    pub(crate) fn ready_count(&self) -> u64 {
        match self.role.stream() {
            Some(stream) => self.stream_end_offset().saturating_sub(stream.first_offset),
            None => self.index.ready_count(),
        }
    }

    /// Whether this is a quorum queue with a single active consumer. As in RabbitMQ, such a queue
    /// refuses `basic.get` and ignores a consumer's `exclusive` flag.
    pub(crate) fn is_single_active_quorum(&self) -> bool {
        self.consumers.is_single_active_consumer() && self.settings.is_quorum
    }

    /// Keeps a transient entry of a replicated shard out of the compact encoding, because every
    /// journaled entry of a durable queue is decoded as durable. If it became durable on the leader
    /// alone, checkpoints and later journal facts would refer to a record that followers have
    /// freed.
    pub(crate) fn keep_transient_entry_decoded(&self, item: &mut QueueItem) {
        item.must_stay_decoded = !item.durable && item.is_journaled() && self.is_durable();
    }

    /// Removes settled entries from the pending dead letters, once they are the majority.
    pub(crate) fn prune_settled_dead_letters(&mut self) {
        let are_most_settled = self.pending_dead_letter_count() > 2 * self.index.unsettled_count();
        if are_most_settled && let Some(pending) = &mut self.pending_dead_letters {
            pending.retain(|sequence| self.index.is_unacked(sequence));
        }
    }

    /// Records the delivery of an entry. Returns the journal index that must be committed before
    /// the delivery is sent, or 0 if there is none.
    #[inline]
    pub(crate) fn record_delivery(&mut self, item: &QueueItem) -> u64 {
        let watermark_index = if item.durable {
            self.watermarks.record_delivery(item.sequence)
        } else {
            0
        };
        watermark_index.max(self.commit_wait.commit_index_for_delivery(item))
    }

    pub(crate) fn has_dead_letter_exchange(&self) -> bool {
        self.settings.dead_letters.is_some()
    }

    pub(crate) fn pending_dead_letter_count(&self) -> u64 {
        self.pending_dead_letters
            .as_deref()
            .map_or(0, |pending| pending.len() as u64)
    }

    pub(crate) fn dead_letter_wait(&self) -> Option<DeadLetterWait> {
        let pending = self.pending_dead_letters.as_deref()?;
        let settings = self.settings.dead_letters.as_deref()?;
        let delays_deletion = self.is_ending && !pending.are_all_untried();
        let reason = pending.wait_reason(settings.at_least_once);
        reason.or_else(|| delays_deletion.then_some(DeadLetterWait::Deletion))
    }

    /// Returns the pending dead letters in order, for a checkpoint.
    pub(crate) fn snapshot_pending_dead_letters(&self) -> Vec<(RemovalReason, Ranges)> {
        let mut ranges_by_reason = Vec::new();
        let journaled = self
            .pending_dead_letters
            .as_deref()
            .into_iter()
            .flat_map(PendingDeadLetters::journaled_entries);
        for (sequence, reason) in journaled {
            if self.index.is_unacked_and_durable(sequence) {
                append_to_ranges_by_key(
                    &mut ranges_by_reason,
                    reason.to_removal_reason(),
                    sequence,
                );
            }
        }
        ranges_by_reason
    }

    /// Returns how many more entries may be marked for dead-lettering.
    pub(crate) fn remaining_dead_letter_slots(&self) -> usize {
        self.pending_dead_letters.as_deref().map_or(
            PendingDeadLetters::UNTRIED_MAX,
            PendingDeadLetters::remaining_capacity,
        )
    }

    /// Checks the counters and the order of the entries; for tests.
    pub(crate) fn check_invariants(&self) {
        self.index.check_invariants();
        self.check_oldest_entries();
        if let Some(windows) = &self.deduplication_windows {
            windows.durable.check_invariants();
            windows.transient.check_invariants();
        }
        // Streams are exempt: their counters count messages, and one entry may hold many.
        assert!(
            self.role.is_stream()
                || self.entries_at_start + self.counters.entered
                    == self.counters.left() + self.index.len(),
            "entries of queue {} do not add up",
            self.definition.name
        );
        if let Some(groups) = &self.message_groups {
            let ready = self.index.ready_items().map(|item| item.sequence);
            let index = &self.index;
            groups.check_invariants(
                ready,
                |sequence| index.is_unacked(sequence),
                |sequence| index.is_delayed(sequence),
            );
        }
        for item in self.index.all_items() {
            let counter = self.order.arrival_counter_of(item.sequence);
            assert!(counter < self.next_sequence || self.holds_delayed_messages());
            assert!(self.definition.durable || !item.durable);
        }
    }
}

/// Returns the definition of the internal queue for an exchange's delayed or retained messages.
fn internal_queue_definition(
    exchange: &ExchangeDefinition,
    purpose: StorePurpose,
) -> QueueDefinition {
    QueueDefinition {
        id: QueueId::store_of(exchange.id, purpose),
        name: exchange.name.clone(),
        durable: exchange.durable,
        exclusive: false,
        auto_delete: false,
        arguments: Table::empty(),
    }
}
