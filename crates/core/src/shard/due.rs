//! Routes delayed messages when they become due.
//!
//! A message is read from the journal shortly before it is due. It is then routed like a new
//! publish and removed from the store, in one record. Work per call is bounded; [`Shard::deadline`]
//! reports when more is due.
//!
//! A message that a queue refuses stays in the store as unacknowledged and is retried: see
//! [`Overdue`]. Later messages for that queue wait behind it. If other queues accepted it, the
//! record that moves it to them also puts it back at its sequence in the store, with the remaining
//! queues in its notes, so that no queue gets it twice or out of order. An exchange with
//! `atomic-routing` sends it to all queues or none. Routing pauses when too many refused messages
//! wait.

use std::sync::Arc;

use menzil_model::fact::{Entry, Published, Range, Ranges, Why};
use menzil_model::{Fact, Message, Name, QueueId, Sequence};

use super::Shard;
use super::delays::Stray;
use super::publish::{Intake, Pending, extent_of};
use super::reroute::moved_properties;
use super::route::is_atomic;
use super::session::{Subscribers, with_topic};
use crate::api::Context;
use crate::arguments::parse_expiration;
use crate::delivery::HeldPublish;
use crate::headers::{Notes, arrived};
use crate::queue::{Body, Item, Overdue, Queue, Remains, RunMax, place_at, time_of};
use crate::topology::{RoutingKeys, TrieScratch, add_missing};

/// The maximum number of due messages, and of their bytes, routed in one call.
const SENT_AT_ONCE: usize = 512;
const SENT_BYTES_AT_ONCE: u64 = 4 << 20;

/// How long before its due time a message is read from disk, in milliseconds.
pub(crate) const READ_AHEAD: u64 = 1000;

/// The retry delay in milliseconds when the disk or a queue is full. The retry happens earlier if
/// the queue gets room.
const RETRY_AFTER: u64 = 1000;

/// The maximum size of a message's notes.
const NOTES_BYTES_MAX: usize = u16::MAX as usize;

/// The maximum number of refused or unroutable delayed messages kept for reporting.
const STRAYS_MAX: usize = 128;

/// The remaining budget for routing due messages in one call.
struct Room {
    messages: usize,
    bytes: u64,
}

impl Room {
    /// Charges a message to the budget, if it fits. The first message may exceed the byte limit.
    fn take(&mut self, message: &Message) -> bool {
        let bytes = message.total_bytes();
        let is_first = self.messages == SENT_AT_ONCE;
        if self.messages == 0 || (bytes > self.bytes && !is_first) {
            return false;
        }
        self.messages -= 1;
        self.bytes = self.bytes.saturating_sub(bytes);
        true
    }
}

/// The result of routing a due message.
enum Sent {
    /// The message left the store.
    Gone,
    /// The message stays in the store for these queues.
    Refused(Vec<QueueId>),
    /// The disk is full.
    NoRoom,
}

/// The route of a due message.
struct Way {
    held: HeldPublish,
    /// Whether all target queues or none must get the message.
    atomic: bool,
    /// Whether other queues accepted the message in an earlier attempt.
    is_rest: bool,
}

impl Queue {
    /// Returns when the first message of a delay store must be read from disk or, once read,
    /// routed.
    pub(crate) fn due_at(&self) -> Option<u64> {
        if !self.delays() {
            return None;
        }
        let overdue = self.overdue.as_deref();
        if overdue.is_some_and(Overdue::is_full) {
            return None;
        }
        let (head, body) = self.index.next()?;
        let due_at = time_of(head.sequence);
        let at = match body {
            Body::Here => due_at,
            Body::Away => due_at.saturating_sub(READ_AHEAD),
            Body::Asked => return None,
        };
        Some(at.max(self.unused_since))
    }

    /// Returns when the refused messages of a delay store must be retried.
    pub(crate) fn overdue_at(&self) -> Option<u64> {
        let at = self.overdue.as_deref()?.try_at()?;
        Some(at.max(self.unused_since))
    }
}

impl Shard {
    /// Routes a store's due messages, and requests a read of those that are due soon.
    pub(super) fn send_due(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let mut room = Room {
            messages: SENT_AT_ONCE,
            bytes: SENT_BYTES_AT_ONCE,
        };
        let queue = self.queues.get(&id);
        if queue.is_some_and(|queue| queue.unused_since <= cx.now)
            && self.send_overdue(cx, id, &mut room)
        {
            self.send_ready(cx, id, &mut room);
        }
    }

    /// Retries refused messages. Returns false if retries remain that must precede newer messages.
    fn send_overdue(&mut self, cx: &mut Context<'_>, id: QueueId, room: &mut Room) -> bool {
        loop {
            let Some(queue) = self.queues.get_mut(&id) else {
                return false;
            };
            let Some(overdue) = queue.overdue.as_deref_mut() else {
                return true;
            };
            let Some((by, sequence)) = overdue.next(cx.now) else {
                if overdue.try_at().is_none() {
                    queue.overdue = None;
                }
                return true;
            };
            let message = match queue.index.remains(sequence) {
                Remains::Here(message) => message,
                Remains::Asked => {
                    overdue.await_read(by, cx.now + RETRY_AFTER);
                    continue;
                }
                Remains::Away => {
                    overdue.await_read(by, cx.now + RETRY_AFTER);
                    self.ask_overdue(cx, id, by);
                    continue;
                }
                // The message was cancelled.
                Remains::Gone => {
                    overdue.set(sequence, &[], 0);
                    continue;
                }
            };
            let Some(item) = queue.index.out(sequence).copied() else {
                return false;
            };
            if !room.take(&message) {
                return false;
            }
            match self.send_on(cx, id, item, &message) {
                Sent::Gone => {
                    if let Some(overdue) = self.overdue_mut(id) {
                        overdue.set(sequence, &[], 0);
                    }
                }
                Sent::Refused(left) => {
                    self.set_apart(cx, id, sequence, &left);
                    if left.contains(&by) {
                        self.put_off_due(cx, id, by);
                    }
                }
                Sent::NoRoom => {
                    self.wait_for_disk(cx, id);
                    return false;
                }
            }
        }
    }

    fn overdue_mut(&mut self, id: QueueId) -> Option<&mut Overdue> {
        self.queues.get_mut(&id)?.overdue.as_deref_mut()
    }

    /// Postpones the messages that wait for the queue `by`, which refused the first one again.
    fn put_off_due(&mut self, cx: &Context<'_>, id: QueueId, by: QueueId) {
        if let Some(queue) = self.queues.get_mut(&id)
            && let Some(overdue) = queue.overdue.as_deref_mut()
        {
            for sequence in overdue.put_off(by, cx.now + RETRY_AFTER) {
                queue.index.strip_dying(sequence);
            }
        }
    }

    fn wait_for_disk(&mut self, cx: &Context<'_>, id: QueueId) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.unused_since = cx.now + RETRY_AFTER;
        }
    }

    fn send_ready(&mut self, cx: &mut Context<'_>, id: QueueId, room: &mut Room) {
        loop {
            let Some(queue) = self.queues.get(&id) else {
                return;
            };
            if queue.overdue.as_deref().is_some_and(Overdue::is_full) {
                return;
            }
            let Some((item, body)) = queue.index.next() else {
                return;
            };
            let (item, due_at) = (*item, time_of(item.sequence));
            match body {
                Body::Asked => return,
                Body::Away => {
                    if due_at <= cx.now.saturating_add(READ_AHEAD) {
                        self.ask(cx, id);
                    }
                    return;
                }
                Body::Here => {}
            }
            if queue.index.runs_low() {
                self.ask(cx, id);
            }
            let content = self.queues.get(&id).and_then(|queue| queue.index.content());
            let Some(message) = content.filter(|_| due_at <= cx.now).cloned() else {
                return;
            };
            if !room.take(&message) {
                return;
            }
            match self.send_on(cx, id, item, &message) {
                Sent::Gone => {}
                Sent::Refused(left) => {
                    if Notes::of(&message).queues_left().next().is_none() {
                        self.count_refused(id, item, &message);
                    }
                    self.set_apart(cx, id, item.sequence, &left);
                }
                Sent::NoRoom => {
                    self.wait_for_disk(cx, id);
                    return;
                }
            }
        }
    }

    /// Requests a disk read of the next messages that wait for the queue `by`.
    fn ask_overdue(&mut self, cx: &mut Context<'_>, id: QueueId, by: QueueId) {
        let max = RunMax {
            messages: SENT_AT_ONCE,
            bytes: self.content.run_bytes(),
            below: Sequence(u64::MAX),
        };
        let Some(queue) = self.queues.get_mut(&id) else {
            return;
        };
        let run = queue.overdue.as_deref().map(|overdue| overdue.run(by));
        let run = run.unwrap_or_default().into_iter();
        let wanted = queue.index.ask_dying(run, max);
        self.fetch(cx, id, wanted);
    }

    /// Moves a refused message out of the ready entries, so that it does not block later ones.
    fn set_apart(&mut self, cx: &Context<'_>, id: QueueId, sequence: Sequence, left: &[QueueId]) {
        let Some(queue) = self.queues.get_mut(&id) else {
            return;
        };
        if !queue.index.is_out(sequence) {
            queue.index.take_to_die(&[one(sequence)]);
        }
        queue.index.strip_dying(sequence);
        let overdue = queue.overdue.get_or_insert_default();
        overdue.set(sequence, left, cx.now + RETRY_AFTER);
        for by in left {
            self.wait_for(*by, id, 0);
        }
    }

    /// Routes one due message to its queues.
    fn send_on(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        item: Item,
        message: &Arc<Message>,
    ) -> Sent {
        let Some(mut route) = self.way_when_due(id, item.durable, message) else {
            self.drop_stray(cx, id, item, message);
            return Sent::Gone;
        };
        if self.is_persistent(&route.held) && !cx.log.has_room(message.total_bytes()) {
            return Sent::NoRoom;
        }
        let target_count = route.held.targets.len();
        let mut left = self.take_blocked(id, item.sequence, &mut route);
        if !left.is_empty() && (route.atomic || route.held.targets.is_empty()) {
            return Sent::Refused(left);
        }
        let held = &route.held;
        let mut pending = Pending::default();
        self.make_room(cx, &held.targets);
        let intake = self.intake(cx, held, route.atomic, &mut pending);
        left.extend(self.left_of(&intake, route.atomic));
        let notes = Notes::of(&held.message).with_queues_left(&left);
        let stays = route.atomic
            || left.len() == target_count
            || notes.len() > NOTES_BYTES_MAX
            || !cx.log.has_room(2 * message.total_bytes());
        if !left.is_empty() && stays {
            return Sent::Refused(left);
        }
        self.counters.routed += u64::from(!route.is_rest && intake.reaches_a_queue());
        self.note_if_captured(cx.now, None, held);
        pending.chunks = self.chunks_to_share(&item);
        self.refuse_moved(&intake, held, None);
        let gone = settled(id, item.sequence, Why::Acknowledged);
        let also = if left.is_empty() {
            self.counters.undelayed += 1;
            (vec![gone], item.durable)
        } else {
            if item.durable {
                self.keep_ids(cx, &left);
            }
            let rest = route.held.message.as_ref().clone().with_notes(&notes);
            let (rest, durable) = self.wait_on(cx, (id, item), rest);
            (vec![gone, rest], item.durable || durable)
        };
        self.enter_queues(cx, route.held.message, intake, &pending, also);
        if left.is_empty() {
            Sent::Gone
        } else {
            Sent::Refused(left)
        }
    }

    /// Removes and returns the target queues for which an earlier message is still waiting.
    fn take_blocked(&self, id: QueueId, sequence: Sequence, route: &mut Way) -> Vec<QueueId> {
        let queue = self.queues.get(&id);
        let Some(overdue) = queue.and_then(|queue| queue.overdue.as_deref()) else {
            return Vec::new();
        };
        let targets = &mut route.held.targets;
        if route.atomic {
            return overdue.blocks_all(sequence, targets);
        }
        (targets.extract_if(.., |by| overdue.is_behind(*by, sequence))).collect()
    }

    /// Persists the id counters if a queue in `ids` is transient. Notes refer to queues by id, and
    /// a transient queue's id would otherwise be reused after a crash.
    fn keep_ids(&mut self, cx: &mut Context<'_>, ids: &[QueueId]) {
        if !ids
            .iter()
            .filter_map(|id| self.queues.get(id))
            .all(Queue::is_durable)
        {
            let (exchange, queue) = (self.next_exchange, self.next_queue);
            self.record(cx, Fact::Numbering { exchange, queue }, true);
        }
    }

    /// Returns the queues that must still get the message. A queue that refused it and dead-letters
    /// it is excluded, unless routing is atomic.
    fn left_of(&self, intake: &Intake, atomic: bool) -> Vec<QueueId> {
        let refused = intake.refused_by.iter().copied();
        let is_left = |id: &QueueId| {
            let queue = self.queues.get(id);
            let dies = intake.dead_letters.contains(id) && queue.is_some_and(Queue::dead_letters);
            queue.is_some() && (atomic || !dies)
        };
        refused.filter(is_left).collect()
    }

    /// Builds the fact that keeps the message at its sequence in the store for the remaining
    /// queues. Also returns whether the fact is durable.
    fn wait_on(
        &self,
        cx: &mut Context<'_>,
        (id, item): (QueueId, Item),
        message: Message,
    ) -> (Fact, bool) {
        let queue = self.queues.get(&id);
        let durable = queue.is_some_and(Queue::is_durable);
        let extent = extent_of(cx, &message, self.chunks_to_share(&item), durable.into());
        let entry = Entry {
            queue: id,
            sequence: item.sequence,
            expires_at: None,
            durable,
        };
        let published = Published {
            message: Some(Arc::new(message)),
            extent,
            entries: std::iter::once(entry).collect(),
            keys: None,
        };
        (Fact::Published(published), durable)
    }

    /// Rewrites and routes a due message. Returns `None` if no queue or store matches.
    fn way_when_due(&mut self, id: QueueId, is_durable: bool, message: &Message) -> Option<Way> {
        let (exchange, _) = id.store()?;
        let notes = Notes::of(message);
        let is_rest = notes.queues_left().next().is_some();
        // The header was already rewritten if some queues have the message.
        let rewritten = arrived(message.properties()).filter(|_| !is_rest);
        let properties = rewritten.as_deref();
        let properties = properties.unwrap_or_else(|| message.properties());
        let properties = moved_properties(properties, is_durable);
        let mut found = Subscribers::default();
        let queues = if is_rest {
            let queues = notes.queues_left();
            queues.filter(|id| self.queues.contains_key(id)).collect()
        } else {
            let keys = RoutingKeys::new(message.routing_key(), &properties).ok()?;
            let keys = keys.and(notes.keys());
            let mut targets = std::mem::take(&mut self.targets);
            let _routed = self
                .topology
                .route(exchange, &keys, &properties, &mut targets);
            found = self.subscribers(&targets, (&keys, &properties), &mut TrieScratch::default());
            let mut queues = [targets.queues(), targets.stores()].concat();
            add_missing(&mut queues, &found.backlogs);
            self.targets = targets;
            queues
        };
        if queues.is_empty() && found.is_empty() && !found.retains {
            return None;
        }
        let ttl = properties.expiration.map(parse_expiration).transpose();
        let message = match &rewritten {
            Some(properties) => Message::new(
                &Name::cut(message.exchange()),
                &Name::cut(message.routing_key()),
                properties,
                message.body_parts().collect(),
                self.settings.chunk_bytes,
            )
            .with_notes(message.notes()),
            None if is_rest => message.clone().with_notes(&notes.without_queues()),
            None => message.clone(),
        };
        let definition = self.topology.exchange_by_id(exchange);
        Some(Way {
            held: HeldPublish {
                message: Arc::new(with_topic(message, &found.notes)),
                persistent: properties.is_persistent(),
                ttl: ttl.unwrap_or_default(),
                priority: properties.priority.unwrap_or_default(),
                targets: queues,
                sessions: found.sessions,
                groups: found.groups,
                retain: found.retains,
                unroutable: false,
                delay: 0,
                // A delayed publish reaches its queues for the first time; a dead letter does not.
                is_moved: notes.is_letter(),
                replies: Vec::new(),
            },
            atomic: definition.is_some_and(|definition| is_atomic(&definition.arguments)),
            is_rest,
        })
    }

    /// Drops a due message that is unroutable, and counts and reports it.
    fn drop_stray(&mut self, cx: &mut Context<'_>, id: QueueId, item: Item, message: &Message) {
        self.counters.undelayed += 1;
        // A message that some queues accepted is not unroutable: its remaining queues were deleted.
        if Notes::of(message).queues_left().next().is_none() {
            self.counters.unroutable_delayed += 1;
            self.note_stray(id, item, message, false);
            let exchange = self.exchange_of_store(id);
            self.note_unroutable_due(cx.now, &exchange, message);
            let source = super::DiscardSource::Exchange(exchange);
            self.note_discard_of(source, super::DiscardReason::DelayedUnroutable, 1);
        }
        let settled = settled(id, item.sequence, Why::Acknowledged);
        self.record_lazy(cx.log, settled, item.durable);
    }

    fn count_refused(&mut self, id: QueueId, item: Item, message: &Message) {
        self.counters.delays_refused += 1;
        self.note_stray(id, item, message, true);
    }

    fn note_stray(&mut self, id: QueueId, item: Item, message: &Message, refused: bool) {
        if self.strays.len() < STRAYS_MAX {
            self.strays.push(Stray {
                exchange: self.exchange_of_store(id),
                routing_key: Name::cut(message.routing_key()),
                due_at: time_of(item.sequence),
                body_bytes: item.extent.body_bytes,
                refused,
            });
        }
    }
}

fn one(sequence: Sequence) -> Range {
    Range {
        first: sequence,
        last: sequence,
    }
}

pub(super) fn settled(queue: QueueId, sequence: Sequence, why: Why) -> Fact {
    Fact::Settled {
        queue,
        ranges: Ranges::from_slice(&[one(sequence)]),
        why,
    }
}

/// Returns the first sequence beyond the read-ahead window.
pub(super) fn read_up_to(now: u64) -> Sequence {
    place_at(now.saturating_add(READ_AHEAD + 1))
}
