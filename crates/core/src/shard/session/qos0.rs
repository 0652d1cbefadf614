//! Memory limits for clients that read slowly or not at all.
//!
//! The QoS 0 messages queued in all sessions and shared subscriptions have one limit. When they
//! exceed it, the longest backlogs lose their oldest QoS 0 messages, and stalled ones lose before
//! those that are being delivered. Only messages that have to wait are accounted for.

use std::collections::BTreeMap;

use menzil_model::fact::{Ranges, Why};
use menzil_model::{ConnectionId, Fact, QueueId, Sequence};

use super::super::Shard;
use super::super::clients::Clients;
use super::super::queues::Queues;
use crate::api::Context;
use crate::mqtt::{DeliveryFlags, Group};
use crate::queue::{Item, Queue, counter_range};
use crate::shard::fairness::signed;
use crate::{Effects, Log};

/// Memory that a queued message takes in addition to its own bytes, approximately.
const ENTRY_BYTES: u64 = 256;

/// Bytes that one pass drops at most, in addition to those queued since the previous pass.
const PASS_BYTES_MAX: u64 = 4 << 20;

/// Batches after which a backlog without a delivery counts as stalled.
const STALLED_AFTER_BATCHES: u64 = 3;

/// A backlog up to this size is left alone until it could count as stalled. All such backlogs
/// together hold only the messages of a few batches, however many sessions share them.
const NEW_BACKLOG_BYTES_MAX: u64 = 512 << 10;

/// The queued QoS 0 messages of a shard.
#[derive(Debug, Default)]
pub(in super::super) struct Qos0Backlogs {
    by_queue: BTreeMap<QueueId, Backlog>,
    /// The sum of all backlogs.
    bytes: u64,
    bytes_max: Option<u64>,
    /// Bytes queued since the previous pass.
    added_bytes: u64,
    /// Counts the batches that queued something.
    batch: u64,
    has_batch_added: bool,
    /// Bytes of the new backlogs that the last pass left alone, until the next batch adds some.
    spared_bytes: u64,
    /// The overflow that is being applied is caused by this limit.
    pub(in super::super) is_dropping: bool,
    /// The part of its delivery credit that no session's connection may use.
    reserved_credit: u64,
}

#[derive(Debug)]
struct Backlog {
    /// An upper bound: expiry and the limits of the queue remove entries without notice.
    bytes: u64,
    /// Entries up to this one are not part of the backlog.
    after: Sequence,
    /// The queue's [`progress_of`], and the batch that first saw this value.
    progress: (u64, u64),
    /// The batch in which it was last empty.
    began: u64,
}

impl Backlog {
    fn record_progress(&mut self, queue: &Queue, batch: u64) {
        if self.progress.0 != progress_of(queue) {
            self.progress = (progress_of(queue), batch);
        }
    }
}

impl Qos0Backlogs {
    /// Accounts for a message of `total_bytes` that is queued with this sequence.
    pub(super) fn add(&mut self, queue: &Queue, sequence: Sequence, total_bytes: u64) {
        let after = Sequence(counter_range(sequence).first.0.saturating_sub(1));
        let empty = Backlog {
            bytes: 0,
            after,
            progress: (progress_of(queue), self.batch),
            began: self.batch,
        };
        let backlog = self.by_queue.entry(queue.definition.id).or_insert(empty);
        backlog.record_progress(queue, self.batch);
        self.has_batch_added = true;
        if backlog.bytes == 0 {
            (backlog.after, backlog.began) = (after, self.batch);
        }
        let bytes = total_bytes + ENTRY_BYTES;
        backlog.bytes += bytes;
        self.bytes += bytes;
        self.added_bytes += bytes;
    }

    /// Accounts for an entry that left its queue.
    pub(super) fn remove(&mut self, queue: QueueId, item: &Item) {
        if let Some(backlog) = self.by_queue.get_mut(&queue)
            && item.sequence > backlog.after
        {
            let bytes = cost_of(item).min(backlog.bytes);
            backlog.bytes -= bytes;
            self.bytes -= bytes;
        }
    }

    /// Removes the backlog of a deleted queue.
    pub(super) fn remove_queue(&mut self, queue: QueueId) {
        self.bytes -= self.by_queue.remove(&queue).map_or(0, |one| one.bytes);
    }

    pub(super) fn reserved_credit(&self) -> u64 {
        self.reserved_credit
    }
}

impl Shard {
    /// An upper bound on the memory that queued QoS 0 messages take.
    pub fn qos0_bytes(&self) -> u64 {
        self.sessions.qos0.bytes
    }

    /// Sets the limit for [`Shard::qos0_bytes`], which [`Shard::finish`] enforces.
    pub fn set_qos0_bytes_max(&mut self, bytes_max: u64) {
        self.sessions.qos0.bytes_max = Some(bytes_max);
    }

    /// Limits the bytes that wait in the outbox of each MQTT connection to less than
    /// [`crate::ShardSettings::credit_bytes`].
    pub fn set_session_credit(
        &mut self,
        now: u64,
        credit_bytes: u64,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        let reserved = self.settings.credit_bytes.saturating_sub(credit_bytes);
        let before = std::mem::replace(&mut self.sessions.qos0.reserved_credit, reserved);
        let of_sessions = self.clients.connections.iter();
        let of_sessions = of_sessions.filter(|(_, connection)| connection.session.is_some());
        let ids: Vec<ConnectionId> = of_sessions.map(|(id, _)| *id).collect();
        for id in ids {
            if reserved < before {
                self.add_credit(&mut cx, id, signed(before - reserved));
            } else if let Some(connection) = self.clients.connections.get_mut(&id) {
                connection.spend(reserved - before);
            }
        }
        self.process_pending(&mut cx);
    }

    /// Drops QoS 0 messages if they exceed their limit.
    #[inline]
    pub(in super::super) fn limit_qos0(&mut self, log: &mut dyn Log) {
        let backlogs = &mut self.sessions.qos0;
        if std::mem::take(&mut backlogs.has_batch_added) {
            backlogs.batch += 1;
            backlogs.spared_bytes = 0;
        }
        let bytes = backlogs.bytes.saturating_sub(backlogs.spared_bytes);
        if let Some(bytes_max) = backlogs.bytes_max.filter(|max| bytes > *max) {
            self.shorten_backlogs(log, bytes_max);
        }
    }

    #[cold]
    fn shorten_backlogs(&mut self, log: &mut dyn Log, bytes_max: u64) {
        let backlogs = &mut self.sessions.qos0;
        let (mut moving, mut stalled) = (Vec::new(), Vec::new());
        let (batch, mut spared_bytes) = (backlogs.batch, 0);
        backlogs.by_queue.retain(|id, backlog| {
            let Some(queue) = self.queues.by_id.get(id) else {
                return false;
            };
            let held = queue.ready_weight() + queue.index.ready_count() * ENTRY_BYTES;
            backlog.bytes = backlog.bytes.min(held);
            backlog.record_progress(queue, batch);
            let is_stalled = batch - backlog.progress.1 >= STALLED_AFTER_BATCHES;
            let is_new = batch - backlog.began < STALLED_AFTER_BATCHES;
            if is_new && !is_stalled && backlog.bytes <= NEW_BACKLOG_BYTES_MAX {
                spared_bytes += backlog.bytes;
            } else if backlog.bytes > 0 {
                let class = if is_stalled {
                    &mut stalled
                } else {
                    &mut moving
                };
                class.push((backlog.bytes, *id));
            }
            is_stalled || backlog.bytes > 0
        });
        let sum = |sizes: &[(u64, QueueId)]| sizes.iter().map(|(bytes, _)| bytes).sum::<u64>();
        let stalled_bytes = sum(&stalled);
        let bytes = sum(&moving) + stalled_bytes;
        (backlogs.bytes, backlogs.spared_bytes) = (bytes + spared_bytes, spared_bytes);
        let dropped_max = std::mem::take(&mut backlogs.added_bytes) + PASS_BYTES_MAX;
        // Leave some room, so that the next message does not cause another pass.
        let wanted = bytes_max - (bytes_max / 16).min(PASS_BYTES_MAX);
        let room = wanted.max(bytes.saturating_sub(dropped_max));
        // A client that only pauses does not lose everything to one that reads slowly.
        let reserved = stalled_bytes.min(room / 4);
        let unused = self.divide_qos0_budget(log, moving, room - reserved);
        self.divide_qos0_budget(log, stalled, reserved + unused);
    }

    /// From the shortest backlog up, each keeps at most an equal share of the remaining room.
    /// Returns the room that is left.
    fn divide_qos0_budget(
        &mut self,
        log: &mut dyn Log,
        mut sizes: Vec<(u64, QueueId)>,
        mut room: u64,
    ) -> u64 {
        sizes.sort_unstable();
        let mut remaining = sizes.len() as u64;
        for (bytes, id) in sizes {
            let kept = bytes.min(room / remaining);
            (room, remaining) = (room - kept, remaining - 1);
            if kept < bytes {
                self.drop_oldest_qos0(log, id, bytes - kept);
            }
        }
        room
    }

    fn drop_oldest_qos0(&mut self, log: &mut dyn Log, id: QueueId, wanted_bytes: u64) {
        let is_qos0_group = self
            .sessions
            .group_of(&self.queues, id)
            .is_some_and(Group::is_qos0);
        let backlogs = &mut self.sessions.qos0;
        let (Some(queue), Some(backlog)) =
            (self.queues.by_id.get(&id), backlogs.by_queue.get_mut(&id))
        else {
            return;
        };
        let (mut ranges, mut bytes, mut durable) = (Ranges::new(), 0, false);
        for item in queue.index.ready_after(backlog.after) {
            backlog.after = item.sequence;
            if !is_droppable(&item, is_qos0_group) {
                continue;
            }
            let range = counter_range(item.sequence);
            match ranges.last_mut() {
                Some(last) if last.last.0 + 1 == range.first.0 => last.last = range.last,
                Some(_) | None => ranges.push(range),
            }
            durable |= item.durable;
            bytes += cost_of(&item);
            if bytes >= wanted_bytes {
                break;
            }
        }
        let freed = if bytes < wanted_bytes {
            backlog.bytes
        } else {
            bytes.min(backlog.bytes)
        };
        backlog.bytes -= freed;
        backlogs.bytes -= freed;
        if ranges.is_empty() {
            return;
        }
        let (queue, why) = (id, Why::Overflow);
        self.sessions.qos0.is_dropping = true;
        self.record_lazy(log, Fact::Settled { queue, ranges, why }, durable);
        self.sessions.qos0.is_dropping = false;
        if self.queues.can_deliver_head(&self.clients, id) {
            self.dead_letter_state.resume_in_next_call(id);
        }
    }
}

impl Queues {
    /// False for a session without credit: nothing can be sent to it, whatever its head is.
    fn can_deliver_head(&self, clients: &Clients, id: QueueId) -> bool {
        let session = self.by_id.get(&id).and_then(|queue| queue.role.session());
        session.is_none_or(|session| {
            session
                .connection
                .is_some_and(|client| clients.session_has_credit(&client))
        })
    }
}

/// Whether the entry can only be delivered with QoS 0. Retained messages are left alone: they are
/// on disk, and are queued a few at a time.
pub(super) fn is_droppable(item: &Item, is_qos0_group: bool) -> bool {
    let grant = DeliveryFlags::of(item.sequence);
    let is_retained = grant.retain && item.is_journaled();
    !is_retained && (grant.qos == 0 || is_qos0_group && !item.durable)
}

/// A number that changes whenever a session or group delivers a message.
fn progress_of(queue: &Queue) -> u64 {
    queue.counters.delivered + queue.counters.acknowledged
}

fn cost_of(item: &Item) -> u64 {
    item.extent.total_bytes + ENTRY_BYTES
}
