//! Checkpoints: a shard's durable state, written as facts from which it can be rebuilt.
//!
//! A snapshot is taken under the shard's lock, by sharing large structures and copying the small
//! ones that change often. The snapshot is written after the lock is released. If there are many
//! queues, most queues are copied beforehand in batches ([`Draft`]); queues that change afterwards
//! are copied again.
//!
//! A *fact* is the content of a journal record, and an *entry* is a message's place in a queue. A
//! queue keeps its entries in blocks called *index pages*, which are *packed* (compactly encoded)
//! where possible.

mod size;

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::fact::{
    Binding, Destination, ExchangeDefinition, Packed, Packing, PolicyDefinition, QueueDefinition,
    Ranges, RemovalReason, Returned, StoredEntry,
};
use menzil_model::{ExchangeId, Fact, Map, Name, QueueId, Sequence, Set};

use super::publish::forwarded::ForwardedIdsSnapshot;
use super::queues::age;
use super::replication::resume;
use super::{Queues, Shard};
use crate::api::Log;
use crate::memory::drop_paged_out_entries;
use crate::mqtt::{RetainedTopics, SessionSnapshot, SortedTopicBlock};
use crate::queue::{
    ArrivalTimes, DeduplicationSnapshot, IndexPageContent, Queue, QueueFlag, QueueItem,
};
use crate::stream::Stream;
use crate::topology::{BindingsSnapshot, ExchangesSnapshot};

/// The most requeued entries whose delivery counts one checkpoint record holds.
const REQUEUED_PER_FACT: usize = 1000;

/// The number of queues that one call of [`Shard::copy_queues`] copies.
const QUEUES_PER_COPY: usize = 500;

/// The number of queue slots that one step of [`Shard::checkpoint_bytes`] examines.
pub const QUEUES_PER_SCAN: usize = 1000;

/// A snapshot of a shard's durable state.
#[derive(Debug)]
pub struct Frozen {
    name: Name,
    next_exchange: u64,
    next_queue: u64,
    /// The number of the last user deletion that the shard has processed.
    users_deleted_through: u64,
    audit: super::operator::audit::AuditOutbox,
    /// The durable auto-delete exchanges that have had a transient binding.
    transiently_bound: Vec<ExchangeId>,
    /// The facts that record which queues are on hold, that is, protected from expiry and
    /// auto-deletion.
    hold_facts: Vec<Fact>,
    /// The facts that say how far each collection's backlog has been stored.
    backlog_settlements: Vec<Fact>,
    /// The users who have declared or read each durable queue.
    queue_users: super::clients::lockout::users::QueueUsers,
    /// The MQTT sessions that the broker disconnected. Their disconnect time is not written, so
    /// their timers start again after a restart.
    interrupted_sessions: BTreeSet<QueueId>,
    policies: Vec<PolicyDefinition>,
    exchanges: ExchangesSnapshot,
    queues: Vec<Option<QueueSnapshot>>,
    bindings: BindingsSnapshot,
    /// The MQTT retained messages.
    retained: Vec<SortedTopicBlock>,
    /// The identifiers by which messages resent by shovels and federation links are recognized.
    forwarded: ForwardedIdsSnapshot,
    /// The state that lets connections continue on the next leader of a cluster.
    resume: resume::TableSnapshot,
    /// The maximum number of entries in an index page.
    page_entries: usize,
}

/// The queues copied so far for a checkpoint in progress.
#[derive(Debug, Default)]
pub struct Draft {
    /// The copied queues, by slot in the queue table; `None` for a slot without a durable queue.
    queues: Vec<Option<QueueSnapshot>>,
    batches_copied: usize,
}

/// A copy of the durable state of one queue.
#[derive(Debug)]
struct QueueSnapshot {
    definition: QueueDefinition,
    /// The sequence that the queue's next entry will get.
    next: Sequence,
    /// For each class of entries, such as a priority, the sequence below which entries may have
    /// been delivered.
    watermarks: Vec<Sequence>,
    pages: Vec<IndexPageContent>,
    /// The entries that are outside the index pages and are not packed.
    decoded: Vec<QueueItem>,
    /// The newest entries, which are packed but do not form a page yet.
    packed_tail: Packing,
    arrivals: ArrivalTimes,
    requeued: Vec<Returned>,
    pending_dead_letters: Vec<(RemovalReason, Ranges)>,
    deduplication_keys: Option<DeduplicationSnapshot>,
    session: Option<SessionSnapshot>,
    annotations: BTreeMap<Sequence, menzil_model::Table>,
    stream: Option<Box<Stream>>,
    is_paused: bool,
    is_ending: bool,
}

impl Frozen {
    /// Passes the snapshot to `sink` as journal facts, in an order that [`Shard::apply`] accepts.
    pub fn write(self, sink: &mut dyn FnMut(&Fact)) {
        sink(&Fact::VirtualHostCreated { name: self.name });
        sink(&Fact::Numbering {
            exchange: self.next_exchange,
            queue: self.next_queue,
        });
        if self.users_deleted_through > 0 {
            sink(&super::session::deleted_users::user_deletion_fact(
                self.users_deleted_through,
            ));
        }

        self.audit.write_to_checkpoint(sink);
        self.forwarded.write_to_checkpoint(sink);
        // Policies come first, because exchanges and queues need them when they are declared.
        for policy in self.policies {
            sink(&Fact::PolicySet(policy));
        }

        let exchanges = write_exchanges(&self.exchanges, sink);

        for exchange in self.transiently_bound {
            sink(&super::declare::auto_delete::transient_binding_marker(
                exchange,
            ));
        }
        let mut queues: Vec<_> = self.queues.into_iter().flatten().collect();
        queues.sort_unstable_by_key(|queue| queue.definition.id);

        let queue_ids: Set<_> = queues.iter().map(|queue| queue.definition.id).collect();
        write_queues(queues, &self.interrupted_sessions, self.page_entries, sink);
        self.queue_users.write_to_checkpoint(sink);
        for fact in self.hold_facts.iter().chain(&self.backlog_settlements) {
            sink(fact);
        }

        write_retained_messages(&self.retained, sink);

        write_bindings(&self.bindings, &exchanges, &queue_ids, sink);
        self.resume.write_to_checkpoint(sink);
    }
}

/// Writes the durable exchanges, and returns them by ID.
fn write_exchanges<'a>(
    snapshot: &'a ExchangesSnapshot,
    sink: &mut dyn FnMut(&Fact),
) -> Map<ExchangeId, &'a ExchangeDefinition> {
    let mut exchanges: Vec<_> = snapshot
        .iter()
        .filter(|exchange| exchange.durable)
        .collect();
    exchanges.sort_unstable_by_key(|exchange| exchange.id);
    for exchange in &exchanges {
        sink(&Fact::ExchangeDeclared((*exchange).clone()));
    }
    exchanges
        .into_iter()
        .map(|exchange| (exchange.id, exchange))
        .collect()
}

/// Writes the bindings between the given exchanges and queues, which are the durable ones.
fn write_bindings(
    snapshot: &BindingsSnapshot,
    exchanges: &Map<ExchangeId, &ExchangeDefinition>,
    queue_ids: &Set<QueueId>,
    sink: &mut dyn FnMut(&Fact),
) {
    let is_durable = |destination: &Destination| match destination {
        Destination::Queue(id) => queue_ids.contains(id),
        Destination::Exchange(id) => exchanges.contains_key(id),
    };
    let mut bindings: Vec<_> = snapshot
        .bindings_between_objects(exchanges, is_durable)
        .collect();
    bindings.sort_unstable_by(|a, b| binding_sort_key(a).cmp(&binding_sort_key(b)));
    for (_, binding) in bindings {
        sink(&Fact::Bound(binding.clone()));
    }
}

fn write_retained_messages(blocks: &[SortedTopicBlock], sink: &mut dyn FnMut(&Fact)) {
    for (topic, retained) in blocks.iter().flat_map(RetainedTopics::topics_in_block) {
        let source = retained
            .source
            .as_ref()
            .map(|source| source.to_fact(&topic));
        sink(&Fact::Retained {
            topic: topic.into(),
            kept: Some(retained.record),
        });
        if let Some(source) = source {
            sink(&source);
        }
    }
}

impl QueueSnapshot {
    /// Copies a queue. Returns `None` if the queue does not survive a restart.
    fn from_queue(queue: &Queue) -> Option<Self> {
        let session = queue.role.session();
        // The will of a transient MQTT session survives a restart, although its messages do not.
        let has_will = session.is_some_and(|session| session.state.will.is_some());
        if !queue.definition.durable && !has_will {
            return None;
        }

        let (pages, decoded, packed_tail) = if queue.definition.durable {
            queue.index.snapshot_for_checkpoint()
        } else {
            (Vec::new(), Vec::new(), Packing::default())
        };
        Some(Self {
            definition: queue.definition.clone(),
            is_paused: queue.is_paused(),
            is_ending: queue.is_ending_stored,
            next: Sequence(queue.next_sequence),
            watermarks: queue.watermarks.journaled_watermarks().collect(),
            pages,
            decoded,
            packed_tail,
            arrivals: queue.snapshot_arrivals(),
            requeued: queue.snapshot_delivery_counts(),
            pending_dead_letters: queue.snapshot_pending_dead_letters(),
            deduplication_keys: queue.snapshot_deduplication_keys(),
            annotations: queue
                .annotations
                .as_ref()
                .map_or_default(|annotations| annotations.by_entry.clone()),
            stream: queue.role.stream().cloned().map(Box::new),
            session: session
                .map(|session| SessionSnapshot::from_session(session, queue.definition.durable)),
        })
    }

    /// Writes the queue's declaration, unless an exchange owns the queue for its delayed or
    /// retained messages, and then its contents.
    fn write(self, page_entries: usize, sink: &mut dyn FnMut(&Fact)) {
        let queue = self.definition.id;
        // An exchange's declaration recreates its queues of delayed and retained messages.
        match self.session {
            Some(session) => {
                session.write_to_checkpoint(queue, sink);
                if !self.definition.durable {
                    return;
                }
            }
            None if queue.is_store() => {}
            None => sink(&Fact::QueueDeclared(self.definition)),
        }

        if self.is_paused {
            sink(&QueueFlag::Paused.to_fact(queue, true));
        }
        if self.is_ending {
            sink(&QueueFlag::Ending.to_fact(queue, true));
        }
        write_sequences(queue, self.next, self.watermarks, sink);
        write_entries(queue, &self.pages, &self.decoded, page_entries, sink);
        if let Some(entries) = self.packed_tail.pack().and_then(drop_paged_out_entries) {
            sink(&Fact::Page { queue, entries });
        }
        write_delivery_counts(queue, self.requeued, &self.pages, sink);
        age::write_arrival_times(queue, &self.arrivals, sink);
        for (why, ranges) in self.pending_dead_letters {
            sink(&Fact::Dying { queue, why, ranges });
        }

        for (sequence, headers) in self.annotations {
            sink(&Fact::Annotated {
                queue,
                sequence,
                headers,
            });
        }

        for change in self
            .stream
            .into_iter()
            .flat_map(|stream| stream.into_checkpoint_changes())
        {
            sink(&Fact::Stream { queue, change });
        }
        if let Some(deduplication_keys) = self.deduplication_keys {
            deduplication_keys.for_each_key_batch(|keys| sink(&Fact::Seen { queue, keys }));
        }
    }
}

/// Writes a queue's next sequence and its watermarks. The first watermark shares a fact with the
/// next sequence.
fn write_sequences(
    queue: QueueId,
    next: Sequence,
    watermarks: Vec<Sequence>,
    sink: &mut dyn FnMut(&Fact),
) {
    let mut watermarks = watermarks.into_iter();
    sink(&Fact::QueueState {
        queue,
        next,
        below: watermarks.next().unwrap_or(Sequence(0)),
    });
    for below in watermarks {
        sink(&Fact::Delivering { queue, below });
    }
}

/// Writes the delivery counts of requeued entries, encoded or not, in sequence order, so that
/// recovery finds each entry at the head of the queue.
fn write_delivery_counts(
    queue: QueueId,
    decoded: Vec<Returned>,
    pages: &[IndexPageContent],
    sink: &mut dyn FnMut(&Fact),
) {
    let mut decoded = decoded.into_iter().peekable();
    let mut packed = pages
        .iter()
        .flat_map(IndexPageContent::items_with_delivery_count)
        .map(|item| item.to_requeue_record(None))
        .peekable();
    let mut merged = std::iter::from_fn(|| match (decoded.peek(), packed.peek()) {
        (Some(left), Some(right)) if left.sequence < right.sequence => decoded.next(),
        (_, Some(_)) => packed.next(),
        (_, None) => decoded.next(),
    });
    loop {
        let entries: Vec<Returned> = merged.by_ref().take(REQUEUED_PER_FACT).collect();
        if entries.is_empty() {
            return;
        }
        sink(&Fact::Returned { queue, entries });
    }
}

/// Encodes the entries of an index page that survive a restart. Returns `None` if the page has
/// none.
fn encode_durable_entries(page: &IndexPageContent) -> Option<Packed> {
    match page {
        IndexPageContent::Encoded(page) => {
            page.encode_all_entries().and_then(drop_paged_out_entries)
        }
        IndexPageContent::Decoded(entries) => {
            let stored: Vec<StoredEntry> = entries
                .iter()
                .filter(|loaded| loaded.item.durable)
                .map(|loaded| loaded.item.to_stored_entry())
                .collect();
            Packed::pack(stored.into_iter())
        }
    }
}

impl Shard {
    /// Takes a snapshot of the durable state at the log's last index. Call [`Shard::finish`] first.
    pub fn freeze(&self) -> Frozen {
        self.build_snapshot(
            self.queues
                .by_id
                .iter_with_copies(|_| true)
                .map(|queue| QueueSnapshot::from_queue(&queue))
                .collect(),
        )
    }

    /// Begins an incremental checkpoint. Call [`Shard::copy_queues`] while it returns true, with
    /// other work in between, and then [`Shard::freeze_draft`].
    pub fn draft(&mut self) -> Draft {
        self.queues.by_id.track_changes();
        Draft {
            // Growing the vector later would copy all snapshots under the lock.
            queues: Vec::with_capacity(self.queues.by_id.slot_count() + QUEUES_PER_COPY),
            batches_copied: 0,
        }
    }

    /// Copies a batch of queues. Returns true if another batch should be copied before the
    /// snapshot.
    pub fn copy_queues(&mut self, draft: &mut Draft) -> bool {
        for _ in 0..QUEUES_PER_COPY {
            if !self.queues.snapshot_next_queue(draft) {
                return false;
            }
        }
        draft.batches_copied += 1;
        // Limit the number of batches, because queues may change as fast as they are copied.
        let batches_max = 2 * self.queues.by_id.slot_count() / QUEUES_PER_COPY;
        self.queues.by_id.slots_left_to_copy() > QUEUES_PER_COPY
            && draft.batches_copied <= batches_max
    }

    /// Like [`Shard::freeze`], but reuses the unchanged queues that `draft` has already copied.
    /// The draft is ignored if the shard was reset or replaced since it began.
    pub fn freeze_draft(&mut self, mut draft: Draft) -> Frozen {
        if !self.queues.by_id.is_tracking_changes() {
            return self.freeze();
        }
        while self.queues.snapshot_next_queue(&mut draft) {}
        self.queues.by_id.stop_tracking_changes();
        self.build_snapshot(draft.queues)
    }

    /// Ends an incremental checkpoint without a snapshot.
    #[doc(hidden)]
    pub fn abandon_draft(&mut self) {
        self.queues.by_id.stop_tracking_changes();
    }

    fn build_snapshot(&self, queues: Vec<Option<QueueSnapshot>>) -> Frozen {
        Frozen {
            name: self.name.clone(),
            next_exchange: self.next_exchange,
            next_queue: self.next_queue,
            users_deleted_through: self.users_deleted_through,
            audit: self.audit.clone(),
            transiently_bound: self.transiently_bound_exchanges.iter().copied().collect(),
            hold_facts: self.lockout.journaled_holds(),
            backlog_settlements: self.ingest.last_settlements(),
            queue_users: self.lockout.users.snapshot(),
            interrupted_sessions: self.lockout.interrupted_sessions.clone(),
            policies: self.policies.all().cloned().collect(),
            exchanges: self.topology.snapshot_exchanges(),
            queues,
            bindings: self.topology.snapshot_bindings(),
            retained: self.sessions.snapshot_retained(),
            forwarded: self.forwarded_ids.snapshot(),
            resume: self.resumption.snapshot(),
            page_entries: self.settings.index_page_entries.max(1),
        }
    }

    /// Reports the journal records that queue entries and retained messages refer to. `visit`
    /// receives the first index of a range of records, the range's length, and the references per
    /// record. Calls for the same record add up. This initializes the journal's reference counts
    /// after recovery, before [`Shard::start`]; from then on, the shard updates them as entries
    /// come and go.
    pub fn for_each_reference(&self, visit: &mut dyn FnMut(u64, u64, u32)) {
        for queue in self
            .queues
            .by_id
            .iter_with_copies(|session| session.backlog().count > 0)
        {
            queue
                .index
                .for_each_journal_reference(&mut |first, count| visit(first, count, 1));
        }
        self.sessions
            .for_each_retained_record(&mut |first, count| visit(first, count, 1));
    }

    /// Prepares a clean shutdown: records exactly how far each queue has delivered, so that
    /// messages that were never delivered are not flagged as redelivered after the restart.
    pub fn stop(&mut self, log: &mut dyn Log) {
        // Deferred requeues are completed first, so that their delivery counts are written.
        for id in self.queues.over_limit.suspended_queues() {
            self.queues
                .finish_deferred_requeues(&mut self.monitoring, id);
        }
        self.queues.journal_all_dead_letters();
        self.finish(log);
        for id in self.queues.durable_queues() {
            self.journal_delivery_watermarks(id, log);
        }
    }

    /// Records exactly how far a queue has delivered. Normally the journal's delivery watermarks
    /// run ahead of the deliveries, and a restart flags every entry below them as redelivered.
    pub(crate) fn journal_delivery_watermarks(&mut self, id: QueueId, log: &mut dyn Log) {
        let Some(queue) = self.queues.by_id.get_or_copy(&id) else {
            return;
        };
        if !queue.definition.durable {
            return;
        }

        let watermarks: Vec<_> = queue.watermarks.actual_watermarks_if_lower().collect();
        for below in watermarks {
            let fact = Fact::Delivering { queue: id, below };
            let index = log.append_lazy(&fact);
            self.apply(index, fact);
        }
    }
}

impl Queues {
    /// Copies the next queue that the draft lacks or that has changed. Returns false if none is
    /// left.
    fn snapshot_next_queue(&mut self, draft: &mut Draft) -> bool {
        let Some((slot, queue)) = self.by_id.next_slot_to_copy() else {
            return false;
        };
        let copy = queue.and_then(QueueSnapshot::from_queue);
        match draft.queues.get_mut(slot) {
            Some(outdated) => *outdated = copy,
            None => draft.queues.push(copy),
        }
        true
    }

    pub(crate) fn durable_queues(&self) -> Vec<QueueId> {
        self.by_id.select_ids(|queue| queue.definition.durable)
    }
}

/// A sort key for bindings. It depends on creation order only where that order affects routing.
pub(crate) fn binding_sort_key<'a>(
    (rank, binding): &(u64, &'a Binding),
) -> (ExchangeId, Destination, u64, &'a [u8], &'a [u8]) {
    (
        binding.source,
        binding.destination,
        *rank,
        binding.key.as_bytes(),
        binding.arguments.as_bytes(),
    )
}

/// Writes the queues, and then the entries that shared subscriptions have assigned to sessions. An
/// assignment comes last because it refers to two queues.
fn write_queues(
    queues: Vec<QueueSnapshot>,
    interrupted_sessions: &BTreeSet<QueueId>,
    page_entries: usize,
    sink: &mut dyn FnMut(&Fact),
) {
    let mut assignments = Vec::new();
    for mut queue in queues {
        if let Some(session) = &mut queue.session {
            if interrupted_sessions.contains(&queue.definition.id) {
                session.clear_disconnect_time();
            }
            assignments.extend(session.take_shared_assignment_records(queue.definition.id));
        }
        queue.write(page_entries, sink);
    }
    for fact in &assignments {
        sink(fact);
    }
}

/// Writes a queue's index pages, with the decoded entries that come before and after them.
fn write_entries(
    queue: QueueId,
    pages: &[IndexPageContent],
    decoded: &[QueueItem],
    page_entries: usize,
    sink: &mut dyn FnMut(&Fact),
) {
    let mut pages = pages.iter().filter_map(encode_durable_entries).peekable();
    let split = match pages.peek() {
        Some(page) => {
            let first = page.summary().first;
            decoded.partition_point(|item| item.sequence < first)
        }
        None => decoded.len(),
    };
    let (before, after) = decoded.split_at_checked(split).unwrap_or_default();

    let pages_before = before.chunks(page_entries).filter_map(pack_items);
    let pages_after = after.chunks(page_entries).filter_map(pack_items);
    for entries in pages_before.chain(pages).chain(pages_after) {
        sink(&Fact::Page { queue, entries });
    }
}

fn pack_items(items: &[QueueItem]) -> Option<Packed> {
    Packed::pack(items.iter().map(|item| item.to_stored_entry()))
}
