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
//! Invariant: `eligible` contains only consumers that may receive an entry now.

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
    single: Option<SingleActiveConsumers>,
    /// Whether the queue has message groups.
    groups: bool,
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
    /// Creates an empty list. `single_active` is the queue's `x-single-active-consumer` argument.
    /// `groups` says that the queue has message groups, in which case
    /// [`ConsumerList::needs_special_dispatch`] is always true.
    pub(crate) fn new(single_active: bool, groups: bool) -> Self {
        if !single_active && !groups {
            return Self::default();
        }
        let rules = DispatchRules {
            levels: Vec::new(),
            single: single_active.then(SingleActiveConsumers::default),
            groups,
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
            Some(single) => single.waiting.len() + usize::from(single.active.is_some()),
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
        self.rules.as_ref()?.single.as_ref()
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
            Some(rules) => match &mut rules.single {
                Some(single) => single.add_waiting_consumer(ConsumerWithPriority {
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
        if let Some(single) = self.rules.as_mut().and_then(|rules| rules.single.as_mut()) {
            single.remove(consumer);
        }
        let Some(at) = self
            .eligible
            .iter()
            .position(|recipient| recipient.consumer == consumer)
        else {
            return;
        };
        self.eligible.remove(at);

        let Some(rules) = self.rules.as_mut().filter(|rules| rules.single.is_none()) else {
            return;
        };
        rules.remove_at(at);
        // Return to plain round-robin once only the default priority is left.
        if !rules.groups && rules.levels.iter().all(|level| level.priority == 0) {
            self.rules = None;
        }
    }

    pub(crate) fn take_all(&mut self) -> Vec<ConsumerRef> {
        let consumers = self.iter_all().collect();
        let groups = self.rules.as_ref().is_some_and(|rules| rules.groups);
        *self = Self::new(self.is_single_active_consumer(), groups);
        consumers
    }

    /// Iterates over all consumers, active ones first.
    pub(crate) fn iter_all(&self) -> impl Iterator<Item = ConsumerRef> + '_ {
        let (listed, active, waiting) = match self.single_active_state() {
            Some(single) => (
                vec_deque::Iter::default(),
                single.active.as_ref(),
                single.waiting.as_slice(),
            ),
            None => (self.eligible.iter(), None, [].as_slice()),
        };
        let candidates = active
            .into_iter()
            .chain(waiting)
            .map(|candidate| candidate.recipient);
        listed.copied().chain(candidates)
    }

    /// Moves the consumer at `at`, which was just served, to the end of its priority level,
    /// together with the skipped consumers before it.
    #[inline]
    pub(crate) fn advance_round_robin_past(&mut self, at: usize) {
        if self.eligible.len() > 1 {
            self.rotate_round_robin(at, 1);
        }
    }

    /// Makes the consumer at `at` the next to be served in its priority level.
    #[inline]
    pub(crate) fn advance_round_robin_to(&mut self, at: usize) {
        self.rotate_round_robin(at, 0);
    }

    /// Rotates the consumer at `at` to the front of its priority level if `past` is 0, or to the
    /// end if `past` is 1.
    #[inline(never)]
    fn rotate_round_robin(&mut self, at: usize, past: usize) {
        match &self.rules {
            None => self.eligible.rotate_left(at + past),
            Some(rules) => rules.rotate_priority_level(&mut self.eligible, at, past),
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
        let Some(single) = self.rules.as_mut().and_then(|rules| rules.single.as_mut()) else {
            return;
        };
        let active = single
            .elect_active_consumer(has_unacked)
            .map(|candidate| candidate.recipient);
        if self.eligible.front().copied() != active {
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
        if let Some(single) = &rules.single {
            let key = |waiting: &ConsumerWithPriority| {
                (-i128::from(waiting.priority), waiting.recipient.consumer)
            };
            assert!(single.waiting.is_sorted_by_key(key));
            assert!(self.eligible.len() <= 1);
            let active = single.active.map(|active| active.recipient);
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
        let at = self
            .levels
            .partition_point(|level| level.priority > priority);
        let before: usize = self.levels.iter().take(at).map(|level| level.count).sum();
        match self.levels.get_mut(at) {
            Some(level) if level.priority == priority => {
                level.count += 1;
                before + level.count - 1
            }
            _ => {
                self.levels.insert(at, PriorityLevel { priority, count: 1 });
                before
            }
        }
    }

    /// Records the removal of the consumer at `at`.
    fn remove_at(&mut self, at: usize) {
        let mut end = 0;
        for level in &mut self.levels {
            end += level.count;
            if at < end {
                level.count -= 1;
                break;
            }
        }
        self.levels.retain(|level| level.count > 0);
    }

    /// Rotates the priority level of the consumer at `at` so that it is first (`past` = 0) or last
    /// (`past` = 1).
    fn rotate_priority_level(&self, eligible: &mut VecDeque<ConsumerRef>, at: usize, past: usize) {
        if self.levels.len() <= 1 {
            eligible.rotate_left(at + past);
            return;
        }
        let mut end = 0;
        for level in &self.levels {
            let first = end;
            end += level.count;
            if at < end {
                if let Some(level_consumers) = eligible.make_contiguous().get_mut(first..end) {
                    level_consumers.rotate_left(at + past - first);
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
            for (step, at, priority) in steps {
                let at = if model.is_empty() { 0 } else { at % model.len() };
                turns += 1;
                match step {
                    0 => {
                        next += 1;
                        list.add(consumer_ref(next), priority);
                        model.push((-priority, turns * 100, next));
                    }
                    1 if !model.is_empty() => {
                        let (_, _, removed) = model.remove(at);
                        list.remove(ConsumerId(removed));
                    }
                    _ if !model.is_empty() => {
                        list.advance_round_robin_past(at);
                        let (level, ..) = model[at];
                        let served = model[..=at].iter_mut().filter(|(other, ..)| *other == level);
                        for (past, (_, turn, _)) in (0..).zip(served) {
                            *turn = turns * 100 + past;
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
