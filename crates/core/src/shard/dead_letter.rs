//! Dead-lettering: moving messages from a queue to its dead-letter exchange.
//!
//! Each move is one record, so the dead letter enters its target queues and the entry leaves its
//! source queue atomically. Entries wait in [`Dying`], unacknowledged but held by no consumer,
//! until their message is in memory. Both the number of waiting entries and the moves per call are
//! limited. If a move pushes another queue over its limit, a later move handles that, so there is
//! no recursion.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use menzil_model::fact::{Range, Ranges, Why};
use menzil_model::{Fact, Message, QueueId, Sequence};

use super::publish::{Intake, Pending};
use super::reroute::moved_properties;
use super::route::is_atomic;
use super::{DiscardReason, Shard};
use crate::api::{ChannelKey, Context};
use crate::delivery::{HeldPublish, ranges_of};
use crate::headers::{Death, Notes, Reason, death, delay_of};
use crate::memory::Place;
use crate::queue::{Attempt, DeadLetters, Dying, Overflow, Queue, Remains, RunMax};
use crate::topology::Targets;

/// The maximum number of dead letters moved in one call into the shard.
const MOVES_AT_ONCE: u32 = 256;

/// The maximum number of message bytes dead-lettered in one call into the shard.
const MOVED_BYTES_AT_ONCE: u64 = 4 << 20;

/// The maximum number of messages in one disk read.
const RUN_MESSAGES_MAX: usize = 512;

/// The delay in milliseconds before a refused dead letter is retried. The retry happens earlier if
/// the refusing queue gets room.
const RETRY_AFTER: u64 = 1000;

/// Limits on the refused publishes that wait to be dead-lettered. Further ones are dropped.
const REFUSED_MAX: usize = 4096;
const REFUSED_BYTES_MAX: u64 = 64 << 20;

/// The maximum number of source queues waiting to be woken when a target has room. Further source
/// queues rely on their retry timer.
const WAITING_MAX: usize = 1024;

/// Pending dead-lettering work, and the remaining budget of the current call.
#[derive(Debug, Default)]
pub(super) struct Letters {
    /// The moves that the current call may still make.
    moves: u32,
    bytes: u64,
    /// Queues with work left for the next call.
    behind: Vec<QueueId>,
    refused: VecDeque<Refused>,
    refused_bytes: u64,
    /// Publisher nacks that are held until the dead-letter copies are written.
    verdicts: BTreeMap<u64, HeldVerdict>,
    next_verdict: u64,
    waiting: Vec<Waiting>,
}

/// A source queue that still holds a dead letter because a target queue refused it.
#[derive(Debug)]
struct Waiting {
    by: QueueId,
    source: QueueId,
    /// The bytes of room needed before a retry. Without this check, a queue that refuses its own
    /// dead letters would wake itself forever.
    weight: u64,
}

/// A refused publish that waits to be dead-lettered.
#[derive(Debug)]
struct Refused {
    by: QueueId,
    message: Arc<Message>,
    /// Whether the message was stored on disk before it was refused.
    was_durable: bool,
    verdict: Option<u64>,
}

/// A publisher nack that waits until the refused message's dead-letter copies are written.
#[derive(Debug)]
struct HeldVerdict {
    channel: ChannelKey,
    /// The publish sequence number.
    sequence: u64,
    /// The highest journal index of the copies.
    after: u64,
    /// The number of copies not yet written.
    left: usize,
}

impl Letters {
    /// Drops the held nacks of a closed channel.
    pub(super) fn forget(&mut self, channel: ChannelKey) {
        self.verdicts.retain(|_, held| held.channel != channel);
    }

    /// Whether work is left for the next call.
    pub(super) fn is_behind(&self) -> bool {
        !self.behind.is_empty() || !self.refused.is_empty()
    }

    /// Whether the queue has work left for the next call.
    pub(super) fn resumes(&self, id: QueueId) -> bool {
        self.behind.contains(&id)
    }

    fn has_room(&self) -> bool {
        self.moves > 0 && self.bytes > 0
    }

    fn spend(&mut self, message: &Message) {
        self.moves = self.moves.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(message.total_bytes());
    }
}

/// The result of routing a dead letter.
enum Address {
    /// The target queues. With `atomic`, all or none of them get the message.
    Queues { held: HeldPublish, atomic: bool },
    /// The exchange does not exist, or no binding matches.
    Nowhere,
    /// Every target queue would form a dead-letter cycle.
    Round,
}

/// The result of moving a dead letter.
enum Move {
    Done,
    /// The entry waits for room in these queues or, if the list is empty, for a route or disk
    /// space.
    Refused(Vec<QueueId>),
}

impl Shard {
    /// Resets the work budgets for a new call into the shard.
    pub(super) fn allow_moves(&mut self) {
        self.over.allow();
        self.letters.moves = MOVES_AT_ONCE;
        self.letters.bytes = MOVED_BYTES_AT_ONCE;
    }

    /// Resumes the queues that the previous call left unfinished.
    pub(super) fn resume_moves(&mut self, cx: &mut Context<'_>) {
        for queue in std::mem::take(&mut self.letters.behind) {
            self.resume_parked(cx, queue);
            self.touch(queue);
        }
    }

    /// Schedules the queue's remaining work for the next call.
    pub(super) fn resume_next_turn(&mut self, id: QueueId) {
        if !self.letters.behind.contains(&id) {
            self.letters.behind.push(id);
        }
    }

    /// Marks an unacknowledged entry for dead-lettering.
    pub(super) fn doom(&mut self, (id, place): (QueueId, Place), sequence: Sequence, why: Reason) {
        let Some(queue) = self.queues.at_mut(place, id) else {
            return;
        };
        queue.dying.get_or_insert_default().push(sequence, why);
        queue.settled(sequence);
        self.touch_at(id, place);
    }

    /// Marks ready entries for dead-lettering. The caller respects the limit on pending dead
    /// letters.
    pub(super) fn doom_ready(&mut self, id: QueueId, mut sequences: Vec<Sequence>, why: Reason) {
        let Some(queue) = self.queues.get_mut(&id) else {
            return;
        };
        sequences.sort_unstable();
        let dying = queue.dying.get_or_insert_default();
        for sequence in &sequences {
            dying.push(*sequence, why);
        }
        let ranges = ranges_of(sequences);
        queue.index.take_to_die(&ranges);
        if let Some(groups) = &mut queue.groups {
            groups.gone(&ranges);
        }
    }

    /// Applies a `Dying` fact, which marks entries for dead-lettering.
    pub(super) fn apply_dying(&mut self, id: QueueId, why: Why, ranges: &[Range]) {
        let (Some(queue), Some(reason)) = (self.queues.get_mut(&id), Reason::of(why)) else {
            return;
        };
        let sequences = queue.index.take_to_die(ranges);
        if let Some(groups) = &mut queue.groups {
            groups.gone(ranges);
        }
        let dying = queue.dying.get_or_insert_default();
        for sequence in sequences {
            dying.push_noted(sequence, reason);
        }
    }

    /// Records, once per entry, which dead letters could not be moved immediately.
    fn note_waiting(&mut self, id: QueueId, place: Place) {
        let queue = self.queues.at_mut(place, id);
        if let Some(queue) = queue
            && let Some(dying) = queue.dying.as_deref_mut()
        {
            for (sequence, reason) in dying.note_waiting() {
                if queue.index.is_durable(sequence) {
                    self.settle_batch.add_dying(id, sequence, reason.why());
                }
            }
        }
    }

    /// Records all pending dead letters before a clean shutdown, so that they are not redelivered.
    pub(super) fn note_dying(&mut self) {
        for id in self.durable_queues() {
            if let Some(queue) = self.queues.get_mut(&id)
                && let Some(dying) = queue.dying.as_deref_mut()
            {
                for (sequence, reason) in dying.note() {
                    if queue.index.is_durable(sequence) {
                        self.settle_batch.add_dying(id, sequence, reason.why());
                    }
                }
            }
        }
    }

    /// Marks entries at the head of a queue for dead-lettering while the queue exceeds its length
    /// limit. Returns true if any were marked, so that the head has changed.
    pub(super) fn shed(&mut self, id: QueueId, place: Place) -> bool {
        let Some(queue) = self.queues.at(place, id) else {
            return false;
        };
        let room = queue.room_to_die();
        if room == 0 || !queue.dead_letters() || !queue.sheds() || !queue.is_over(0, 0) {
            return false;
        }
        let (mut count, mut bytes) = (queue.index.ready_count(), queue.ready_weight());
        let mut gone = Vec::new();
        for item in queue.index.ready().take(room) {
            if !queue.settings.is_over(count, bytes) {
                break;
            }
            gone.push(item.sequence);
            count -= 1;
            bytes -= queue.weight_of_item(&item);
        }
        let sheds = !gone.is_empty();
        self.doom_ready(id, gone, Reason::MaxLength);
        sheds
    }

    /// Moves the dead letters that can be moved now. Returns true if the queue must be processed
    /// again.
    pub(super) fn bury(&mut self, cx: &mut Context<'_>, id: QueueId, place: Place) -> bool {
        let has_moved = self.bury_some(cx, id, place);
        self.note_waiting(id, place);
        has_moved
    }

    fn bury_some(&mut self, cx: &mut Context<'_>, id: QueueId, place: Place) -> bool {
        let mut moved = self.shed(id, place);
        if let Some(dying) = self.dying_mut(id, place) {
            dying.read_came();
        }
        loop {
            let Some(queue) = self.queues.at_mut(place, id) else {
                return false;
            };
            queue.dying.take_if(|dying| dying.len() == 0);
            let Some(dying) = queue.dying.as_deref_mut() else {
                return moved;
            };
            let Some(attempt) = dying.next(cx.now) else {
                return moved;
            };
            if !self.letters.has_room() {
                self.resume_next_turn(id);
                return false;
            }
            match queue.index.remains(attempt.sequence) {
                Remains::Gone => dying.remove(attempt),
                remains @ (Remains::Asked | Remains::Away) => {
                    let continues = dying.await_read(attempt, cx.now + RETRY_AFTER);
                    if matches!(remains, Remains::Away) {
                        self.ask_dying(cx, (id, place), attempt);
                    }
                    if !continues {
                        return moved;
                    }
                }
                Remains::Here(message) => {
                    self.letters.spend(&message);
                    match self.move_out(cx, (id, place), attempt, &message) {
                        Move::Done => self.moved_out((id, place), attempt),
                        Move::Refused(by) => {
                            self.put_off(cx, (id, place), attempt, &by);
                            for by in by {
                                let weight = self.queues.get(&by).map(|by| by.weight_of(&message));
                                self.wait_for(by, id, weight.unwrap_or_default());
                            }
                        }
                    }
                    moved = true;
                }
            }
        }
    }

    fn moved_out(&mut self, (id, place): (QueueId, Place), attempt: Attempt) {
        if let Some(dying) = self.dying_mut(id, place) {
            dying.remove(attempt);
        }
    }

    fn dying_mut(&mut self, id: QueueId, place: Place) -> Option<&mut Dying> {
        self.queues.at_mut(place, id)?.dying.as_deref_mut()
    }

    /// Postpones a refused dead letter; the entry stays in its queue until the retry.
    fn put_off(
        &mut self,
        cx: &Context<'_>,
        (id, place): (QueueId, Place),
        attempt: Attempt,
        by: &[QueueId],
    ) {
        let Some(queue) = self.queues.at_mut(place, id) else {
            return;
        };
        let Some(dying) = queue.dying.as_deref_mut() else {
            return;
        };
        if dying.is_fresh(attempt) && queue.index.is_durable(attempt.sequence) {
            (self.settle_batch).add_dying(id, attempt.sequence, attempt.reason.why());
        }
        for sequence in dying.put_off(attempt, by, cx.now + RETRY_AFTER) {
            queue.index.strip_dying(sequence);
        }
    }

    /// Makes `source` retry its refused messages when the queue `by` has room for `weight` bytes.
    pub(super) fn wait_for(&mut self, by: QueueId, source: QueueId, weight: u64) {
        let waiting = &mut self.letters.waiting;
        let is_known = waiting
            .iter()
            .any(|one| (one.by, one.source) == (by, source));
        if waiting.len() < WAITING_MAX && !is_known {
            waiting.push(Waiting { by, source, weight });
        }
    }

    /// If the queue has room now, wakes the source queues whose messages it refused.
    pub(super) fn wake_refused(&mut self, id: QueueId) {
        let queue = self.queues.get(&id);
        let fits = |bytes| queue.is_none_or(|queue| !queue.is_over(1, bytes));
        let woken = (self.letters.waiting).extract_if(.., |one| one.by == id && fits(one.weight));
        let woken: Vec<QueueId> = woken.map(|one| one.source).collect();
        for source in woken {
            let Some(queue) = self.queues.get_mut(&source) else {
                continue;
            };
            if let Some(dying) = queue.dying.as_deref_mut() {
                dying.wake(id);
            }
            if let Some(overdue) = queue.overdue.as_deref_mut() {
                overdue.wake(id);
            }
            self.touch(source);
        }
    }

    /// Whether any source queue waits for room in a queue that refused its messages.
    pub(super) fn has_refused(&self) -> bool {
        !self.letters.waiting.is_empty()
    }

    /// Requests a disk read of the messages that wait to be dead-lettered.
    fn ask_dying(&mut self, cx: &mut Context<'_>, (id, place): (QueueId, Place), attempt: Attempt) {
        let max = RunMax {
            messages: RUN_MESSAGES_MAX,
            bytes: self.content.run_bytes(),
            below: Sequence(u64::MAX),
        };
        let Some(queue) = self.queues.at_mut(place, id) else {
            return;
        };
        let Some(dying) = queue.dying.as_deref() else {
            return;
        };
        let wanted = queue.index.ask_dying(dying.run(attempt).into_iter(), max);
        self.fetch(cx, id, wanted);
    }

    /// Dead-letters one entry.
    fn move_out(
        &mut self,
        cx: &mut Context<'_>,
        (id, place): (QueueId, Place),
        attempt: Attempt,
        message: &Message,
    ) -> Move {
        let (sequence, reason) = (attempt.sequence, attempt.reason);
        let Some(queue) = self.queues.at(place, id) else {
            return Move::Done;
        };
        let annotated = super::returns::annotated(queue, sequence, message);
        let message = annotated.as_ref().unwrap_or(message);
        let is_durable = queue.index.is_durable(sequence);
        // A large body is not copied: the dead letter refers to the same chunk records.
        let item = queue.index.out(sequence).filter(|item| item.is_stored());
        let chunks = item
            .map(|item| self.chunks_to_share(item))
            .unwrap_or_default();
        let letters = queue.settings.dead_letters.as_deref();
        // An entry dropped by a length limit cannot wait in its queue.
        let may_wait = reason != Reason::MaxLength;
        let is_strict = letters.is_some_and(|letters| letters.at_least_once) && may_wait;
        let waits = may_wait && (is_strict || queue.settings.overflow == Overflow::RejectPublish);
        let range = Range {
            first: sequence,
            last: sequence,
        };
        let settled = Fact::Settled {
            queue: id,
            ranges: Ranges::from_slice(&[range]),
            why: reason.why(),
        };
        let (held, intake, pending) = match self.address(cx, id, reason, (message, is_durable)) {
            Address::Queues { held, atomic } => {
                let dying = self.dying_mut(id, place).filter(|_| waits);
                let by = dying.map(|dying| dying.blocked_by(attempt, &held.targets));
                if let Some(by) = by.filter(|by| !by.is_empty()) {
                    return Move::Refused(by);
                }
                let mut pending = Pending::default();
                pending.chunks = chunks;
                self.make_room(cx, &held.targets);
                let intake = self.intake(cx, &held, atomic, &mut pending);
                (held, intake, pending)
            }
            Address::Nowhere | Address::Round if is_strict => return Move::Refused(Vec::new()),
            address @ (Address::Nowhere | Address::Round) => {
                self.drop_letter(id, &address);
                self.record_lazy(cx.log, settled, is_durable);
                return Move::Done;
            }
        };
        if intake.is_disk_full {
            // The disk is full. The entry keeps its existing record until the move can be written.
            return Move::Refused(Vec::new());
        }
        if !intake.refused_by.is_empty() {
            if waits {
                return Move::Refused(intake.refused_by.clone());
            }
            self.counters.dead_letters_refused += 1;
            self.note_discard(id, DiscardReason::DeadLetterRefused, 1);
        }
        self.refuse_moved(&intake, &held, None);
        let settled = (vec![settled], is_durable);
        self.enter_letter(cx, id, held.message, intake, &pending, settled);
        Move::Done
    }

    /// Makes room in the target queues before a move: delivers entries that were enqueued or
    /// requeued in this call, and removes those that have expired or exceed the limit.
    pub(super) fn make_room(&mut self, cx: &mut Context<'_>, targets: &[QueueId]) {
        for id in targets {
            let Some(place) = self.queues.place(id) else {
                continue;
            };
            let queue = self.queues.at(place, *id);
            let waits =
                queue.is_some_and(|queue| queue.is_limited() && queue.index.ready_count() > 0);
            if waits {
                if self.over.has(*id) {
                    self.trim(cx, *id, place);
                    // Any resulting dead letters are moved when the queue is next processed.
                    self.touch_at(*id, place);
                }
                self.pump(cx, *id, place);
                self.expire_now(cx, *id);
                if self.shed(*id, place) {
                    self.touch_at(*id, place);
                }
            }
        }
    }

    /// Like [`Shard::refuse_letters`], for a message that the broker moves.
    pub(super) fn refuse_moved(
        &mut self,
        intake: &Intake,
        held: &HeldPublish,
        verdict: Option<u64>,
    ) {
        let message = (&held.message, held.persistent);
        self.refuse_letters(&intake.dead_letters, message, verdict);
    }

    /// Schedules a refused message for the dead-letter exchange of each queue in `by`. The held
    /// nack `verdict`, if any, also waits for these copies.
    fn refuse_letters(
        &mut self,
        by: &[QueueId],
        (message, was_durable): (&Arc<Message>, bool),
        verdict: Option<u64>,
    ) {
        for by in by {
            let letters = &mut self.letters;
            let bytes = letters.refused_bytes + message.total_bytes();
            if letters.refused.len() >= REFUSED_MAX || bytes > REFUSED_BYTES_MAX {
                self.counters.dead_letters_dropped += 1;
                self.note_discard(*by, DiscardReason::DeadLetterBacklog, 1);
                continue;
            }
            letters.refused_bytes = bytes;
            letters.refused.push_back(Refused {
                by: *by,
                message: Arc::clone(message),
                was_durable,
                verdict,
            });
            if let Some(held) = verdict.and_then(|id| letters.verdicts.get_mut(&id)) {
                held.left += 1;
            }
        }
    }

    /// Schedules dead-lettering of a publish that the queues in `by` refused. In confirm mode, the
    /// nack is sent once the journal index `after` and all copies are committed.
    pub(super) fn refuse_publish(
        &mut self,
        cx: &mut Context<'_>,
        (channel, sequence): (ChannelKey, Option<u64>),
        after: u64,
        (by, message): (&[QueueId], &Arc<Message>),
    ) {
        let Some(sequence) = sequence else {
            self.refuse_letters(by, (message, false), None);
            return;
        };
        let id = self.letters.next_verdict;
        self.letters.next_verdict += 1;
        let held = HeldVerdict {
            channel,
            sequence,
            after,
            left: 1,
        };
        self.letters.verdicts.insert(id, held);
        self.refuse_letters(by, (message, false), Some(id));
        self.copy_is_written(cx, Some(id), 0);
    }

    /// Counts one dead-letter copy as written or dropped, and sends the nack after the last one.
    fn copy_is_written(&mut self, cx: &mut Context<'_>, verdict: Option<u64>, index: u64) {
        let Some(id) = verdict else {
            return;
        };
        let Some(held) = self.letters.verdicts.get_mut(&id) else {
            return;
        };
        held.after = held.after.max(index);
        held.left = held.left.saturating_sub(1);
        if held.left == 0
            && let Some(held) = self.letters.verdicts.remove(&id)
        {
            self.confirm(cx, held.channel, Some(held.sequence), held.after, false);
        }
    }

    /// Dead-letters one refused publish. Returns false if there is none or the budget is used up.
    pub(super) fn bury_refused(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.letters.has_room() {
            return false;
        }
        let Some(refused) = self.letters.refused.pop_front() else {
            return false;
        };
        self.letters.refused_bytes -= refused.message.total_bytes();
        self.letters.spend(&refused.message);
        let index = self.bury_copy(cx, &refused);
        self.copy_is_written(cx, refused.verdict, index);
        true
    }

    /// Writes the dead-letter copy of a refused publish. Returns its record's index, or 0 if it has
    /// none.
    fn bury_copy(&mut self, cx: &mut Context<'_>, refused: &Refused) -> u64 {
        let (id, message) = (refused.by, (&*refused.message, refused.was_durable));
        let address = self.address(cx, id, Reason::MaxLength, message);
        let Address::Queues { held, atomic } = address else {
            self.drop_letter(id, &address);
            return 0;
        };
        let mut pending = Pending::default();
        self.make_room(cx, &held.targets);
        let intake = self.intake(cx, &held, atomic, &mut pending);
        if !intake.refused_by.is_empty() {
            self.counters.dead_letters_refused += 1;
            self.note_discard(id, DiscardReason::DeadLetterRefused, 1);
        }
        self.refuse_moved(&intake, &held, refused.verdict);
        let nothing = (Vec::new(), false);
        self.enter_letter(cx, id, held.message, intake, &pending, nothing)
    }

    /// Counts and reports a dead letter that has no queue to go to.
    fn drop_letter(&mut self, source: QueueId, address: &Address) {
        self.counters.dead_letters_dropped += 1;
        let reason = match address {
            Address::Round => DiscardReason::DeadLetterCycle,
            Address::Nowhere | Address::Queues { .. } => DiscardReason::DeadLetterUnroutable,
        };
        self.note_discard(source, reason, 1);
    }

    /// Enqueues a dead letter in the queues that accepted it.
    fn enter_letter(
        &mut self,
        cx: &mut Context<'_>,
        source: QueueId,
        dead_letter: Arc<Message>,
        intake: Intake,
        pending: &Pending,
        also: (Vec<Fact>, bool),
    ) -> u64 {
        if !intake.entries.is_empty() {
            self.counters.dead_lettered += 1;
            if let Some(queue) = self.queues.get_mut(&source) {
                queue.counters.dead_lettered += 1;
            }
        }
        self.enter_queues(cx, dead_letter, intake, pending, also)
    }

    /// Builds a dead letter and routes it. The flag in `message` says whether it was stored on
    /// disk.
    fn address(
        &mut self,
        cx: &Context<'_>,
        id: QueueId,
        reason: Reason,
        message: (&Message, bool),
    ) -> Address {
        let mut targets = std::mem::take(&mut self.targets);
        let queue = self.queues.get(&id);
        let address =
            queue.map(|queue| self.find_way_out(cx, queue, (reason, message), &mut targets));
        self.targets = targets;
        address.unwrap_or(Address::Nowhere)
    }

    fn find_way_out(
        &self,
        cx: &Context<'_>,
        queue: &Queue,
        (reason, (message, was_durable)): (Reason, (&Message, bool)),
        targets: &mut Targets,
    ) -> Address {
        let Some(DeadLetters {
            exchange,
            routing_key,
            ..
        }) = queue.settings.dead_letters.as_deref()
        else {
            return Address::Nowhere;
        };
        let Some(definition) = self.topology.exchange(exchange.as_bytes()) else {
            return Address::Nowhere;
        };
        let death = Death {
            queue: &queue.definition.name,
            reason,
            now: self.by_calendar(cx.now),
            exchange,
            routing_key: routing_key.as_ref(),
            counts_client_headers: self.settings.dead_letter_counts_client_headers,
        };
        let dead_letter = Arc::new(death::letter(message, &death));
        let properties = moved_properties(dead_letter.properties(), was_durable);
        let delay = delay_of(&properties).unwrap_or_default();
        let mut held = self.route_again(definition.id, (&dead_letter, &properties), delay, targets);
        if held.is_for_nobody() {
            return Address::Nowhere;
        }
        if reason != Reason::Rejected {
            // A message that has lost its dead-letter history could cycle forever.
            if Notes::of(message).is_lost() {
                return Address::Round;
            }
            let is_onward = |id: &QueueId| {
                let name = self.queues.get(id).map(|queue| &queue.definition.name);
                id.is_store()
                    || id.is_backlog()
                    || name.is_some_and(|name| !death::is_cycle(&properties, name))
            };
            held.targets.retain(is_onward);
            held.groups.retain(|(id, _)| is_onward(id));
            if held.is_for_nobody() {
                return Address::Round;
            }
        }
        // Stores are added last: an unroutable dead letter may be retried, and must not be retained
        // on each attempt.
        held.targets.extend_from_slice(targets.stores());
        let atomic = is_atomic(&definition.arguments);
        Address::Queues { held, atomic }
    }
}
