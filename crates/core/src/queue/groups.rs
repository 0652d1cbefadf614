//! Message groups: messages with the same value in a header are delivered in order, to one consumer
//! at a time.
//!
//! ```text
//! ready:   1:a 2:b 3:a 4:- 5:c | 6 7 8 …        a is held by a consumer at its prefetch limit
//!          waiting: 1 3 (of a)  ▲ scanned_below  2, 4 and 5 were delivered
//! ```
//!
//! In the diagram, `1:a` is the entry with sequence 1 in group `a`, and `-` means no group.
//!
//! Entries are scanned in order to find their message group. Entries that cannot be delivered yet
//! are listed here by group, and keep their position in the queue. The first few thousand are
//! listed individually. Beyond that a group keeps only the sequence ranges in which it has entries,
//! so a long backlog of one group is one range. When the group reaches a range, each entry in it is
//! scanned again before delivery.
//!
//! A group without unacknowledged messages is free; otherwise it belongs to the consumer that has
//! them (its holder) until all are settled. An entry that waits for a delayed retry blocks the
//! later entries of its group, so the journal record of its requeue includes the group. No other
//! state is durable: after a restart all entries are ready and are scanned again from the start.
//!
//! Invariant: a ready entry below `scanned_below` is in `waiting`, in `unscanned`, or in the
//! `waiting_ranges` of its group.

mod invariants;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, Hasher as _};

use menzil_model::fact::Range;
use menzil_model::{FixedHasher, Map, Message, Name, Properties, Sequence, Value};

use super::ConsumerId;
use crate::queue::single_range;
use crate::topology::{ValueSource, put_canonical_value};

/// The number of waiting entries that are listed individually before message groups keep only
/// sequence ranges. Entries that are requeued or have a higher priority may raise the number to
/// twice this limit.
const WAITING_MAX: usize = 4096;

/// The maximum number of sequence ranges of waiting entries, over all message groups; each takes 16
/// bytes. Beyond this a group extends its last range over the entries of other groups, and must
/// later read those entries too in order to find its own.
const RANGES_MAX: usize = 1 << 19;

/// The group of a message: a hash of the header's value, or `None` for a message in no group.
/// Values with the same hash form one group, which still preserves the ordering guarantee.
pub(crate) type MessageGroupKey = Option<u64>;

/// The message group state of one queue.
#[derive(Debug)]
pub(crate) struct MessageGroups {
    header: Name,
    hasher: FixedHasher,
    /// The groups that have unacknowledged or waiting entries.
    states: Map<MessageGroupKey, MessageGroupState>,
    /// The scanned entries that are listed individually until their delivery, with their groups.
    waiting: BTreeMap<Sequence, MessageGroupKey>,
    /// Entries inserted behind the scan position `scanned_below`, whose message group header has
    /// not been read yet.
    unscanned: BTreeSet<Sequence>,
    /// The scan position: entries at or above this sequence have not been scanned yet.
    scanned_below: u64,
    /// The total number of sequence ranges of waiting entries in all message groups.
    range_count: usize,
    /// The last entry added to any message group's ranges of waiting entries. No range ends after
    /// it.
    last_range_entry: Option<(Sequence, MessageGroupKey)>,
    /// The message group of each unacknowledged entry that has one.
    unacked: BTreeMap<Sequence, MessageGroupKey>,
    /// Entries that belong to a group and wait for a delayed retry.
    delayed: BTreeMap<Sequence, MessageGroupKey>,
    /// The first waiting entry of each message group that no consumer holds.
    free: BTreeSet<(Sequence, MessageGroupKey)>,
    /// The first waiting entry of each group that a consumer holds.
    assigned: BTreeMap<ConsumerId, BTreeSet<(Sequence, MessageGroupKey)>>,
}

#[derive(Debug, Default)]
struct MessageGroupState {
    unacked: u64,
    /// The consumer that has the unacknowledged entries; `None` for `basic.get`.
    holder: Option<ConsumerId>,
    waiting: BTreeSet<Sequence>,
    /// Ascending sequence ranges that contain the group's waiting entries that are not listed
    /// individually. They may also contain entries of other groups.
    waiting_ranges: VecDeque<Range>,
    /// Entries that wait for a delayed retry. They block the group's later entries.
    delayed: BTreeSet<Sequence>,
    /// The group's next deliverable entry, as listed in `MessageGroups::free` or
    /// `MessageGroups::assigned`.
    next_message: Option<NextGroupMessage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NextGroupMessage {
    first: Sequence,
    /// The consumer that holds the message group; `None` if any consumer may take it.
    holder: Option<ConsumerId>,
}

/// The first waiting entry of a group that may deliver. Candidates sort by sequence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    sequence: Sequence,
    group: MessageGroupKey,
    holder: Option<ConsumerId>,
}

/// The next step in dispatching from a queue with message groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupDispatchStep {
    /// Deliver this entry to the consumer that holds its message group, or to any consumer if none
    /// does.
    Deliver {
        sequence: Sequence,
        group: MessageGroupKey,
        holder: Option<ConsumerId>,
    },
    /// Read the message group of the first ready entry in this range, which has not been scanned
    /// yet.
    Scan(Range),
    /// A message group can deliver again: search this range for its next entry.
    Resume {
        range: Range,
        group: MessageGroupKey,
        holder: Option<ConsumerId>,
    },
}

impl MessageGroups {
    pub(crate) fn new(header: Name) -> Self {
        Self {
            header,
            hasher: FixedHasher::default(),
            states: Map::default(),
            waiting: BTreeMap::new(),
            unscanned: BTreeSet::new(),
            scanned_below: 0,
            range_count: 0,
            last_range_entry: None,
            unacked: BTreeMap::new(),
            delayed: BTreeMap::new(),
            free: BTreeSet::new(),
            assigned: BTreeMap::new(),
        }
    }

    /// Returns the message group of a message, from its group header.
    pub(crate) fn group_key_of_message(&self, message: &Message) -> MessageGroupKey {
        let properties = Properties::of_stored(message.properties());
        let mut fields = properties.header_fields();
        let (_, value) = fields.find(|(name, _)| *name == self.header.as_bytes())?;
        if matches!(value, Value::Void) {
            return None;
        }
        let mut bytes = Vec::new();
        put_canonical_value(&mut bytes, value, ValueSource::Message);
        let mut hasher = self.hasher.build_hasher();
        hasher.write(&bytes);
        Some(hasher.finish())
    }

    /// Returns the next dispatch step. `can_take` tells whether a consumer has capacity.
    pub(crate) fn next_dispatch_step(
        &self,
        can_take: impl Fn(ConsumerId) -> bool,
    ) -> GroupDispatchStep {
        let free = self.first_free_candidate();
        let assigned = self
            .assigned
            .iter()
            .filter(|(consumer, _)| can_take(**consumer))
            .filter_map(|(consumer, first_entries)| {
                let &(sequence, group) = first_entries.first()?;
                Some(Candidate {
                    sequence,
                    group,
                    holder: Some(*consumer),
                })
            });
        self.dispatch_step_for_entry(assigned.chain(free).min())
    }

    /// Like [`MessageGroups::next_dispatch_step`], but considers only message groups that no
    /// consumer holds.
    pub(crate) fn next_unassigned_group_step(&self) -> GroupDispatchStep {
        self.dispatch_step_for_entry(self.first_free_candidate())
    }

    fn first_free_candidate(&self) -> Option<Candidate> {
        let &(sequence, group) = self.free.first()?;
        Some(Candidate {
            sequence,
            group,
            holder: None,
        })
    }

    /// Returns the dispatch step for a candidate entry. An earlier entry whose message group is not
    /// known yet may belong to the same group, so it is scanned first.
    fn dispatch_step_for_entry(&self, ready: Option<Candidate>) -> GroupDispatchStep {
        let unscanned = self.unscanned.first().copied();
        let ready =
            ready.filter(|ready| unscanned.is_none_or(|unscanned| ready.sequence <= unscanned));
        let Some(Candidate {
            sequence,
            group,
            holder,
        }) = ready
        else {
            return GroupDispatchStep::Scan(Range {
                first: unscanned.unwrap_or(Sequence(self.scanned_below)),
                last: Sequence(u64::MAX),
            });
        };
        // An entry that is listed individually can be delivered. Otherwise the candidate is only
        // the start of a waiting range, which must be searched for the group's next entry.
        let state = self
            .states
            .get(&group)
            .filter(|state| state.waiting.first() != Some(&sequence));
        match state.and_then(|state| state.waiting_ranges.front().copied()) {
            Some(range) => GroupDispatchStep::Resume {
                range,
                group,
                holder,
            },
            None => GroupDispatchStep::Deliver {
                sequence,
                group,
                holder,
            },
        }
    }

    /// Returns up to `count_max` waiting entries of the group, starting at `sequence`.
    pub(crate) fn waiting_entries_from(
        &self,
        sequence: Sequence,
        group: MessageGroupKey,
        count_max: usize,
    ) -> Vec<Sequence> {
        let Some(state) = self.states.get(&group) else {
            return Vec::new();
        };
        state
            .waiting
            .range(sequence..)
            .take(count_max)
            .copied()
            .collect()
    }

    /// Records a new entry. In a priority queue it may precede entries whose message groups were
    /// already read.
    pub(crate) fn record_insert(&mut self, sequence: Sequence) {
        if sequence.0 < self.scanned_below {
            self.unscanned.insert(sequence);
            self.limit_tracked_entries();
        }
    }

    /// Records the message group that was read from an entry. Returns true if the entry must wait
    /// for others of its group.
    pub(crate) fn record_entry_group(
        &mut self,
        sequence: Sequence,
        group: MessageGroupKey,
    ) -> bool {
        self.unscanned.remove(&sequence);
        if sequence.0 >= self.scanned_below {
            self.scanned_below = sequence.0 + 1;
            if self.try_extend_waiting_range(sequence, group) {
                return true;
            }
        }
        self.add_waiting_entry(sequence, group)
    }

    /// Tracks a waiting entry in its message group's sequence ranges instead of individually, if
    /// the group already has ranges or too many entries are tracked. Returns whether it did.
    fn try_extend_waiting_range(&mut self, sequence: Sequence, group: MessageGroupKey) -> bool {
        let Some(state) = self.states.get_mut(&group) else {
            return false;
        };
        // A message group's first waiting entry may be deliverable at once, so it is tracked
        // individually up to a higher limit.
        let waiting_max = if state.waiting.is_empty() {
            WAITING_MAX + WAITING_MAX / 2
        } else {
            WAITING_MAX
        };
        if state.waiting_ranges.is_empty() && self.waiting.len() < waiting_max {
            return false;
        }

        let previous = self.last_range_entry.replace((sequence, group));
        let continues_last_range = previous.is_some_and(|(_, previous)| previous == group);
        match state.waiting_ranges.back_mut() {
            Some(range) if continues_last_range || self.range_count >= RANGES_MAX => {
                range.last = sequence;
            }
            Some(_) | None => {
                state.waiting_ranges.push_back(single_range(sequence));
                self.range_count += 1;
            }
        }
        self.update_next_group_message(group);
        true
    }

    /// Returns up to `count_max` of the sequence ranges that contain the group's further waiting
    /// entries, in order.
    pub(crate) fn waiting_ranges_of_group(
        &self,
        group: MessageGroupKey,
        count_max: usize,
    ) -> Vec<Range> {
        let Some(state) = self.states.get(&group) else {
            return Vec::new();
        };
        state
            .waiting_ranges
            .iter()
            .take(count_max)
            .copied()
            .collect()
    }

    /// Records the search of the first waiting range of `group`. `found` is the range's first ready
    /// entry, with the group of that entry. The two groups may differ, because a range can include
    /// entries of other groups.
    pub(crate) fn record_waiting_range_scan(
        &mut self,
        group: MessageGroupKey,
        found: Option<(Sequence, MessageGroupKey)>,
    ) {
        let Some(state) = self.states.get_mut(&group) else {
            return;
        };
        match (state.waiting_ranges.front_mut(), found) {
            (None, _) => {}
            (Some(range), Some((sequence, _))) if sequence < range.last => {
                range.first = Sequence(sequence.0 + 1);
            }
            (Some(_), _) => {
                state.waiting_ranges.pop_front();
                self.range_count -= 1;
                let is_mostly_unused =
                    state.waiting_ranges.capacity() > 4 * (state.waiting_ranges.len() + 1);
                if is_mostly_unused {
                    state.waiting_ranges.shrink_to_fit();
                }
            }
        }

        match found.filter(|(_, found_group)| *found_group == group) {
            Some((sequence, _)) => {
                self.unscanned.remove(&sequence);
                self.add_waiting_entry(sequence, group);
            }
            None => self.update_next_group_message(group),
        }
    }

    /// Lists a waiting entry individually. Returns true if it must wait for others of its group.
    fn add_waiting_entry(&mut self, sequence: Sequence, group: MessageGroupKey) -> bool {
        self.waiting.insert(sequence, group);
        let state = self.states.entry(group).or_default();
        let is_free = state.unacked == 0 && state.delayed.is_empty();
        let must_wait = !is_free || !state.waiting.is_empty();
        state.waiting.insert(sequence);
        self.update_next_group_message(group);
        group.is_some() && must_wait
    }

    /// Records the delivery of a waiting entry to the consumer `holder`, which is `None` for
    /// `basic.get`.
    pub(crate) fn record_delivery(
        &mut self,
        sequence: Sequence,
        group: MessageGroupKey,
        holder: Option<ConsumerId>,
    ) {
        self.remove_waiting_entry(sequence);
        if group.is_none() {
            return;
        }
        self.unacked.insert(sequence, group);
        let state = self.states.entry(group).or_default();
        state.unacked += 1;
        state.holder = holder;
        self.update_next_group_message(group);
    }

    /// Records that an unacknowledged entry was settled.
    pub(crate) fn record_settlement(&mut self, sequence: Sequence) {
        if let Some(group) = self.unacked.remove(&sequence) {
            self.decrement_unacked(group);
        }
    }

    fn decrement_unacked(&mut self, group: MessageGroupKey) {
        if let Some(state) = self.states.get_mut(&group) {
            state.unacked = state.unacked.saturating_sub(1);
        }
        self.update_next_group_message(group);
    }

    /// Returns the group of an unacknowledged entry.
    pub(crate) fn group_of_unacked(&self, sequence: Sequence) -> MessageGroupKey {
        self.unacked.get(&sequence).copied().flatten()
    }

    /// Returns the group of an entry that waits for a delayed retry.
    pub(crate) fn group_of_delayed(&self, sequence: Sequence) -> MessageGroupKey {
        self.delayed.get(&sequence).copied().flatten()
    }

    /// Records that an entry waits for a delayed retry, after a requeue or during recovery. The
    /// later entries of its group wait for it.
    pub(crate) fn record_retry_delay(&mut self, sequence: Sequence, group: MessageGroupKey) {
        if group.is_some() {
            self.delayed.insert(sequence, group);
            let state = self.states.entry(group).or_default();
            state.delayed.insert(sequence);
            self.update_next_group_message(group);
        }
        self.record_settlement(sequence);
    }

    /// Ends an entry's retry delay. Returns its group if it was delayed.
    fn end_retry_delay(&mut self, sequence: Sequence) -> Option<MessageGroupKey> {
        let group = self.delayed.remove(&sequence)?;
        if let Some(state) = self.states.get_mut(&group) {
            state.delayed.remove(&sequence);
        }
        self.update_next_group_message(group);
        Some(group)
    }

    /// Records that a requeued entry is ready again.
    pub(crate) fn record_requeue(&mut self, sequence: Sequence) {
        let group = if let Some(group) = self.end_retry_delay(sequence) {
            group
        } else if let Some(group) = self.unacked.remove(&sequence) {
            self.decrement_unacked(group);
            group
        } else {
            self.record_insert(sequence);
            return;
        };

        // An entry at or above the scan position needs no listing, because the scan will reach it.
        if sequence.0 < self.scanned_below {
            self.add_waiting_entry(sequence, group);
            self.limit_tracked_entries();
        }
    }

    /// Records that the entries in these ranges were removed.
    pub(crate) fn remove_entries_in_ranges(&mut self, ranges: &[Range]) {
        for Range { first, last } in ranges {
            let waiting = self.waiting.range(*first..=*last);
            for sequence in waiting.map(|(sequence, _)| *sequence).collect::<Vec<_>>() {
                self.remove_waiting_entry(sequence);
            }
            let unscanned = self.unscanned.range(*first..=*last);
            for sequence in unscanned.copied().collect::<Vec<_>>() {
                self.unscanned.remove(&sequence);
            }
            let unacked = self.unacked.range(*first..=*last);
            for sequence in unacked.map(|(sequence, _)| *sequence).collect::<Vec<_>>() {
                self.record_settlement(sequence);
            }
            let delayed = self.delayed.range(*first..=*last);
            for sequence in delayed.map(|(sequence, _)| *sequence).collect::<Vec<_>>() {
                self.end_retry_delay(sequence);
            }
        }
    }

    /// Records that a consumer was cancelled. Its groups stay blocked until its deliveries are
    /// settled.
    pub(crate) fn remove_consumer(&mut self, consumer: ConsumerId) {
        for (_, group) in self.assigned.remove(&consumer).unwrap_or_default() {
            if let Some(state) = self.states.get_mut(&group) {
                state.next_message = None;
                state.holder = None;
            }
        }
    }

    fn remove_waiting_entry(&mut self, sequence: Sequence) {
        let Some(group) = self.waiting.remove(&sequence) else {
            return;
        };
        if let Some(state) = self.states.get_mut(&group) {
            state.waiting.remove(&sequence);
        }
        self.update_next_group_message(group);
    }

    /// Lists the group's next deliverable entry in `assigned` if a consumer holds the group, and
    /// otherwise in `free`.
    fn update_next_group_message(&mut self, group: MessageGroupKey) {
        let Some(state) = self.states.get_mut(&group) else {
            return;
        };
        let delayed = state.delayed.first().copied();
        let range_start = state.waiting_ranges.front().map(|range| &range.first);
        let first = state.waiting.first().into_iter().chain(range_start).min();
        let is_idle = state.unacked == 0 && first.is_none() && delayed.is_none();

        // An entry that waits for a retry blocks the later entries of its group.
        let deliverable = first.filter(|first| delayed.is_none_or(|delayed| **first < delayed));
        let next_message = match deliverable {
            Some(&first) if state.unacked == 0 => Some(NextGroupMessage {
                first,
                holder: None,
            }),
            Some(&first) if state.holder.is_some() => Some(NextGroupMessage {
                first,
                holder: state.holder,
            }),
            // Unacknowledged entries without a holder block the group until they are settled.
            Some(_) | None => None,
        };

        let previous = std::mem::replace(&mut state.next_message, next_message);
        if is_idle {
            self.states.remove(&group);
        }
        if previous == next_message {
            return;
        }
        if let Some(previous) = previous {
            self.remove_candidate(group, previous);
        }
        if let Some(next_message) = next_message {
            self.add_candidate(group, next_message);
        }
    }

    fn add_candidate(&mut self, group: MessageGroupKey, next: NextGroupMessage) {
        let first_entries = match next.holder {
            None => &mut self.free,
            Some(holder) => self.assigned.entry(holder).or_default(),
        };
        first_entries.insert((next.first, group));
    }

    fn remove_candidate(&mut self, group: MessageGroupKey, next: NextGroupMessage) {
        let Some(holder) = next.holder else {
            self.free.remove(&(next.first, group));
            return;
        };
        if let Some(first_entries) = self.assigned.get_mut(&holder) {
            first_entries.remove(&(next.first, group));
            if first_entries.is_empty() {
                self.assigned.remove(&holder);
            }
        }
    }

    /// Forgets the message groups of the last scanned entries if too many are tracked, to bound
    /// memory. Those entries will be scanned again.
    fn limit_tracked_entries(&mut self) {
        while self.waiting.len() + self.unscanned.len() > 2 * WAITING_MAX {
            let waiting = self.waiting.last_key_value().map(|(last, _)| *last);
            let Some(last) = waiting.max(self.unscanned.last().copied()) else {
                return;
            };
            self.unscanned.remove(&last);
            self.remove_waiting_entry(last);
            self.scanned_below = last.0;
            self.truncate_waiting_ranges(last);
        }
    }

    /// Removes the sequences at or above `from` from the `waiting_ranges` of all groups.
    fn truncate_waiting_ranges(&mut self, from: Sequence) {
        if self.last_range_entry.is_none_or(|(last, _)| last < from) {
            return;
        }
        let mut changed = Vec::new();
        let mut last = None;
        for (group, state) in &mut self.states {
            let remaining = state
                .waiting_ranges
                .partition_point(|range| range.first < from);
            if remaining < state.waiting_ranges.len() {
                self.range_count -= state.waiting_ranges.len() - remaining;
                state.waiting_ranges.truncate(remaining);
                changed.push(*group);
            }
            if let Some(range) = state.waiting_ranges.back_mut() {
                range.last = range.last.min(Sequence(from.0 - 1));
                last = last.max(Some((range.last, *group)));
            }
        }
        self.last_range_entry = last;
        for group in changed {
            self.update_next_group_message(group);
        }
    }
}
