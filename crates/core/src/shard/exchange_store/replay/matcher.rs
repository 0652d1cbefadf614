//! Finds the retained messages that match a replay's new binding.
//!
//! A *replay* gives a new binding the messages that its exchange has retained in an internal queue,
//! the *store*. It scans the store forward, or backward if the binding asks for the last few
//! messages. A match normally refers to the message's existing journal record. Where that is not
//! possible, the message must be read and *copied*.

use std::sync::Arc;

use menzil_model::fact::{Chunks, Destination, Origin};
use menzil_model::{Message, Properties, QueueId};

use super::Replays;
use crate::api::{Context, Effect, FetchRequest};
use crate::memory::READ_BATCH_BYTES_MAX;
use crate::queue::{Queue, QueueItem, ScannedEntry, time_of_sequence};
use crate::retention::Replay;
use crate::shard::queues::NewlyRetainedMessage;
use crate::shard::{Queues, Shard, ShardSettings};
use crate::topology::{RoutingKeys, Targets, Topology};

/// The parts of a shard that match retained messages against the binding of a replay.
pub(crate) struct ReplayMatcher<'a> {
    replays: &'a mut Replays,
    queues: &'a mut Queues,
    targets: &'a mut Targets,
    topology: &'a Topology,
    settings: &'a ShardSettings,
}

impl Shard {
    pub(crate) fn replay_matcher(&mut self) -> ReplayMatcher<'_> {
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
    pub(super) fn match_or_fetch_messages(
        &mut self,
        cx: &mut Context<'_>,
        replay: &mut Replay,
        entries: Vec<ScannedEntry>,
    ) {
        let has_copies = entries
            .iter()
            .any(|entry| self.queues.must_copy_message_to_journal(&entry.item));
        let lacks_message = |entry: &ScannedEntry| entry.content.is_none();
        let needs_content = replay.needs_content || has_copies;
        let needs_disk_read = needs_content && entries.iter().any(lacks_message);
        if !needs_disk_read {
            self.match_entries(cx, replay, entries);
            return;
        }

        // The replay keeps copied messages in memory until it completes, so smaller disk reads
        // would save no memory.
        let read_bytes_max = if has_copies {
            READ_BATCH_BYTES_MAX
        } else {
            self.queues.content_memory.disk_read_batch_bytes()
        };

        let is_backward = replay.backward_scan.is_some();
        let entries = truncate_to_one_disk_read(entries, read_bytes_max, is_backward);
        let wanted: Vec<FetchRequest> = entries
            .iter()
            .filter(|entry| lacks_message(entry))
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

        let spare = self.queues.message_pool.take_pooled_messages(wanted.len());
        cx.effects.effect(Effect::Fetch {
            queue: replay.store,
            wanted,
            spare,
        });
        replay.pending_reads = Some(entries);
    }

    /// Matches a batch of scanned entries. A backward scan stops once it has the requested number
    /// of matches.
    pub(super) fn match_entries(
        &mut self,
        cx: &Context<'_>,
        replay: &mut Replay,
        entries: Vec<ScannedEntry>,
    ) {
        replay.advance_scan(&entries);
        if replay.backward_scan.is_some() {
            for entry in entries.into_iter().rev() {
                let has_enough_matches = replay
                    .backward_scan
                    .is_none_or(|(_, remaining)| remaining == 0);
                if has_enough_matches {
                    break;
                }
                if self.match_entry(cx, replay, InsertPosition::Before, &entry)
                    && let Some((_, remaining)) = &mut replay.backward_scan
                {
                    *remaining -= 1;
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
        position: InsertPosition,
        entry: &ScannedEntry,
    ) -> bool {
        let expires_at = match entry.item.expires_at {
            // A recent-history exchange restarts the TTL. The entry's sequence encodes its arrival
            // time, which gives the original TTL.
            Some(at) if self.queues.is_recent_history(replay.store) => {
                let ttl = at.saturating_sub(time_of_sequence(entry.item.sequence));
                Some(cx.now.saturating_add(ttl))
            }
            Some(at) if at <= cx.now => return false,
            unchanged => unchanged,
        };
        let mut item = QueueItem {
            expires_at,
            ..entry.item
        };
        let must_copy = self.queues.must_copy_message_to_journal(&item);
        // A copy does not refer to the original's location on disk.
        if must_copy {
            item.origin = Origin::default();
            item.extent.chunks = Chunks::default();
        }

        let targets = match &entry.content {
            Some(message) => self.target_queues_of(replay, message),
            // The message could not be read, so it cannot be copied.
            None if must_copy => Vec::new(),
            None => match (&replay.matcher, replay.binding.destination) {
                // Without a matcher, the binding matches every message, whatever its content.
                (None, Destination::Queue(id)) => vec![id],
                // The message's journal record could not be read.
                _ => Vec::new(),
            },
        };
        for id in &targets {
            let Some(queue) = self.queues.by_id.get_mut(id) else {
                continue;
            };

            // The copy must not be delivered before the original's record is committed.
            if must_copy && entry.item.is_journaled() {
                let is_durable = false;
                queue
                    .commit_wait
                    .wait_for_queue_move_commit(is_durable, entry.item.origin.index);
            }

            let item = QueueItem {
                expires_at: expiry_in_queue(queue, &item, cx.now),
                ..item
            };
            let matches_by_queue = match position {
                InsertPosition::Before | InsertPosition::After => &mut replay.scanned_matches,
                InsertPosition::Live => &mut replay.live_matches,
            };
            let matches = matches_by_queue
                .entry((*id, priority_in_queue(queue, entry)))
                .or_default();
            let is_backward = position == InsertPosition::Before;
            matches.add(item, entry.content.clone(), is_backward);
            matches.encode_matches_if_batch_full(
                self.settings.index_page_entries.max(1),
                &self.queues.page_budget,
                is_backward,
            );
        }
        !targets.is_empty()
    }

    /// Returns the queues that the message reaches through the new binding. The list is empty if
    /// the message does not match.
    fn target_queues_of(&mut self, replay: &mut Replay, message: &Message) -> Vec<QueueId> {
        let properties = Properties::of_stored(message.properties());
        let keys = RoutingKeys::new(message.routing_key(), &properties)
            .unwrap_or_else(|_| RoutingKeys::one(message.routing_key()));
        if let Some(matcher) = &mut replay.matcher
            && !matcher.matches(&keys, &properties)
        {
            return Vec::new();
        }

        match replay.binding.destination {
            Destination::Queue(queue) => vec![queue],
            Destination::Exchange(exchange) => {
                let targets = &mut *self.targets;
                let _routed = self.topology.route(exchange, &keys, &properties, targets);
                let queues = targets.queues().iter().chain(targets.stores());
                // Messages are copied to a database when published, not again when replayed.
                queues.copied().filter(|id| !id.is_backlog()).collect()
            }
        }
    }

    /// Matches newly retained messages against the replays that are running on their exchanges.
    pub(crate) fn match_newly_retained_messages(&mut self, cx: &Context<'_>) {
        if self.queues.newly_retained.is_empty() {
            return;
        }
        for NewlyRetainedMessage {
            store,
            item,
            message,
        } in std::mem::take(&mut self.queues.newly_retained)
        {
            for id in self.replays.ids() {
                // The replay is taken out of the map so that `self` can be borrowed for the match.
                let Some(mut replay) = self.replays.running.remove(&id) else {
                    continue;
                };
                if replay.store == store && replay.end_sequence <= item.sequence {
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
    /// Whether the store belongs to a recent-history exchange.
    fn is_recent_history(&self, store: QueueId) -> bool {
        self.by_id
            .get(&store)
            .and_then(|queue| queue.role.retention_state())
            .is_some_and(|state| state.retention.is_recent_history)
    }
}

/// Where a matching entry is inserted among a replay's results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InsertPosition {
    /// Before the matches found so far, as in a backward scan.
    Before,
    /// After the matches found so far, as in a forward scan.
    After,
    /// After all entries that existed when the replay began.
    Live,
}

/// Returns the earlier of the message's expiry time and the expiry time from the queue's TTL. A
/// stream ignores the message's own expiry time.
fn expiry_in_queue(queue: &Queue, item: &QueueItem, now: u64) -> Option<u64> {
    let message_expiry = if queue.role.is_stream() {
        None
    } else {
        item.expires_at
    };
    let queue_expiry = queue.expires_at(now, None);
    message_expiry.into_iter().chain(queue_expiry).min()
}

fn priority_in_queue(queue: &Queue, entry: &ScannedEntry) -> u8 {
    let priority = match &entry.content {
        Some(message) if queue.order.has_priorities() => {
            Properties::of_stored(message.properties()).priority
        }
        Some(_) | None => None,
    };
    let has_priority = || priority.is_some();
    queue
        .order
        .effective_priority(priority.unwrap_or_default(), has_priority)
}

/// Truncates the entries to one disk read of `bytes_max`, keeping the first ones or, with
/// `is_backward`, the last ones.
fn truncate_to_one_disk_read(
    mut entries: Vec<ScannedEntry>,
    bytes_max: u64,
    is_backward: bool,
) -> Vec<ScannedEntry> {
    let mut bytes_left = bytes_max;
    // The first entry is always kept, so that a message above the limit can be read.
    let mut is_first = true;
    let mut fits = |entry: &ScannedEntry| {
        let bytes = entry.item.extent.total_bytes;
        let fits = bytes <= bytes_left || is_first;
        is_first = false;
        bytes_left = bytes_left.saturating_sub(bytes);
        fits
    };
    if is_backward {
        let count = entries.iter().rev().take_while(|entry| fits(entry)).count();
        entries.drain(..entries.len() - count);
    } else {
        let count = entries.iter().take_while(|entry| fits(entry)).count();
        entries.truncate(count);
    }
    entries
}
