//! Replays: a new binding receives the messages that its exchange retained, before new ones.
//!
//! An exchange retains messages in an internal queue, its *store*. A replay scans the store in
//! batches and collects the messages that match the binding (`matcher`). It scans forward from a
//! starting point, or backward if the binding asks for the last few messages. Messages that arrive
//! during the scan are collected separately, as *live* matches. The binding is created only at the
//! end, together with all matches (`enqueue`).

mod enqueue;
mod matcher;

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_model::fact::{Binding, Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{Message, Name, QueueId, Sequence, StorePurpose};

use crate::api::{Context, Object, Refusal};
use crate::delivery::{BlockedRequests, ChannelBlockReason};
use crate::queue::{Queue, ScannedEntry};
use crate::retention::{BindingMatcher, Replay, ReplayMatches, ReplayRequester, ReplayStart};
use crate::shard::monitoring::BlockReason;
use crate::shard::{Queues, Shard, ShardSettings};
use crate::topology::Topology;

/// The number of retained messages that a replay scans, and reads from disk, together.
const ENTRIES_PER_READ: usize = 512;

/// The maximum number of retained messages that a replay scans in one call into the shard.
const ENTRIES_PER_CALL: usize = 2048;

/// Near the memory watermark, a replay may hold transient messages of this size.
const HELD_BYTES_MAX: u64 = 4 << 20;

/// The replays of retained messages that are in progress.
#[derive(Debug, Default)]
pub(crate) struct Replays {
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
    pub(crate) fn binding_count(&self, topology: &Topology) -> usize {
        topology.binding_count() + self.running.len()
    }

    /// Whether any replay can continue without waiting for a disk read.
    pub(crate) fn can_advance(&self) -> bool {
        self.running
            .values()
            .any(|replay| replay.pending_reads.is_none())
    }

    /// Detaches a closed channel from its replay, which then completes without a reply.
    pub(crate) fn detach_closed_channel(&mut self, blocked: &BlockedRequests) {
        if let ChannelBlockReason::Replay(id) = blocked.reason
            && let Some(replay) = self.running.get_mut(&id)
        {
            replay.requester.channel = None;
        }
    }

    /// Checks that the replay counter of each store equals its actual number of
    /// replays; for tests.
    pub(crate) fn check_invariants(&self, queues: &Queues) {
        for (id, queue) in queues.by_id.iter() {
            let readers = self.running.values().filter(|replay| replay.store == *id);
            let active_replays = queue
                .role
                .retention_state()
                .map_or(0, |store| store.active_replays);
            assert_eq!(
                active_replays,
                readers.count(),
                "readers of a store are off"
            );
        }
    }
}

impl Shard {
    /// Starts replaying retained messages to a new binding. The channel is blocked until the replay
    /// completes and the reply is sent.
    pub(crate) fn start_replay(
        &mut self,
        cx: &mut Context<'_>,
        binding: Binding,
        durable: bool,
        start: ReplayStart,
        requester: ReplayRequester,
    ) {
        let name_of = |destination| match self
            .queues
            .destination_to_object(&self.topology, destination)
        {
            Object::Queue(name) | Object::Exchange(name) => name,
        };
        let Some(source) = self.topology.exchange_by_id(binding.source) else {
            return;
        };

        let store = retention_queue_of(source);
        // There is no matcher if the binding matches every message.
        let matcher = BindingMatcher::new(&self.topology, source, &binding, name_of);
        // The names of the source and the destination are kept for the error that is reported if
        // one is deleted meanwhile.
        let source_and_destination = [
            Object::Exchange(source.name.clone()),
            self.queues
                .destination_to_object(&self.topology, binding.destination),
        ];
        let needs_content =
            matcher.is_some() || self.destination_needs_content(binding.destination);
        let first = self.queues.first_retained_sequence(store, cx.now);
        let Some(queue) = self.queues.by_id.get_mut(&store) else {
            return;
        };

        // The scan ends at the store's next free sequence. The arguments (priority, time and
        // pending entries) are 0 because no message is being added.
        let end = queue.sequence_for_new_message(0, 0, 0);
        if let Some(state) = queue.role.retention_state_mut() {
            state.active_replays += 1;
        }
        let mut replay = Replay {
            requester,
            binding,
            durable,
            source_and_destination,
            store,
            matcher,
            backward_scan: None,
            next_sequence: end,
            first_sequence: first,
            end_sequence: end,
            needs_content,
            scanned_matches: BTreeMap::new(),
            live_matches: BTreeMap::new(),
            pending_reads: None,
        };
        replay.set_scan_start(start);

        let channel = replay.requester.channel;
        let id = self.replays.add(replay);
        self.advance_replay(cx, id);
        if let Some(key) = channel
            && self.replays.running.contains_key(&id)
        {
            self.clients
                .block_channel(key, ChannelBlockReason::Replay(id));
        }
    }

    /// Whether replayed messages must be read in order to route them further or sort them by
    /// priority.
    fn destination_needs_content(&self, destination: Destination) -> bool {
        match destination {
            Destination::Exchange(_) => true,
            Destination::Queue(id) => {
                let queue = self.queues.by_id.get(&id);
                queue.is_some_and(|queue| queue.order.has_priorities())
            }
        }
    }

    /// Advances every replay that is not waiting for a disk read.
    pub(crate) fn advance_replays(&mut self, cx: &mut Context<'_>) {
        for id in self.replays.ids() {
            self.advance_replay(cx, id);
            if !self.replays.running.contains_key(&id) {
                // The replay has completed, so its channel is no longer blocked.
                self.resume_blocked_channels_if(cx, |_, reason| match reason {
                    ChannelBlockReason::Replay(replay_id) => *replay_id == id,
                    ChannelBlockReason::Get { .. }
                    | ChannelBlockReason::Deletion { .. }
                    | ChannelBlockReason::Declaration(_) => false,
                });
            }
        }
    }

    /// Scans a bounded number of retained messages for one replay, and completes it if none are
    /// left.
    fn advance_replay(&mut self, cx: &mut Context<'_>, id: u64) {
        self.replay_matcher().match_newly_retained_messages(cx);
        // The replay is taken out of the map while it is advanced, so that the shard can be
        // borrowed.
        let Some(mut replay) = self.replays.running.remove(&id) else {
            return;
        };
        let mut budget = ENTRIES_PER_CALL;
        while replay.pending_reads.is_none() {
            let Some(queue) = self.queues.by_id.get(&replay.store) else {
                self.send_bind_reply(
                    cx,
                    &replay.requester,
                    Err(Refusal::NotFound(source_exchange_of(&replay))),
                );
                return;
            };

            let entries = scan_next_batch(queue, &replay);
            if entries.is_empty() {
                self.complete_replay(cx, replay);
                return;
            }

            if let Some(reason) = self.find_memory_shortage(&replay) {
                self.end_replay(cx, &replay, Err(Refusal::BlockedReplay(reason)));
                return;
            }
            if budget == 0 {
                break;
            }
            budget = budget.saturating_sub(entries.len());
            self.replay_matcher()
                .match_or_fetch_messages(cx, &mut replay, entries);
        }
        self.replays.running.insert(id, replay);
    }

    /// Passes the messages of a completed disk read to their replay. Missing messages are skipped.
    pub(crate) fn handle_replay_disk_read(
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
                && let Some(mut entries) = replay.pending_reads.take()
            {
                if attach_fetched_messages(&mut entries, messages) {
                    self.drop_unreadable_retained_entries(cx, store, &entries);
                    self.replay_matcher()
                        .match_entries(cx, &mut replay, entries);
                } else {
                    replay.pending_reads = Some(entries);
                }
            }
            self.replays.running.insert(id, replay);
        }
    }

    /// Drops the entries whose messages could not be read, unless another replay uses the store.
    fn drop_unreadable_retained_entries(
        &mut self,
        cx: &mut Context<'_>,
        store: QueueId,
        entries: &[ScannedEntry],
    ) {
        let state = self
            .queues
            .by_id
            .get(&store)
            .and_then(|queue| queue.role.retention_state());
        let is_only_replay = state.is_some_and(|state| state.active_replays == 1);
        if is_only_replay {
            for unreadable in entries.iter().filter(|entry| entry.content.is_none()) {
                self.drop_damaged_entry(cx, store, unreadable.item.sequence);
            }
        }
    }

    /// Applies the binding and its replayed entries in one record, and sends the reply.
    fn complete_replay(&mut self, cx: &mut Context<'_>, mut replay: Replay) {
        let page_entries = self.settings.index_page_entries.max(1);
        let is_backward = replay.backward_scan.is_some();
        for matches in replay.scanned_matches.values_mut() {
            matches.encode_remaining_matches(page_entries, &self.queues.page_budget, is_backward);
        }
        // Live matches come last, and were always collected in forward order.
        for (key, mut matches) in std::mem::take(&mut replay.live_matches) {
            let is_backward = false;
            matches.encode_remaining_matches(page_entries, &self.queues.page_budget, is_backward);
            replay
                .scanned_matches
                .entry(key)
                .or_default()
                .append(matches);
        }

        let result = self.enqueue_replayed_messages(cx, &mut replay);
        self.end_replay(cx, &replay, result);
    }

    /// Returns why a replay must stop before its end. It holds each transient match in memory until then.
    fn find_memory_shortage(&self, replay: &Replay) -> Option<BlockReason> {
        if !self.monitoring.is_memory_short() || !replay.requester.is_client() {
            return None;
        }
        let matches = replay.scanned_matches.values();
        let held_bytes: u64 = matches.map(ReplayMatches::memory_only_bytes).sum();
        (held_bytes > HELD_BYTES_MAX)
            .then(|| "low on memory: the replay has too many transient messages".into())
    }

    fn end_replay(&mut self, cx: &mut Context<'_>, replay: &Replay, result: Result<(), Refusal>) {
        if let Some(queue) = self.queues.by_id.get_mut(&replay.store)
            && let Some(store) = queue.role.retention_state_mut()
        {
            store.active_replays -= 1;
            if store.active_replays == 0 {
                queue.index.evict_all_messages();
            }
        }
        // Retention limits are not enforced during a replay, so the store may have messages to
        // drop.
        self.queues.schedule_queue(replay.store);
        self.send_bind_reply(cx, &replay.requester, result);
    }

    /// Answers the bind request, unless it came from no channel or its channel has been closed.
    pub(crate) fn send_bind_reply(
        &mut self,
        cx: &mut Context<'_>,
        requester: &ReplayRequester,
        result: Result<(), Refusal>,
    ) {
        let Some(key) = requester.channel else { return };
        match result {
            Ok(()) => cx.send_reply(
                key,
                requester.nowait,
                self.topology_index,
                requester.reply.clone(),
            ),
            Err(refusal) => self.refuse_request(cx, key, refusal, requester.method),
        }
    }
}

impl Queues {
    fn destination_to_object(&self, topology: &Topology, destination: Destination) -> Object {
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

/// Returns the next entries of the store that the replay must examine, or none if it has finished.
fn scan_next_batch(queue: &Queue, replay: &Replay) -> Vec<ScannedEntry> {
    // A backward scan holds its position and the number of matches that it still wants.
    let mut entries = match replay.backward_scan {
        Some((_, 0)) => Vec::new(),
        Some((below, _)) => queue.index.scan_entries_before(below, ENTRIES_PER_READ),
        None => queue
            .index
            .scan_entries_from(replay.next_sequence, ENTRIES_PER_READ),
    };
    let scan_range = replay.first_sequence..replay.end_sequence;
    entries.retain(|entry| scan_range.contains(&entry.item.sequence));
    entries
}

fn retention_queue_of(exchange: &ExchangeDefinition) -> QueueId {
    QueueId::store_of(exchange.id, StorePurpose::Retention)
}

fn source_exchange_of(replay: &Replay) -> Object {
    let [source, _] = &replay.source_and_destination;
    source.clone()
}

/// Attaches fetched messages to their entries. Returns false if they belong to another request.
fn attach_fetched_messages(
    entries: &mut [ScannedEntry],
    messages: &[(Sequence, Option<Arc<Message>>)],
) -> bool {
    let lacks_message = |entry: &ScannedEntry| entry.content.is_none();
    let requested = entries.iter().filter(|entry| lacks_message(entry));
    let fetched = messages.iter().map(|(sequence, _)| *sequence);
    if !requested.map(|entry| entry.item.sequence).eq(fetched) {
        return false;
    }

    let incomplete = entries.iter_mut().filter(|entry| lacks_message(entry));
    for (entry, (_, message)) in incomplete.zip(messages) {
        entry.content.clone_from(message);
    }
    true
}

/// Returns where a new binding's replay starts, or `None` if it gets no replay.
pub(crate) fn replay_start_of(
    topology: &Topology,
    settings: &ShardSettings,
    binding: &Binding,
    now: u64,
) -> Result<Option<ReplayStart>, Refusal> {
    let Some(exchange) = topology.exchange_by_id(binding.source) else {
        return Ok(None);
    };
    let retains_messages = topology.retains_messages(exchange.id);
    let start = ReplayStart::from_arguments(
        &binding.arguments,
        exchange,
        retains_messages,
        settings.to_wall_clock(now),
    )?;
    Ok(match start {
        Some(ReplayStart::Time(at)) => {
            // The client gives a wall-clock time, but the store uses the shard's clock, which may
            // be ahead.
            Some(ReplayStart::Time(at.saturating_add(settings.clock_lead_ms)))
        }
        None if exchange.kind == ExchangeKind::RecentHistory => Some(ReplayStart::First),
        other => other,
    })
}
