//! Models dead-lettering: a message is either in its source queue or in all of that queue's
//! dead-letter queues, never in both and never in neither.
//!
//! The model cannot know when the broker dead-letters a message. It therefore adds a potential
//! entry to each dead-letter queue at the time of the publish, and a delivery from that queue makes
//! the entry certain. The `is_found` callbacks say whether a queue was found to contain a message.

use super::Oracle;
use super::model::{Entry, Presence};
use crate::body::MessageNumber;
use crate::topology::{QUEUES, QueueNumber, dead_letter_source};

impl Oracle {
    /// Whether the broker may have expired, dropped or dead-lettered the entry.
    pub(super) fn may_be_removed(&self, queue: QueueNumber, entry: &Entry) -> bool {
        let spec = &QUEUES[queue];
        let awaits_dead_lettering = entry.is_rejected && spec.has_dead_letter_queues();
        let may_exceed_delivery_limit = spec
            .delivery_limit
            .is_some_and(|limit| entry.failures > limit);
        let may_be_transient = entry.is_transient_when_due && self.is_expired(entry.not_before);
        self.is_expired(entry.may_expire_at)
            || self.queues[queue].may_be_dropped(queue, entry)
            || awaits_dead_lettering
            || may_exceed_delivery_limit
            || may_be_transient
    }

    /// Returns the queue that dead-letters into `queue`, if it may still hold the message.
    pub(super) fn find_source_queue(
        &self,
        queue: QueueNumber,
        number: MessageNumber,
    ) -> Option<QueueNumber> {
        dead_letter_source(queue)
            .filter(|source| self.queues[*source].entries.contains_key(&number))
    }

    /// Returns the reason why the message cannot be delivered from `queue` as a dead letter, if
    /// any.
    pub(super) fn dead_letter_violation(
        &self,
        queue: QueueNumber,
        number: MessageNumber,
    ) -> Option<String> {
        let entry = self.queues[queue].entries.get(&number)?;
        if !entry.is_potential {
            return None;
        }
        let source = dead_letter_source(queue)?;
        let name = QUEUES[source].name;
        let Some(source_entry) = self.queues[source].entries.get(&number) else {
            return Some(format!("a dead letter of {name}, which had left it before"));
        };
        if let Some(holder) = source_entry.delivered_on {
            return Some(format!("doubled: it is out of queue {name} on {holder:?}"));
        }
        if source_entry.is_settled && !source_entry.is_rejected {
            return Some(format!(
                "a dead letter, and it was settled in queue {name} ({source_entry:?})"
            ));
        }
        if !self.may_be_removed(source, source_entry) {
            return Some(format!("a dead letter, and it did not die in queue {name}"));
        }
        // The source may itself be a dead-letter queue, so check the whole chain.
        self.dead_letter_violation(source, number)
    }

    /// Returns the reason why the message cannot be a dead letter in `queue` after a crash, if any.
    pub(super) fn recovered_dead_letter_violation(
        &self,
        queue: QueueNumber,
        number: MessageNumber,
    ) -> Option<String> {
        let source = self.find_source_queue(queue, number)?;
        let source_entry = self.queues[source].entries.get(&number)?;
        if !self.may_be_removed(source, source_entry) {
            let name = QUEUES[source].name;
            return Some(format!("a dead letter, and it did not die in queue {name}"));
        }
        self.recovered_dead_letter_violation(source, number)
    }

    /// Records the delivery of a dead letter, which proves that it left its source queue and
    /// reached all dead-letter queues.
    pub(super) fn record_dead_letter(&mut self, queue: QueueNumber, number: MessageNumber) {
        if !self.queues[queue].is_potential_dead_letter(number) {
            return;
        }
        let Some(source) = dead_letter_source(queue) else {
            return;
        };
        self.tally.letters += 1;
        for target in QUEUES[source].dead_letter_queues {
            if let Some(entry) = self.queues[*target].entries.get_mut(&number) {
                entry.is_potential = false;
            }
        }
        self.record_dead_letter(source, number);
        if let Some(source_entry) = self.queues[source].entries.get_mut(&number) {
            source_entry.is_settled = true;
            self.settled.push_back((self.command_count, source, number));
        }
    }

    /// Removes a durably settled entry, its potential dead letters, and the entries from which it
    /// was dead-lettered.
    pub(super) fn remove_permanently(&mut self, queue: QueueNumber, number: MessageNumber) {
        self.queues[queue].remove(number);
        for target in QUEUES[queue].dead_letter_queues {
            if self.queues[*target].is_potential_dead_letter(number) {
                self.remove_permanently(*target, number);
            }
        }
        let mut next_source = dead_letter_source(queue);
        while let Some(source) = next_source {
            self.queues[source].remove(number);
            next_source = dead_letter_source(source);
        }
    }

    /// Returns the queue from which a message is missing, if any. An unsettled message must be in
    /// `queue` or in all of its dead-letter queues.
    pub(super) fn find_missing(
        &self,
        queue: QueueNumber,
        number: MessageNumber,
        is_found: &dyn Fn(QueueNumber, MessageNumber) -> bool,
    ) -> Option<QueueNumber> {
        if is_found(queue, number) {
            return None;
        }
        let entry = self.queues[queue].entries.get(&number)?;
        if entry.presence == Presence::Uncertain || Self::is_undone(queue, number, entry, is_found)
        {
            return None;
        }
        let spec = QUEUES[queue];
        if !self.may_be_removed(queue, entry) {
            return Some(queue);
        }
        spec.dead_letter_queues
            .iter()
            .find_map(|target| self.find_missing(*target, number, is_found))
    }

    /// Whether a crash undid the dead-lettering of a message that no client has received as a dead
    /// letter.
    fn is_undone(
        queue: QueueNumber,
        number: MessageNumber,
        entry: &Entry,
        is_found: &dyn Fn(QueueNumber, MessageNumber) -> bool,
    ) -> bool {
        if entry.was_received {
            return false;
        }
        let mut sources = std::iter::successors(dead_letter_source(queue), |queue| {
            dead_letter_source(*queue)
        });
        sources.any(|source| is_found(source, number))
    }

    /// Finds a direct or indirect dead-letter queue of `queue` that holds the message.
    pub(super) fn find_downstream(
        queue: QueueNumber,
        number: MessageNumber,
        is_found: &dyn Fn(QueueNumber, MessageNumber) -> bool,
    ) -> Option<QueueNumber> {
        QUEUES[queue]
            .dead_letter_queues
            .iter()
            .copied()
            .find_map(|target| {
                if is_found(target, number) {
                    return Some(target);
                }
                Self::find_downstream(target, number, is_found)
            })
    }
}
