//! The consumers of one queue in dispatch order: highest priority first, and round-robin among
//! equal priorities. With `x-single-active-consumer`, only one receives entries and the others
//! wait.
//!
//! ```text
//! equal priorities           plain list, rotated after each delivery
//! priorities                 [ 7: c d | 0: a b e | -1: f ]  each priority rotates separately
//! single active consumer     [ active ]   waiting: by priority, then by age
//!   a waiting one is higher  [ ]          until the active one has settled its deliveries
//! ```
//!
//! Invariant: `eligible` contains only consumers that may receive an entry now. A queue with
//! message groups must also check [`ConsumerList::is_paused`].

use std::collections::{VecDeque, vec_deque};

use super::{ConsumerId, ConsumerRef};

/// The consumers of a queue, in dispatch order.
#[derive(Debug, Default)]
pub(crate) struct ConsumerList {
    eligible: VecDeque<ConsumerRef>,
    /// `None` if consumers are served in plain round-robin order.
    rules: Option<Box<DispatchRules>>,
}

/// The state of a queue whose dispatch needs more than round-robin.
#[derive(Debug, Default)]
struct DispatchRules {
    /// The priority levels of the eligible consumers, highest first. No level is empty.
    levels: Vec<PriorityLevel>,
    single_active: Option<SingleActiveConsumers>,
    /// Whether the queue has message groups.
    has_message_groups: bool,
    /// Whether clients of the previous leader have yet to resume.
    awaits_clients: bool,
    /// The *holders*: consumers that have not settled their deliveries from a leader that crashed.
    /// A holder stays here when it is cancelled.
    holders: Vec<ConsumerId>,
}

/// Adjacent consumers in the list that have the same priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PriorityLevel {
    priority: i64,
    count: usize,
}

/// The consumers of a queue with `x-single-active-consumer`.
#[derive(Debug, Default)]
struct SingleActiveConsumers {
    active: Option<ConsumerWithPriority>,
    /// The inactive consumers, in the order in which they become active.
    waiting: Vec<ConsumerWithPriority>,
}

#[derive(Clone, Copy, Debug)]
struct ConsumerWithPriority {
    priority: i64,
    recipient: ConsumerRef,
}

impl ConsumerList {
    /// Creates an empty list.
    pub(crate) fn new(is_single_active: bool, has_message_groups: bool) -> Self {
        if !is_single_active && !has_message_groups {
            return Self::default();
        }
        let rules = DispatchRules {
            single_active: is_single_active.then(SingleActiveConsumers::default),
            has_message_groups,
            ..DispatchRules::default()
        };
        Self {
            eligible: VecDeque::new(),
            rules: Some(Box::new(rules)),
        }
    }

    /// Returns the consumers that may receive entries, in dispatch order.
    #[inline]
    pub(crate) fn eligible_consumers(&self) -> &VecDeque<ConsumerRef> {
        &self.eligible
    }

    /// Returns the number of consumers, including inactive ones.
    pub(crate) fn count(&self) -> usize {
        match self.single_active_state() {
            Some(single_active) => {
                single_active.waiting.len() + usize::from(single_active.active.is_some())
            }
            None => self.eligible.len(),
        }
    }

    #[inline]
    pub(crate) fn has_no_consumers(&self) -> bool {
        // The first test is a shortcut. `count` also includes the consumers that are not active.
        self.eligible.is_empty() && self.count() == 0
    }

    /// Whether only one consumer may take entries at a time.
    pub(crate) fn is_single_active_consumer(&self) -> bool {
        self.single_active_state().is_some()
    }

    fn single_active_state(&self) -> Option<&SingleActiveConsumers> {
        self.rules.as_ref()?.single_active.as_ref()
    }

    /// Whether the queue has a single active consumer or message groups.
    pub(crate) fn is_ordered(&self) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|rules| rules.single_active.is_some() || rules.has_message_groups)
    }

    /// Returns the single active consumer.
    pub(crate) fn active_consumer(&self) -> Option<ConsumerId> {
        Some(self.single_active_state()?.active?.recipient.consumer)
    }

    /// Makes a waiting consumer the single active one. It receives entries after the next election.
    pub(crate) fn activate(&mut self, consumer: ConsumerId) {
        if let Some(rules) = &mut self.rules
            && let Some(state) = &mut rules.single_active
            && let Some(position) = state
                .waiting
                .iter()
                .position(|waiting| waiting.recipient.consumer == consumer)
        {
            if let Some(previous) = state.active.replace(state.waiting.remove(position)) {
                state.add_waiting_consumer(previous);
            }
            self.eligible.clear();
        }
    }

    pub(crate) fn set_awaits_clients(&mut self, awaits_clients: bool) {
        if let Some(rules) = &mut self.rules {
            rules.awaits_clients = awaits_clients;
        }
    }

    pub(crate) fn add_holder(&mut self, consumer: ConsumerId) {
        if let Some(rules) = &mut self.rules {
            rules.holders.push(consumer);
        }
    }

    pub(crate) fn remove_holder(&mut self, consumer: ConsumerId) {
        if let Some(rules) = &mut self.rules {
            rules.holders.retain(|holder| *holder != consumer);
        }
    }

    /// Whether a consumer may have unsettled deliveries from a leader that crashed.
    pub(crate) fn may_have_holders(&self) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|rules| rules.awaits_clients || !rules.holders.is_empty())
    }

    /// Whether a delivery could give one consumer a message that another holds from before a crash.
    pub(crate) fn is_paused(&self) -> bool {
        self.rules.as_ref().is_some_and(|rules| {
            rules.awaits_clients
                || rules
                    .holders
                    .iter()
                    .any(|holder| self.has_recipient_other_than(*holder))
        })
    }

    /// Whether the next entry could go to another of the queue's consumers.
    pub(crate) fn has_recipient_other_than(&self, consumer: ConsumerId) -> bool {
        self.active_consumer() != Some(consumer)
            && self.iter_all().any(|other| other.consumer != consumer)
    }

    /// Adds a consumer. With `x-single-active-consumer`, it receives nothing until
    /// [`ConsumerList::elect_active_consumer`] selects it.
    pub(crate) fn add(&mut self, added: ConsumerRef, priority: i64) {
        if priority != 0 && self.rules.is_none() {
            self.rules = Some(Box::new(DispatchRules {
                levels: PriorityLevel::default_priority_levels(self.eligible.len()),
                ..DispatchRules::default()
            }));
        }
        match &mut self.rules {
            None => self.eligible.push_back(added),
            Some(rules) => match &mut rules.single_active {
                Some(single_active) => single_active.add_waiting_consumer(ConsumerWithPriority {
                    priority,
                    recipient: added,
                }),
                None => self
                    .eligible
                    .insert(rules.add_to_priority_level(priority), added),
            },
        }
    }

    pub(crate) fn remove(&mut self, consumer: ConsumerId) {
        if let Some(single_active) = self
            .rules
            .as_mut()
            .and_then(|rules| rules.single_active.as_mut())
        {
            single_active.remove(consumer);
        }
        let Some(position) = self
            .eligible
            .iter()
            .position(|recipient| recipient.consumer == consumer)
        else {
            return;
        };
        self.eligible.remove(position);

        let Some(rules) = self
            .rules
            .as_mut()
            .filter(|rules| rules.single_active.is_none())
        else {
            return;
        };
        rules.remove_at(position);
        // Return to plain round-robin once only the default priority is left.
        if !rules.has_message_groups && rules.levels.iter().all(|level| level.priority == 0) {
            self.rules = None;
        }
    }

    pub(crate) fn take_all(&mut self) -> Vec<ConsumerRef> {
        let consumers = self.iter_all().collect();
        let has_message_groups = self
            .rules
            .as_ref()
            .is_some_and(|rules| rules.has_message_groups);
        *self = Self::new(self.is_single_active_consumer(), has_message_groups);
        consumers
    }

    /// Iterates over all consumers, active ones first.
    pub(crate) fn iter_all(&self) -> impl Iterator<Item = ConsumerRef> + '_ {
        let (listed, active, waiting) = match self.single_active_state() {
            Some(single_active) => (
                vec_deque::Iter::default(),
                single_active.active.as_ref(),
                single_active.waiting.as_slice(),
            ),
            None => (self.eligible.iter(), None, [].as_slice()),
        };
        let candidates = active
            .into_iter()
            .chain(waiting)
            .map(|candidate| candidate.recipient);
        listed.copied().chain(candidates)
    }

    /// Moves the consumer at `position`, which was just served, to the end of its priority level,
    /// together with the skipped consumers before it.
    #[inline]
    pub(crate) fn advance_round_robin_past(&mut self, position: usize) {
        if self.eligible.len() > 1 {
            self.rotate_round_robin(position, 1);
        }
    }

    /// Makes the consumer at `position` the next to be served in its priority level.
    #[inline]
    pub(crate) fn advance_round_robin_to(&mut self, position: usize) {
        self.rotate_round_robin(position, 0);
    }

    /// Rotates the priority level of the consumer at `position`, so that the consumer `offset`
    /// places after it comes first.
    #[inline(never)]
    fn rotate_round_robin(&mut self, position: usize, offset: usize) {
        match &self.rules {
            None => self.eligible.rotate_left(position + offset),
            Some(rules) => rules.rotate_priority_level(&mut self.eligible, position, offset),
        }
    }

    /// Whether dispatch needs more than round-robin, because of consumer priorities, a single
    /// active consumer or message groups.
    #[inline]
    pub(crate) fn needs_special_dispatch(&self) -> bool {
        self.rules.is_some()
    }

    /// Selects the single active consumer, if the queue has one. `has_unacked` tells whether a
    /// consumer has unacknowledged deliveries.
    #[cold]
    pub(crate) fn elect_active_consumer(&mut self, has_unacked: impl Fn(ConsumerRef) -> bool) {
        let Some(rules) = self.rules.as_deref_mut() else {
            return;
        };
        let Some(single_active) = &mut rules.single_active else {
            return;
        };
        if rules.awaits_clients {
            return self.eligible.clear();
        }
        let active = single_active
            .elect_active_consumer(has_unacked)
            .map(|candidate| candidate.recipient);
        if self.is_paused() {
            self.eligible.clear();
        } else if self.eligible.front().copied() != active {
            self.eligible.clear();
            self.eligible.extend(active);
        }
    }

    /// Checks the order; for tests. `priority` returns each consumer's priority.
    pub(crate) fn check_invariants(&self, priority: impl Fn(ConsumerRef) -> i64) {
        let Some(rules) = &self.rules else {
            assert!(
                self.eligible
                    .iter()
                    .all(|recipient| priority(*recipient) == 0)
            );
            return;
        };
        if let Some(single_active) = &rules.single_active {
            let key = |waiting: &ConsumerWithPriority| {
                (-i128::from(waiting.priority), waiting.recipient.consumer)
            };
            assert!(single_active.waiting.is_sorted_by_key(key));
            assert!(self.eligible.len() <= 1);
            let active = single_active.active.map(|active| active.recipient);
            assert!(
                self.eligible
                    .iter()
                    .all(|recipient| Some(*recipient) == active)
            );
            return;
        }

        let priorities = rules
            .levels
            .iter()
            .flat_map(|level| std::iter::repeat_n(level.priority, level.count));
        assert!(priorities.eq(self.eligible.iter().map(|recipient| priority(*recipient))));
        assert!(rules.levels.is_sorted_by(|a, b| a.priority > b.priority));
        assert!(rules.levels.iter().all(|level| level.count > 0));
    }
}

impl PriorityLevel {
    /// Returns a single priority level for `count` consumers with the default priority.
    fn default_priority_levels(count: usize) -> Vec<Self> {
        if count == 0 {
            return Vec::new();
        }
        vec![Self { priority: 0, count }]
    }
}

impl DispatchRules {
    /// Counts a new consumer at the end of its priority level, and returns its position in the
    /// list.
    fn add_to_priority_level(&mut self, priority: i64) -> usize {
        let level_index = self
            .levels
            .partition_point(|level| level.priority > priority);
        let level_start: usize = self
            .levels
            .iter()
            .take(level_index)
            .map(|level| level.count)
            .sum();
        match self.levels.get_mut(level_index) {
            Some(level) if level.priority == priority => {
                level.count += 1;
                level_start + level.count - 1
            }
            _ => {
                self.levels
                    .insert(level_index, PriorityLevel { priority, count: 1 });
                level_start
            }
        }
    }

    /// Records the removal of the consumer at `position`.
    fn remove_at(&mut self, position: usize) {
        let mut end = 0;
        for level in &mut self.levels {
            end += level.count;
            if position < end {
                level.count -= 1;
                break;
            }
        }
        self.levels.retain(|level| level.count > 0);
    }

    /// Implements [`ConsumerList::rotate_round_robin`] for a list with priority levels.
    fn rotate_priority_level(
        &self,
        eligible: &mut VecDeque<ConsumerRef>,
        position: usize,
        offset: usize,
    ) {
        if self.levels.len() <= 1 {
            eligible.rotate_left(position + offset);
            return;
        }
        let mut end = 0;
        for level in &self.levels {
            let first = end;
            end += level.count;
            if position < end {
                if let Some(level_consumers) = eligible.make_contiguous().get_mut(first..end) {
                    level_consumers.rotate_left(position + offset - first);
                }
                return;
            }
        }
    }
}

impl SingleActiveConsumers {
    fn add_waiting_consumer(&mut self, candidate: ConsumerWithPriority) {
        let position = self.waiting.partition_point(|other| {
            let is_older = other.recipient.consumer < candidate.recipient.consumer;
            other.priority > candidate.priority
                || (other.priority == candidate.priority && is_older)
        });
        self.waiting.insert(position, candidate);
    }

    fn remove(&mut self, consumer: ConsumerId) {
        self.active
            .take_if(|active| active.recipient.consumer == consumer);
        self.waiting
            .retain(|waiting| waiting.recipient.consumer != consumer);
    }

    /// Returns the consumer that may receive entries now, if any.
    fn elect_active_consumer(
        &mut self,
        has_unacked: impl Fn(ConsumerRef) -> bool,
    ) -> Option<ConsumerWithPriority> {
        let next = self.waiting.first().copied();
        match (self.active, next) {
            (Some(active), Some(next)) if next.priority > active.priority => {
                // A consumer with a higher priority takes over only after the active one has
                // settled its deliveries. Until then, neither receives entries.
                if has_unacked(active.recipient) {
                    return None;
                }
                self.waiting.remove(0);
                self.add_waiting_consumer(active);
                self.active = Some(next);
            }
            (None, Some(next)) => {
                self.waiting.remove(0);
                self.active = Some(next);
            }
            (_, _) => {}
        }
        self.active
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::SlotIndex;
    use proptest::prelude::*;

    fn consumer_ref(number: u64) -> ConsumerRef {
        ConsumerRef {
            consumer: ConsumerId(number),
            slot: SlotIndex::default(),
        }
    }

    fn eligible_consumer_ids(list: &ConsumerList) -> Vec<u64> {
        list.eligible_consumers()
            .iter()
            .map(|recipient| recipient.consumer.0)
            .collect()
    }

    #[test]
    fn higher_priorities_come_first_and_equal_ones_rotate() {
        let mut list = ConsumerList::default();
        for (number, priority) in [(1, 0), (2, 0), (3, 5), (4, -1), (5, 5)] {
            list.add(consumer_ref(number), priority);
        }
        assert_eq!(eligible_consumer_ids(&list), [3, 5, 1, 2, 4]);
        list.advance_round_robin_past(0);
        assert_eq!(eligible_consumer_ids(&list), [5, 3, 1, 2, 4]);
        list.advance_round_robin_past(2);
        assert_eq!(eligible_consumer_ids(&list), [5, 3, 2, 1, 4]);
        list.advance_round_robin_to(3);
        assert_eq!(eligible_consumer_ids(&list), [5, 3, 1, 2, 4]);
        for number in [3, 5, 4] {
            list.remove(ConsumerId(number));
        }
        assert!(list.rules.is_none(), "all are equal again");
    }

    #[test]
    fn higher_priority_takes_over_once_deliveries_are_settled() {
        let mut list = ConsumerList::new(true, false);
        list.add(consumer_ref(1), 0);
        list.add(consumer_ref(2), 0);
        list.elect_active_consumer(|_| false);
        assert_eq!(eligible_consumer_ids(&list), [1]);
        list.add(consumer_ref(3), 9);
        list.elect_active_consumer(|_| true);
        assert_eq!(
            eligible_consumer_ids(&list),
            [0; 0],
            "nobody gets more meanwhile"
        );
        list.elect_active_consumer(|_| false);
        assert_eq!(eligible_consumer_ids(&list), [3]);
        list.remove(ConsumerId(3));
        list.elect_active_consumer(|_| false);
        assert_eq!(eligible_consumer_ids(&list), [1], "then by age");
        assert_eq!(list.count(), 2);
    }

    #[test]
    fn active_consumer_resumes_if_the_higher_priority_one_cancels() {
        let mut list = ConsumerList::new(true, false);
        list.add(consumer_ref(1), 0);
        list.elect_active_consumer(|_| false);
        list.add(consumer_ref(2), 1);
        list.elect_active_consumer(|_| true);
        assert_eq!(eligible_consumer_ids(&list), [0; 0]);
        list.remove(ConsumerId(2));
        list.elect_active_consumer(|_| true);
        assert_eq!(eligible_consumer_ids(&list), [1]);
    }

    proptest! {
        /// Compares with a plain list that is sorted after each step.
        #[test]
        fn behaves_as_a_list_sorted_by_priority_and_turn(
            steps in prop::collection::vec((0..4_u8, 0..8_usize, -1..2_i64), 0..120)
        ) {
            let mut list = ConsumerList::default();
            // Each consumer's negated priority, its turn and its ID.
            let mut model: Vec<(i64, u64, u64)> = Vec::new();
            let mut next = 0;
            let mut turns = 0;
            for (step, position, priority) in steps {
                let position = if model.is_empty() { 0 } else { position % model.len() };
                turns += 1;
                match step {
                    0 => {
                        next += 1;
                        list.add(consumer_ref(next), priority);
                        model.push((-priority, turns * 100, next));
                    }
                    1 if !model.is_empty() => {
                        let (_, _, removed) = model.remove(position);
                        list.remove(ConsumerId(removed));
                    }
                    _ if !model.is_empty() => {
                        list.advance_round_robin_past(position);
                        let (level, ..) = model[position];
                        let served = model[..=position].iter_mut().filter(|(other, ..)| *other == level);
                        for (offset, (_, turn, _)) in (0..).zip(served) {
                            *turn = turns * 100 + offset;
                        }
                    }
                    _ => {}
                }
                model.sort_unstable();
                let expected: Vec<u64> = model.iter().map(|(.., id)| *id).collect();
                prop_assert_eq!(eligible_consumer_ids(&list), expected);
                list.check_invariants(|recipient| {
                    let found = model.iter().find(|(.., id)| *id == recipient.consumer.0);
                    found.map_or(0, |(level, ..)| -level)
                });
            }
        }
    }
}
