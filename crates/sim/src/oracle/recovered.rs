//! Compares the state recovered from a disk with the model.
//!
//! The fixed topology is the set of queues whose messages the model tracks; dynamic queues and
//! exchanges are only checked for existence. The `is_found` callbacks say whether a queue was
//! recovered with a message.
//!
//! The model is called the *oracle*, and one comparison is an *audit*. An *entry* is a message's
//! place in one queue. A *potential* entry stands for a dead letter that may not have arrived yet.

use std::collections::{BTreeMap, BTreeSet};

use super::Oracle;
use super::dynamic_topology::Resource;
use super::model::{Entry, Presence};
use crate::body::MessageNumber;
use crate::topology::{QUEUES, QueueNumber, dead_letter_source, queues};

/// The state that a node recovered from a disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecoveredState {
    /// The messages of each recovered queue of the fixed topology, in order, with their
    /// `redelivered` flags.
    pub(crate) queues: BTreeMap<QueueNumber, Vec<(MessageNumber, bool)>>,
    /// The dynamic queues and exchanges that exist.
    pub(crate) resources: BTreeSet<Resource>,
    /// The entries of `queues` that were still in a delayed-message exchange at the time of
    /// recovery.
    pub(crate) still_delayed: BTreeSet<(QueueNumber, MessageNumber)>,
    /// The length limit that the policy sets.
    pub(crate) policy: Option<u64>,
    /// The first error found while recovering and draining the node.
    pub(crate) error: Option<String>,
}

impl Oracle {
    /// Compares a recovered state with the model. If `is_real_restart` is set, the run continues
    /// from that state: missing messages are gone, and recovered ones must stay. Otherwise the
    /// state comes from a copy of the disk.
    pub(crate) fn audit(&mut self, recovered: &RecoveredState, is_real_restart: bool) {
        self.logical_time += 1;
        self.tally.audits += 1;
        if let Some(error) = &recovered.error {
            return self.fail(error.clone());
        }
        self.audit_resources(recovered);
        if let Err(violation) = self.policies.audit(recovered.policy, is_real_restart) {
            self.fail(violation);
        }
        for (queue, spec) in queues(self.level).iter().enumerate() {
            if spec.durable {
                self.audit_queue(queue, recovered, is_real_restart);
            } else if recovered.queues.contains_key(&queue) {
                self.fail(format!("transient queue {} is there", spec.name));
            }
        }
        self.audit_dead_letters(recovered);
        self.audit_fan_out(recovered);
        self.audit_transactions(recovered);
        if is_real_restart && self.failure.is_none() {
            self.adopt_recovered_state(recovered);
        }
    }

    fn audit_resources(&mut self, recovered: &RecoveredState) {
        let violation = self
            .topology
            .expected_resources()
            .find(|(resource, exists)| recovered.resources.contains(resource) != *exists)
            .map(|(resource, exists)| format!("{resource:?} should be there: {exists}"));
        if let Some(violation) = violation {
            self.fail(violation);
        }
    }

    /// Checks the recovered messages of one queue for duplicates, invalid entries and wrong order.
    fn audit_queue(
        &mut self,
        queue: QueueNumber,
        recovered: &RecoveredState,
        is_real_restart: bool,
    ) {
        let name = QUEUES[queue].name;
        let Some(found) = recovered.queues.get(&queue) else {
            return self.fail(format!("lost: queue {name}"));
        };
        self.tally.audited += found.len() as u64;
        let mut last_by_publisher = BTreeMap::new();
        let mut lowest_priority = u8::MAX;
        let mut seen = BTreeSet::new();
        for (number, redelivered) in found {
            if !seen.insert(*number) {
                return self.fail(format!("doubled: message {number} in queue {name}"));
            }
            if let Some(violation) = self.audit_entry(queue, *number, *redelivered, is_real_restart)
            {
                return self.fail(format!("message {number} in queue {name}: {violation}"));
            }
            let entry = self.queues[queue].entries.get(number);
            let not_before = entry.and_then(|entry| entry.not_before);
            if not_before.is_some_and(|at| at > self.now)
                && !recovered.still_delayed.contains(&(queue, *number))
            {
                return self.fail(format!("message {number} came early to queue {name}"));
            }
            let Some(message) = self.message(*number) else {
                continue;
            };
            if dead_letter_source(queue).is_some() || !QUEUES[queue].is_ordered() {
                continue;
            }
            let priority = message.priority.min(QUEUES[queue].priority_max);
            if lowest_priority < priority {
                return self.fail(format!(
                    "queue {name} has message {number} behind one of a lower priority"
                ));
            }
            lowest_priority = priority;
            let before = last_by_publisher.insert((message.publisher, priority), *number);
            if let Some(before) = before.filter(|before| before > number) {
                return self.fail(format!(
                    "queue {name} has message {before} before message {number} of one channel"
                ));
            }
        }
    }

    /// Checks that each confirmed message is in either its queue or that queue's dead-letter
    /// queues.
    fn audit_dead_letters(&mut self, recovered: &RecoveredState) {
        let found = messages_by_queue(recovered);
        let is_found = |queue: QueueNumber, number: MessageNumber| found[queue].contains(&number);
        for queue in 0..QUEUES.len() {
            let duplicate = found[queue].iter().find_map(|number| {
                let other = Self::find_downstream(queue, *number, &is_found)?;
                Some((*number, other))
            });
            if let Some((number, other)) = duplicate {
                let source = QUEUES[queue].name;
                let other = QUEUES[other].name;
                return self.fail(format!(
                    "doubled: message {number} in queue {source} and, as its dead letter, in {other}"
                ));
            }
            if let Some(violation) = self.find_lost(queue, |entry| entry.durable, &is_found) {
                return self.fail(violation);
            }
        }
    }

    /// Describes the first confirmed message that is in neither `queue` nor its dead-letter queues.
    fn find_lost(
        &self,
        queue: QueueNumber,
        should_check: impl Fn(&Entry) -> bool,
        is_found: &dyn Fn(QueueNumber, MessageNumber) -> bool,
    ) -> Option<String> {
        let mut guaranteed = self.queues[queue]
            .entries
            .iter()
            .filter(|(_, entry)| should_check(entry) && !entry.is_potential)
            .map(|(number, _)| *number)
            .filter(|number| self.is_guaranteed(queue, *number));
        let (number, lacking) = guaranteed
            .find_map(|number| Some((number, self.find_missing(queue, number, is_found)?)))?;
        let entry = self.queues[lacking].entries.get(&number);
        let name = QUEUES[queue].name;
        let lacking = QUEUES[lacking].name;
        Some(format!(
            "lost: message {number} of queue {name} is not in {lacking} ({entry:?})"
        ))
    }

    /// Returns the reason why a recovered entry or its `redelivered` flag is invalid, if any.
    fn audit_entry(
        &self,
        queue: QueueNumber,
        number: MessageNumber,
        redelivered: bool,
        is_real_restart: bool,
    ) -> Option<String> {
        if self.queues[queue].is_removed(number) {
            return Some("resurrected: it was settled for good".to_owned());
        }
        let Some(entry) = self.queues[queue].entries.get(&number) else {
            return Some("it never came there".to_owned());
        };
        if !entry.durable {
            return Some("resurrected: it was transient".to_owned());
        }
        if let Some(violation) = self.recovered_dead_letter_violation(queue, number) {
            return Some(violation);
        }
        if self.is_expired(entry.expires_at) {
            return Some("resurrected: it has expired".to_owned());
        }
        if self.must_be_dropped(queue, number, entry) {
            return Some("resurrected: the length limit dropped it".to_owned());
        }
        if is_real_restart {
            return self.redelivered_violation(queue, number, entry, redelivered);
        }
        let must_be_flagged = entry.was_received && self.find_source_queue(queue, number).is_none();
        if must_be_flagged && !redelivered {
            return Some("it was delivered and is not flagged redelivered".to_owned());
        }
        let may_be_flagged = entry.was_sent || self.queues[queue].had_consumer;
        (redelivered && !may_be_flagged)
            .then(|| "it is flagged redelivered in a queue that nobody ever used".to_owned())
    }

    /// Splits a message's target queues into those that recovered it and those that did not. Skips
    /// queues that may have removed or refused it.
    fn partition_targets(
        &self,
        number: MessageNumber,
        recovered: &RecoveredState,
    ) -> (Vec<QueueNumber>, Vec<QueueNumber>) {
        let Some(message) = self.message(number).filter(|message| message.is_persistent) else {
            return (Vec::new(), Vec::new());
        };
        message
            .targets
            .iter()
            .copied()
            .filter(|queue| {
                QUEUES[*queue].durable && (message.is_atomic || !QUEUES[*queue].rejects_on_overflow)
            })
            .filter(|queue| self.is_present(*queue, number))
            .partition(|queue| is_recovered_in(recovered, *queue, number))
    }

    /// Checks that each message is in all of its target queues or in none.
    fn audit_fan_out(&mut self, recovered: &RecoveredState) {
        let numbers: BTreeSet<MessageNumber> = self
            .queues
            .iter()
            .flat_map(|queue| queue.entries.keys().copied())
            .collect();
        for number in numbers {
            let (present, lacking) = self.partition_targets(number, recovered);
            if !present.is_empty() && !lacking.is_empty() {
                return self.fail(format!(
                    "half of a publish: message {number} is in queues {present:?} and not in \
                     {lacking:?}"
                ));
            }
        }
    }

    /// Checks that each transaction was recovered completely or not at all.
    fn audit_transactions(&mut self, recovered: &RecoveredState) {
        for (id, transaction) in &self.transactions {
            let mut done = Vec::new();
            let mut undone = Vec::new();
            for number in &transaction.publishes {
                let (present, lacking) = self.partition_targets(*number, recovered);
                done.extend(
                    present
                        .iter()
                        .map(|queue| format!("publish {number} to {queue}")),
                );
                undone.extend(
                    lacking
                        .iter()
                        .map(|queue| format!("publish {number} to {queue}")),
                );
            }
            for (queue, number) in &transaction.certainly_present {
                let model = &self.queues[*queue];
                let Some(entry) = model.entries.get(number).filter(|entry| entry.durable) else {
                    continue;
                };
                if self.is_expired(entry.expires_at) || model.may_be_dropped(*queue, entry) {
                    continue;
                }
                let settle = format!("settle {number} of {queue}");
                if is_recovered_in(recovered, *queue, *number) {
                    undone.push(settle);
                } else {
                    done.push(settle);
                }
            }
            if !done.is_empty() && !undone.is_empty() {
                let violation =
                    format!("half of transaction {id}: done {done:?}, not done {undone:?}");
                return self.fail(violation);
            }
        }
    }

    /// Updates the model to the recovered state, from which the node continues.
    fn adopt_recovered_state(&mut self, recovered: &RecoveredState) {
        self.transactions.clear();
        let found = messages_by_queue(recovered);
        let is_found = |queue: QueueNumber, number: MessageNumber| found[queue].contains(&number);
        // A source queue has a lower number than its dead-letter queues, so it is updated first.
        for queue in 0..QUEUES.len() {
            let numbers: Vec<_> = self.queues[queue].entries.keys().copied().collect();
            for number in numbers {
                self.adopt_entry(queue, number, &is_found);
            }
        }
    }

    /// Updates one entry after a restart. The audit ran on a copy, so the running node may not yet
    /// have moved a dead letter that the audit found, and may later move one that it did not find.
    fn adopt_entry(
        &mut self,
        queue: QueueNumber,
        number: MessageNumber,
        is_found: &dyn Fn(QueueNumber, MessageNumber) -> bool,
    ) {
        let is_in_queue = is_found(queue, number);
        let dead_letter_queues = QUEUES[queue].dead_letter_queues;
        let may_await_dead_lettering = Self::find_downstream(queue, number, is_found).is_some()
            && dead_letter_queues
                .iter()
                .any(|target| self.queues[*target].is_potential_dead_letter(number));
        let source = self.find_source_queue(queue, number);
        let is_recovered = is_in_queue || may_await_dead_lettering;
        if !is_recovered && source.is_none() {
            let model = &mut self.queues[queue];
            let entry = model.entries.get(&number);
            if entry.is_some_and(|entry| entry.presence == Presence::Present || entry.is_refused) {
                model.lost.insert(number);
            } else {
                model.maybe_lost.insert(number);
            }
            return model.remove(number);
        }
        let Some(entry) = self.queues[queue].entries.get_mut(&number) else {
            return;
        };
        // A dead letter that arrived and was removed, for example by a purge, does not arrive
        // again.
        if is_recovered || source.is_some_and(|source| is_found(source, number)) {
            entry.presence = Presence::Present;
        }
        entry.is_settled = false;
        entry.is_recovered = is_recovered;
        entry.is_rejected &= !is_in_queue;
        entry.is_refused &= !is_in_queue;
        if is_in_queue && let Some(limit) = QUEUES[queue].delivery_limit {
            // A recovered entry cannot have exceeded the delivery limit.
            entry.failures = entry.failures.min(limit);
        }
        if source.is_some() {
            entry.is_potential = true;
            entry.was_received = false;
            entry.was_sent = false;
        }
    }

    /// Checks that no confirmed message, persistent or transient, is left undelivered after all
    /// queues are drained.
    pub(crate) fn check_drained(&mut self) {
        // Check every entry, and treat every queue as empty.
        let lost =
            (0..QUEUES.len()).find_map(|queue| self.find_lost(queue, |_| true, &|_, _| false));
        if let Some(lost) = lost {
            self.fail(format!("at the end {lost}"));
        }
    }
}

fn messages_by_queue(recovered: &RecoveredState) -> Vec<BTreeSet<MessageNumber>> {
    (0..QUEUES.len())
        .map(|queue| {
            found_in(recovered, queue)
                .map(|(number, _)| *number)
                .collect()
        })
        .collect()
}

fn found_in(
    recovered: &RecoveredState,
    queue: QueueNumber,
) -> impl Iterator<Item = &(MessageNumber, bool)> {
    recovered.queues.get(&queue).into_iter().flatten()
}

fn is_recovered_in(recovered: &RecoveredState, queue: QueueNumber, number: MessageNumber) -> bool {
    found_in(recovered, queue).any(|(found, _)| *found == number)
}
