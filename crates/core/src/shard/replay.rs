//! Replays: a new binding receives the messages that its exchange retained, before new ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_model::fact::{
    Binding, Chunks, Destination, Entry, ExchangeDefinition, ExchangeKind, Origin, Published,
};
use menzil_model::{Fact, Message, Name, Properties, QueueId, Sequence, StorePurpose};

use super::publish::write_or_share_chunks;
use super::{Queues, Shard, ShardSettings};
use crate::api::{Context, Effect, FetchRequest, Object, Refusal};
use crate::delivery::{BlockedOn, BlockedRequests};
use crate::memory::READ_BATCH_BYTES_MAX;
use crate::publish_rules as rules;
use crate::queue::{Item, Order, Overflow, ScannedEntry, time_of_sequence};
use crate::retention::{
    BindingMatcher, MatchedMessages, Replay, ReplayMatches, ReplayRequester, ReplayStart,
};
use crate::topology::{RoutingKeys, Targets, Topology};

/// The number of entries that are scanned, and read from disk, together.
const ENTRIES_PER_READ: usize = 512;

/// The maximum number of retained messages that a replay scans in one call into the shard.
const ENTRIES_PER_CALL: usize = 2048;

/// The replays of retained messages that are in progress.
#[derive(Debug, Default)]
pub(super) struct Replays {
    running: BTreeMap<u64, Replay>,
    last_id: u64,
}

impl Replays {
    fn add(&mut self, replay: Replay) -> u64 {
        self.last_id += 1;
        self.running.insert(self.last_id, replay);
        self.last_id
    }

    fn ids(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// Counts the existing bindings plus those whose replay is still running.
    pub(super) fn binding_count(&self, topology: &Topology) -> usize {
        topology.binding_count() + self.running.len()
    }

    /// Whether any replay can continue without waiting for a disk read.
    pub(super) fn can_advance(&self) -> bool {
        let mut replays = self.running.values();
        replays.any(|replay| replay.waits_for.is_none())
    }

    /// Detaches a closed channel from its replay, which then completes without a reply.
    pub(super) fn detach(&mut self, parked: &BlockedRequests) {
        if let BlockedOn::Replay(id) = parked.waiting
            && let Some(replay) = self.running.get_mut(&id)
        {
            replay.requester.channel = None;
        }
    }

    /// Checks that the reader count of each exchange's retention queue equals its number of
    /// replays; for tests.
    pub(super) fn check_invariants(&self, queues: &Queues) {
        for (id, queue) in queues.by_id.iter() {
            let readers = self.running.values().filter(|replay| replay.store == *id);
            let known = queue
                .role
                .retention_state()
                .map_or(0, |store| store.readers);
            assert_eq!(known, readers.count(), "readers of a store are off");
        }
    }
}

/// The parts of a shard that match retained messages against the binding of a replay.
pub(super) struct ReplayMatcher<'a> {
    replays: &'a mut Replays,
    queues: &'a mut Queues,
    targets: &'a mut Targets,
    topology: &'a Topology,
    settings: &'a ShardSettings,
}

impl Shard {
    /// Starts a replay for a new binding. The channel is parked until the replay completes and the
    /// reply is sent.
    pub(super) fn start_replay(
        &mut self,
        cx: &mut Context<'_>,
        (binding, durable): (Binding, bool),
        from: ReplayStart,
        requester: ReplayRequester,
    ) {
        let name_of = |destination| match self.queues.object_of(&self.topology, destination) {
            Object::Queue(name) | Object::Exchange(name) => name,
        };
        let Some(source) = self.topology.exchange_by_id(binding.source) else {
            return;
        };
        let store = retention_store_of(source);
        let probe = BindingMatcher::new(&self.topology, source, &binding, name_of);
        let ends = [
            Object::Exchange(source.name.clone()),
            self.queues.object_of(&self.topology, binding.destination),
        ];
        let reads = probe.is_some()
            || match binding.destination {
                Destination::Exchange(_) => true,
                Destination::Queue(id) => {
                    let queue = self.queues.by_id.get(&id);
                    queue.is_some_and(|queue| matches!(queue.order, Order::Priority(_)))
                }
            };
        let first = self.queues.first_retained_sequence(store, cx.now);
        let Some(queue) = self.queues.by_id.get_mut(&store) else {
            return;
        };
        let end = queue.sequence_for_new_message(0, 0, 0);
        if let Some(kept) = queue.role.retention_state_mut() {
            kept.readers += 1;
        }
        let mut replay = Replay {
            requester,
            binding,
            durable,
            ends,
            store,
            probe,
            backward_scan: None,
            next: end,
            first,
            end,
            needs_content: reads,
            found: BTreeMap::new(),
            live: BTreeMap::new(),
            waits_for: None,
        };
        replay.set_scan_start(from);
        let channel = replay.requester.channel;
        let id = self.replays.add(replay);
        self.advance_replay(cx, id);
        if let Some(key) = channel.filter(|_| self.replays.running.contains_key(&id)) {
            self.clients.park_channel(key, BlockedOn::Replay(id));
        }
    }

    /// Advances every replay that is not waiting for a disk read.
    pub(super) fn advance_replays(&mut self, cx: &mut Context<'_>) {
        for id in self.replays.ids() {
            self.advance_replay(cx, id);
            if !self.replays.running.contains_key(&id) {
                // The replay has completed, so its channel is unparked.
                self.resume_channels_where(
                    cx,
                    |_, waiting| matches!(waiting, BlockedOn::Replay(of) if *of == id),
                );
            }
        }
    }

    fn advance_replay(&mut self, cx: &mut Context<'_>, id: u64) {
        self.replay_matcher().match_newly_retained(cx);
        let Some(mut replay) = self.replays.running.remove(&id) else {
            return;
        };
        let mut left = ENTRIES_PER_CALL;
        while replay.waits_for.is_none() {
            let Some(queue) = self.queues.by_id.get(&replay.store) else {
                self.answer_bind(
                    cx,
                    &replay.requester,
                    Err(Refusal::NotFound(source_exchange_of(&replay))),
                );
                return;
            };
            let mut entries = match replay.backward_scan {
                Some((_, 0)) => Vec::new(),
                Some((below, _)) => queue.index.scan_before(below, ENTRIES_PER_READ),
                None => queue.index.scan_from(replay.next, ENTRIES_PER_READ),
            };
            let wanted = replay.first..replay.end;
            entries.retain(|entry| wanted.contains(&entry.item.sequence));
            if entries.is_empty() {
                self.complete_replay(cx, replay);
                return;
            }
            if left == 0 {
                break;
            }
            left = left.saturating_sub(entries.len());
            self.replay_matcher()
                .match_or_fetch(cx, &mut replay, entries);
        }
        self.replays.running.insert(id, replay);
    }

    /// Passes the messages of a completed disk read to their replay. Missing messages are skipped.
    pub(super) fn fetched_for_replay(
        &mut self,
        cx: &mut Context<'_>,
        store: QueueId,
        messages: &[(Sequence, Option<Arc<Message>>)],
    ) {
        for id in self.replays.ids() {
            let Some(mut replay) = self.replays.running.remove(&id) else {
                continue;
            };
            if replay.store == store
                && let Some(mut entries) = replay.waits_for.take()
            {
                if attach_messages(&mut entries, messages) {
                    // Drop the entries that cannot be read, unless another replay is using the store.
                    let store = self.queues.by_id.get(&replay.store);
                    if store.and_then(|queue| Some(queue.role.retention_state()?.readers))
                        == Some(1)
                    {
                        for lost in entries.iter().filter(|entry| entry.content.is_none()) {
                            self.drop_damaged_entry(cx, replay.store, lost.item.sequence);
                        }
                    }
                    self.replay_matcher()
                        .match_entries(cx, &mut replay, entries);
                } else {
                    replay.waits_for = Some(entries);
                }
            }
            self.replays.running.insert(id, replay);
        }
    }

    /// Applies the binding and its replayed entries in one record, and sends the reply.
    fn complete_replay(&mut self, cx: &mut Context<'_>, mut replay: Replay) {
        let page = self.settings.index_page_entries.max(1);
        let before = replay.backward_scan.is_some();
        for found in replay.found.values_mut() {
            found.pack_remaining(page, &self.queues.page_budget, before);
        }
        for (key, mut found) in std::mem::take(&mut replay.live) {
            found.pack_remaining(page, &self.queues.page_budget, false);
            replay.found.entry(key).or_default().append(found);
        }
        let done = self.enqueue_replayed(cx, &mut replay);
        if let Some(queue) = self.queues.by_id.get_mut(&replay.store)
            && let Some(store) = queue.role.retention_state_mut()
        {
            store.readers -= 1;
            if store.readers == 0 {
                queue.index.evict_all_messages();
            }
        }
        self.queues.schedule_queue(replay.store);
        self.answer_bind(cx, &replay.requester, done);
    }

    pub(super) fn answer_bind(
        &mut self,
        cx: &mut Context<'_>,
        requester: &ReplayRequester,
        done: Result<(), Refusal>,
    ) {
        let Some(key) = requester.channel else { return };
        match done {
            Ok(()) => cx.reply(
                key,
                requester.nowait,
                self.topology_index,
                requester.reply.clone(),
            ),
            Err(refusal) => self.refuse_request(cx, key, refusal, requester.method),
        }
    }

    fn enqueue_replayed(
        &mut self,
        cx: &mut Context<'_>,
        replay: &mut Replay,
    ) -> Result<(), Refusal> {
        let binding = replay.binding.clone();
        let is_there = match binding.destination {
            Destination::Queue(id) => self.queues.by_id.contains_key(&id),
            Destination::Exchange(id) => self.topology.exchange_by_id(id).is_some(),
        };
        if !is_there {
            let [_, destination] = &replay.ends;
            return Err(Refusal::NotFound(destination.clone()));
        }
        if self.topology.has_binding(&binding) {
            return Ok(());
        }
        let (mut written, mut volatile) = (Vec::new(), Vec::new());
        if !replay.durable {
            self.record_transient_binding(cx, binding.source);
        }
        let bound = Fact::Bound(binding);
        if replay.durable {
            written.push(bound);
        } else {
            volatile.push(bound);
        }
        let found = std::mem::take(&mut replay.found);
        let mut queues: Vec<QueueId> = found.keys().map(|(queue, _)| *queue).collect();
        queues.dedup();
        let mut bytes = 0;
        let mut ahead = QueueTotals::default();
        // Enqueue in delivery order: each queue's highest priority first.
        for ((queue, class), found) in found.into_iter().rev() {
            ahead = ahead.for_queue(queue);
            let facts = (&mut written, &mut volatile);
            bytes += self
                .queues
                .build_replay_facts(cx.now, (&mut ahead, class), found, facts);
        }
        if !rules::fits_on_disk(cx.log, !written.is_empty() || bytes > 0, bytes) {
            return Err(Refusal::NoRoom);
        }
        let written = match written.len() {
            0 | 1 => written.pop(),
            _ => Some(Fact::Group(written)),
        };
        if let Some(fact) = written {
            let index = self.record(cx, fact, true);
            self.topology_index = self.topology_index.max(index);
        }
        for fact in volatile {
            self.record_transient_replay_fact(cx, fact);
        }
        for queue in queues {
            // Consumers take replayed entries before the length limit drops the excess.
            if let Some(slot) = self.queues.by_id.slot_of(&queue) {
                self.dispatch(cx, queue, slot);
                self.queues.suspend_if_over_limit(queue, slot);
            }
            self.queues.schedule_queue(queue);
        }
        Ok(())
    }

    /// Applies a replay's fact about a transient binding or message. A transient message that
    /// enters a quorum queue gets its own journal record, and the reply to the bind waits for it.
    fn record_transient_replay_fact(&mut self, cx: &mut Context<'_>, mut fact: Fact) {
        let mut durable = false;
        if let Fact::Published(published) = &mut fact
            && let Some(message) = &published.message
            && published.entries.iter().any(|entry| entry.durable)
        {
            published.extent = write_or_share_chunks(cx, message, Chunks::default(), 1);
            durable = true;
        }
        let index = self.record(cx, fact, durable);
        self.topology_index = self.topology_index.max(index);
    }

    pub(super) fn replay_matcher(&mut self) -> ReplayMatcher<'_> {
        ReplayMatcher {
            replays: &mut self.replays,
            queues: &mut self.queues,
            targets: &mut self.targets,
            topology: &self.topology,
            settings: &self.settings,
        }
    }
}

impl ReplayMatcher<'_> {
    /// Matches the entries against the binding, or first requests the messages needed for that.
    fn match_or_fetch(
        &mut self,
        cx: &mut Context<'_>,
        replay: &mut Replay,
        entries: Vec<ScannedEntry>,
    ) {
        let has_copies = entries
            .iter()
            .any(|entry| self.queues.must_copy_message(&entry.item));
        let is_away = |entry: &ScannedEntry| entry.content.is_none();
        if !(replay.needs_content || has_copies) || !entries.iter().any(is_away) {
            self.match_entries(cx, replay, entries);
            return;
        }
        // The replay keeps copied messages in memory until it completes, so smaller reads would
        // save no memory.
        let run_bytes = if has_copies {
            READ_BATCH_BYTES_MAX
        } else {
            self.queues.content.read_batch_bytes()
        };
        let entries = truncate_to_read_size(entries, run_bytes, replay.backward_scan.is_some());
        let wanted: Vec<FetchRequest> = (entries.iter().filter(|entry| is_away(entry)))
            .map(|entry| FetchRequest {
                sequence: entry.item.sequence,
                origin: entry.item.origin,
                chunks: entry.item.extent.chunks,
            })
            .collect();
        if wanted.is_empty() {
            self.match_entries(cx, replay, entries);
            return;
        }
        let spare = self.queues.pool.take(wanted.len());
        cx.effects.effect(Effect::Fetch {
            queue: replay.store,
            wanted,
            spare,
        });
        replay.waits_for = Some(entries);
    }

    fn match_entries(&mut self, cx: &Context<'_>, replay: &mut Replay, entries: Vec<ScannedEntry>) {
        replay.advance_scan(&entries);
        if replay.backward_scan.is_some() {
            for entry in entries.into_iter().rev() {
                let is_wanted = matches!(replay.backward_scan, Some((_, 1..)));
                if is_wanted
                    && self.match_entry(cx, replay, InsertPosition::Before, &entry)
                    && let Some((_, left)) = &mut replay.backward_scan
                {
                    *left -= 1;
                }
            }
        } else {
            for entry in entries {
                self.match_entry(cx, replay, InsertPosition::After, &entry);
            }
        }
    }

    /// Adds the entry to the replay's results if it matches the binding. Returns whether it
    /// matched.
    fn match_entry(
        &mut self,
        cx: &Context<'_>,
        replay: &mut Replay,
        side: InsertPosition,
        entry: &ScannedEntry,
    ) -> bool {
        let Some(expires_at) = self
            .queues
            .replayed_expiry_of(replay.store, &entry.item, cx.now)
        else {
            return false;
        };
        let mut item = Item {
            expires_at,
            ..entry.item
        };
        let must_copy = self.queues.must_copy_message(&item);
        if must_copy {
            (item.origin, item.extent.chunks) = (Origin::default(), Chunks::default());
        }
        let targets = match &entry.content {
            Some(message) => self.target_queues_of(replay, message),
            None if must_copy => Vec::new(),
            None => match (&replay.probe, replay.binding.destination) {
                (None, Destination::Queue(queue)) => vec![queue],
                // The record of the message is gone.
                _ => Vec::new(),
            },
        };
        for queue in &targets {
            let Some(of_queue) = self.queues.by_id.get_mut(queue) else {
                continue;
            };
            if must_copy && entry.item.is_journaled() {
                of_queue
                    .moved
                    .require_commit_of_transfer(false, entry.item.origin.index);
            }
            let own = item.expires_at.filter(|_| !of_queue.role.is_stream());
            let expires_at = [own, of_queue.expires_at(cx.now, None)];
            let item = Item {
                expires_at: expires_at.into_iter().flatten().min(),
                ..item
            };
            let all = match side {
                InsertPosition::Before | InsertPosition::After => &mut replay.found,
                InsertPosition::Live => &mut replay.live,
            };
            let class = match (of_queue.order, &entry.content) {
                (Order::Priority(max), Some(message)) => priority_of(message).min(max),
                _ => 0,
            };
            let found = all.entry((*queue, class)).or_default();
            let before = side == InsertPosition::Before;
            found.add(item, entry.content.clone(), before);
            found.pack_if_page_is_full(
                self.settings.index_page_entries.max(1),
                &self.queues.page_budget,
                before,
            );
        }
        !targets.is_empty()
    }

    fn target_queues_of(&mut self, replay: &mut Replay, message: &Message) -> Vec<QueueId> {
        let properties = Properties::of_stored(message.properties());
        let keys = RoutingKeys::new(message.routing_key(), &properties)
            .unwrap_or_else(|_| RoutingKeys::one(message.routing_key()));
        let takes = |probe: &mut BindingMatcher| probe.matches(&keys, &properties);
        if !replay.probe.as_mut().is_none_or(takes) {
            return Vec::new();
        }
        match replay.binding.destination {
            Destination::Queue(queue) => vec![queue],
            Destination::Exchange(exchange) => {
                let targets = &mut *self.targets;
                let _routed = self.topology.route(exchange, &keys, &properties, targets);
                let queues = targets.queues().iter().chain(targets.stores());
                // An ingest rule stores messages when they are published, not again in a replay.
                queues.copied().filter(|id| !id.is_backlog()).collect()
            }
        }
    }

    /// Matches newly retained messages against the replays that are running on their exchanges.
    pub(super) fn match_newly_retained(&mut self, cx: &Context<'_>) {
        if self.queues.arrived.is_empty() {
            return;
        }
        for (store, item, message) in std::mem::take(&mut self.queues.arrived) {
            for id in self.replays.ids() {
                let Some(mut replay) = self.replays.running.remove(&id) else {
                    continue;
                };
                if replay.store == store && replay.end <= item.sequence {
                    let content = Some(Arc::clone(&message));
                    self.match_entry(
                        cx,
                        &mut replay,
                        InsertPosition::Live,
                        &ScannedEntry { item, content },
                    );
                }
                self.replays.running.insert(id, replay);
            }
        }
    }
}

impl Queues {
    /// Returns the expiry time of a replayed entry: `None` if it has expired, `Some(None)` if it
    /// never expires. A recent-history exchange restarts the TTL.
    #[expect(clippy::option_option, reason = "no expiry is not expired")]
    fn replayed_expiry_of(&self, store: QueueId, item: &Item, now: u64) -> Option<Option<u64>> {
        let Some(at) = item.expires_at else {
            return Some(None);
        };
        let store = self
            .by_id
            .get(&store)
            .and_then(|queue| queue.role.retention_state());
        if store.is_some_and(|store| store.retention.is_history) {
            let lives = at.saturating_sub(time_of_sequence(item.sequence));
            return Some(Some(now.saturating_add(lives)));
        }
        (at > now).then_some(Some(at))
    }

    /// Builds the journal facts that enqueue one queue's replayed entries. Returns the bytes to be
    /// written.
    fn build_replay_facts(
        &mut self,
        now: u64,
        (ahead, class): (&mut QueueTotals, u8),
        mut found: ReplayMatches,
        (written, volatile): (&mut Vec<Fact>, &mut Vec<Fact>),
    ) -> u64 {
        let id = ahead.queue;
        let Some(queue) = self.by_id.get_mut(&id) else {
            return 0;
        };
        if queue.settings.overflow != Overflow::DropHead {
            let room =
                |max: Option<u64>, used| max.map_or(u64::MAX, |max: u64| max.saturating_sub(used));
            let count = queue.index.ready_count() + ahead.count;
            let count = room(queue.settings.length_max, count);
            let bytes = queue.index.ready_bytes() + ahead.body_bytes;
            let bytes = room(queue.settings.bytes_max, bytes);
            queue.counters.refused += found.truncate(count, bytes, &self.page_budget);
        }
        let mut next = queue.sequence_for_new_message(class, now, ahead.count);
        ahead.count += found.count();
        let mut bytes = 0;
        for piece in found.into_packed_matches() {
            match piece {
                MatchedMessages::Stored(page, count) => {
                    let entries = page.load_packed().shifted(next.0 - 1);
                    next.0 += count;
                    bytes += entries.as_bytes().len() as u64;
                    ahead.body_bytes += entries.summary().body_bytes;
                    let fact = Fact::Copied { queue: id, entries };
                    if queue.is_durable() {
                        written.push(fact);
                    } else {
                        volatile.push(fact);
                    }
                }
                MatchedMessages::Volatile(messages) => {
                    for one in messages {
                        ahead.body_bytes += one.extent.body_bytes;
                        let durable = queue.settings.persists_all_messages();
                        bytes += if durable { one.extent.total_bytes } else { 0 };
                        let entry = Entry {
                            queue: id,
                            sequence: next,
                            expires_at: one.expires_at,
                            durable,
                        };
                        next.0 += 1;
                        volatile.push(Fact::Published(Published {
                            message: Some(one.message),
                            extent: one.extent,
                            entries: std::iter::once(entry).collect(),
                            keys: None,
                        }));
                    }
                }
            }
        }
        bytes
    }

    fn object_of(&self, topology: &Topology, destination: Destination) -> Object {
        match destination {
            Destination::Queue(id) => {
                let queue = self.by_id.get(&id);
                Object::Queue(queue.map_or_else(Name::empty, |queue| queue.definition.name.clone()))
            }
            Destination::Exchange(id) => {
                let exchange = topology.exchange_by_id(id);
                Object::Exchange(
                    exchange.map_or_else(Name::empty, |exchange| exchange.name.clone()),
                )
            }
        }
    }
}

/// Where a matching entry is inserted among a replay's results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InsertPosition {
    Before,
    After,
    /// After all entries that existed when the replay began.
    Live,
}

/// The totals of the replayed entries already accepted for one queue.
#[derive(Clone, Copy, Debug)]
struct QueueTotals {
    queue: QueueId,
    count: u64,
    body_bytes: u64,
}

impl Default for QueueTotals {
    fn default() -> Self {
        Self {
            queue: QueueId(0),
            count: 0,
            body_bytes: 0,
        }
    }
}

impl QueueTotals {
    /// Keeps the totals for the same queue, and resets them for a different one.
    fn for_queue(self, queue: QueueId) -> Self {
        if self.queue == queue {
            return self;
        }
        Self {
            queue,
            ..Self::default()
        }
    }
}

fn priority_of(message: &Message) -> u8 {
    let properties = Properties::of_stored(message.properties());
    properties.priority.unwrap_or_default()
}

fn retention_store_of(exchange: &ExchangeDefinition) -> QueueId {
    QueueId::store_of(exchange.id, StorePurpose::Retention)
}

fn source_exchange_of(replay: &Replay) -> Object {
    let [source, _] = &replay.ends;
    source.clone()
}

/// Truncates the entries to one disk read of `bytes_max`, keeping the first ones or, with
/// `from_behind`, the last ones.
fn truncate_to_read_size(
    mut entries: Vec<ScannedEntry>,
    bytes_max: u64,
    from_behind: bool,
) -> Vec<ScannedEntry> {
    let (mut room, mut is_first) = (bytes_max, true);
    let mut fits = |entry: &ScannedEntry| {
        let bytes = entry.item.extent.total_bytes;
        let fits = bytes <= room || is_first;
        is_first = false;
        room = room.saturating_sub(bytes);
        fits
    };
    if from_behind {
        let count = entries.iter().rev().take_while(|entry| fits(entry)).count();
        entries.drain(..entries.len() - count);
    } else {
        let count = entries.iter().take_while(|entry| fits(entry)).count();
        entries.truncate(count);
    }
    entries
}

/// Attaches fetched messages to their entries. Returns false if they belong to another request.
fn attach_messages(
    entries: &mut [ScannedEntry],
    messages: &[(Sequence, Option<Arc<Message>>)],
) -> bool {
    let is_away = |entry: &ScannedEntry| entry.content.is_none();
    let asked = entries.iter().filter(|entry| is_away(entry));
    let given = messages.iter().map(|(sequence, _)| *sequence);
    if !asked.map(|entry| entry.item.sequence).eq(given) {
        return false;
    }
    let away = entries.iter_mut().filter(|entry| is_away(entry));
    for (entry, (_, message)) in away.zip(messages) {
        entry.content.clone_from(message);
    }
    true
}

/// Returns where a new binding's replay starts, or `None` if it gets no replay.
pub(super) fn replay_start_of(
    topology: &Topology,
    settings: &ShardSettings,
    binding: &Binding,
    now: u64,
) -> Result<Option<ReplayStart>, Refusal> {
    let Some(exchange) = topology.exchange_by_id(binding.source) else {
        return Ok(None);
    };
    let keeps = topology.retains_messages(exchange.id);
    let from = ReplayStart::from_arguments(
        &binding.arguments,
        exchange,
        keeps,
        settings.to_wall_clock(now),
    )?;
    if let Some(ReplayStart::Time(at)) = from {
        return Ok(Some(ReplayStart::Time(
            at.saturating_add(settings.clock_lead_ms),
        )));
    }
    let is_history = exchange.kind == ExchangeKind::RecentHistory;
    Ok(from.or_else(|| is_history.then_some(ReplayStart::First)))
}
