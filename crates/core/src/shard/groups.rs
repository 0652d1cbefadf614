//! Delivery from a queue with message groups, which delivers the first eligible entry instead of
//! the head. [`Groups`] tracks which entries are skipped and why.

use menzil_model::fact::Range;
use menzil_model::{QueueId, Sequence};

use super::Shard;
use super::deliver::Takers;
use super::fetch::RUN_MESSAGES_MAX;
use crate::api::Context;
use crate::delivery::{ConsumerId, Taker};
use crate::memory::Place;
use crate::queue::{Body, Group, Next, RunMax};

/// The maximum number of one group's messages in a disk read.
const GROUP_RUN_MAX: usize = 64;

/// The maximum number of entries examined for one delivery before yielding to other work.
const LOOKED_AT_ONCE: usize = 2048;

/// The result of a search for a deliverable entry.
pub(super) enum Found {
    /// No entry is deliverable.
    Nothing,
    /// A message must be read from disk first, or the search continues in a later call.
    Waits,
    /// A deliverable entry and its group.
    Entry(Sequence, Group),
}

impl Shard {
    /// Delivers until no entry is eligible, no consumer has capacity, or a message is not in
    /// memory.
    pub(super) fn pump_grouped(&mut self, cx: &mut Context<'_>, id: QueueId, place: Place) {
        let at = (id, place);
        let next = |shard: &Self| shard.next_of_groups(id, place);
        while let (Found::Entry(sequence, group), holder) = self.find_entry(cx, at, next) {
            let continues = if self.has_expired(cx.now, id, place, sequence) {
                self.expire_now(cx, id)
            } else if self.prepare(cx, at, sequence, group) {
                let recipient = self.taker_for(id, place, holder);
                recipient.is_some_and(|recipient| self.give(cx, at, (sequence, group), recipient))
            } else {
                self.keep_turn(at, sequence, holder);
                false
            };
            if !continues {
                return;
            }
        }
    }

    /// Finds the first entry whose group no consumer holds, for `basic.get`.
    pub(super) fn find_free(&mut self, cx: &mut Context<'_>, id: QueueId, place: Place) -> Found {
        let next = |shard: &Self| Some(shard.queues.at(place, id)?.groups.as_deref()?.next_free());
        match self.find_entry(cx, (id, place), next).0 {
            Found::Entry(sequence, group) if !self.prepare(cx, (id, place), sequence, group) => {
                Found::Waits
            }
            found @ (Found::Entry(..) | Found::Waits | Found::Nothing) => found,
        }
    }

    /// Searches for a deliverable entry. Returns it with the consumer that holds its group.
    fn find_entry(
        &mut self,
        cx: &mut Context<'_>,
        at: (QueueId, Place),
        next: impl Fn(&Self) -> Option<Next>,
    ) -> (Found, Option<ConsumerId>) {
        for _ in 0..LOOKED_AT_ONCE {
            let end = match next(self) {
                None => Some(Found::Nothing),
                Some(Next::Deliver {
                    sequence,
                    group,
                    holder,
                }) => return (Found::Entry(sequence, group), holder),
                Some(Next::Look(range)) => self.look(cx, at, range),
                Some(Next::Resume {
                    range,
                    group,
                    holder,
                }) => self.resume_group(cx, at, range, (group, holder)),
            };
            if let Some(found) = end {
                return (found, None);
            }
        }
        self.resume_next_turn(at.0);
        (Found::Waits, None)
    }

    /// Returns the next step of the search, or `None` if no consumer has capacity.
    fn next_of_groups(&self, id: QueueId, place: Place) -> Option<Next> {
        let queue = self.queues.at(place, id)?;
        let takers = self.takers();
        takers.find(queue)?;
        let is_in_line = |consumer| {
            let mut line = queue.line.takers().iter();
            !queue.line.is_single_active() || line.any(|recipient| recipient.consumer == consumer)
        };
        let groups = queue.groups.as_deref()?;
        Some(groups.next(|consumer| {
            let state = self.consumers.get(&consumer);
            state.is_some_and(|state| takers.can_take(state)) && is_in_line(consumer)
        }))
    }

    fn has_expired(&mut self, now: u64, id: QueueId, place: Place, sequence: Sequence) -> bool {
        let queue = self.queues.at_mut(place, id);
        let entry = queue.and_then(|queue| queue.index.entry(sequence));
        entry.is_some_and(|(item, ..)| item.has_expired(now))
    }

    /// Chooses the consumer for an entry: the holder of its group, or else the next with capacity.
    fn taker_for(
        &mut self,
        id: QueueId,
        place: Place,
        holder: Option<ConsumerId>,
    ) -> Option<Taker> {
        if let Some(consumer) = holder {
            let place = self.consumers.place(&consumer)?;
            return Some(Taker { consumer, place });
        }
        let queue = self.queues.at_mut(place, id)?;
        let takers = Takers {
            consumers: &self.consumers,
            connections: &self.connections,
            channels: &self.channels,
        };
        let (at, recipient, _) = takers.find(queue)?;
        queue.line.has_turn(at);
        Some(recipient)
    }

    /// Reserves capacity for the entry's consumer while the message is read from disk.
    fn keep_turn(
        &mut self,
        (id, place): (QueueId, Place),
        sequence: Sequence,
        holder: Option<ConsumerId>,
    ) {
        let queue = self.queues.at_mut(place, id);
        let Some((item, _, Body::Asked)) = queue.and_then(|queue| queue.index.entry(sequence))
        else {
            return;
        };
        let recipient = match holder {
            Some(_) => self.taker_for(id, place, holder),
            None => {
                (self.queues.at(place, id)).and_then(|queue| Some(self.takers().find(queue)?.1))
            }
        };
        if let Some(recipient) = recipient {
            self.reserve_for_consumer(recipient, item.extent.total_bytes);
        }
    }

    /// Determines the group of the first ready entry in the range. Returns a result if the search
    /// must stop.
    fn look(&mut self, cx: &mut Context<'_>, at: (QueueId, Place), range: Range) -> Option<Found> {
        let reach = self.content.reach(true);
        let Some(queue) = self.queues.at_mut(at.1, at.0) else {
            return Some(Found::Nothing);
        };
        queue.index.limit_unpacked();
        let entry = (queue.index.ready_in(range)).and_then(|found| queue.index.entry(found));
        let (Some((item, message, body)), Some(groups)) = (entry, &mut queue.groups) else {
            return Some(Found::Nothing);
        };
        if let Some(message) = message {
            let group = groups.group_of(message);
            if groups.looked_at(item.sequence, group) && queue.index.content_bytes() > reach {
                queue.index.strip_one(item.sequence);
            }
            return None;
        }
        if let Body::Away = body {
            let run = queue.index.run_in(&[range], RUN_MESSAGES_MAX);
            self.ask_for(cx, at.0, at.1, &run);
        }
        self.keep_turn(at, item.sequence, None);
        Some(Found::Waits)
    }

    /// Like [`Shard::look`], for a range that contains the next skipped entries of a group.
    fn resume_group(
        &mut self,
        cx: &mut Context<'_>,
        at: (QueueId, Place),
        range: Range,
        (group, holder): (Group, Option<ConsumerId>),
    ) -> Option<Found> {
        let reach = self.content.reach(true);
        let Some(queue) = self.queues.at_mut(at.1, at.0) else {
            return Some(Found::Nothing);
        };
        let Some(groups) = &mut queue.groups else {
            return Some(Found::Nothing);
        };
        queue.index.limit_unpacked();
        let entry = (queue.index.ready_in(range)).and_then(|found| queue.index.entry(found));
        let Some((item, message, body)) = entry else {
            groups.resumed(group, None);
            return None;
        };
        if let Some(message) = message {
            let own = groups.group_of(message);
            groups.resumed(group, Some((item.sequence, own)));
            if own != group && queue.index.content_bytes() > reach {
                queue.index.strip_one(item.sequence);
            }
            return None;
        }
        if let Body::Away = body {
            let ranges = groups.ranges_of(group, GROUP_RUN_MAX);
            let run = queue.index.run_in(&ranges, GROUP_RUN_MAX);
            self.ask_for(cx, at.0, at.1, &run);
        }
        self.keep_turn(at, item.sequence, holder);
        Some(Found::Waits)
    }

    /// Prepares the entry for delivery. Returns false if its message must be read from disk first.
    fn prepare(
        &mut self,
        cx: &mut Context<'_>,
        (id, place): (QueueId, Place),
        sequence: Sequence,
        group: Group,
    ) -> bool {
        let Some(queue) = self.queues.at_mut(place, id) else {
            return false;
        };
        let Some((item, _, body)) = queue.index.entry(sequence) else {
            return false;
        };
        match body {
            Body::Here => {}
            Body::Asked => return false,
            Body::Away => {
                let groups = queue.groups.as_deref();
                let run = groups.map(|groups| groups.run_of(sequence, group, GROUP_RUN_MAX));
                self.ask_for(cx, id, place, &run.unwrap_or_default());
                return false;
            }
        }
        if item.durable && queue.mark.due(sequence).is_some() {
            self.reserve_delivering(cx, id, sequence);
        }
        true
    }

    fn ask_for(&mut self, cx: &mut Context<'_>, id: QueueId, place: Place, run: &[Sequence]) {
        let max = RunMax {
            messages: RUN_MESSAGES_MAX,
            bytes: self.content.run_bytes(),
            below: Sequence(u64::MAX),
        };
        let queue = self.queues.at_mut(place, id);
        let wanted = queue.map(|queue| queue.index.ask_for(run, max));
        self.fetch(cx, id, wanted.unwrap_or_default());
    }
}
