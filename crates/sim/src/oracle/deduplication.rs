//! Models resent messages: a deduplicating queue must accept each message only once.
//!
//! The *oracle* is the simulation's reference model. A *resend* repeats the body and the
//! `message_id` of an earlier message, but has its own message number.

use super::Oracle;
use super::commands::Arrival;
use super::model::Presence;
use crate::body::MessageNumber;
use crate::prng::Prng;
use crate::topology::QUEUES;

impl Oracle {
    /// Picks a message to resend, and returns its number and length. The oracle must know whether
    /// the deduplicating queue ever stored it.
    pub(crate) fn pick_message_to_resend(&self, prng: &mut Prng) -> Option<(MessageNumber, usize)> {
        let queue = QUEUES.iter().position(|queue| queue.deduplicates)?;
        let model = &self.queues[queue];
        let is_known = |number: &MessageNumber| {
            model.entries.contains_key(number)
                || (model.is_removed(*number) && !model.maybe_lost.contains(number))
        };
        let mut recent = Vec::new();
        for (index, message) in self.messages.iter().enumerate().rev() {
            let number = index as u64 + 1;
            // The outcome of a publish without a confirm is unknown.
            let is_answered = message.wants_confirm || message.is_acked();
            let has_known_outcome = is_answered && is_known(&number);
            if has_known_outcome && message.targets.contains(&queue) {
                recent.push((number, message.length));
            }
            if recent.len() == RESEND_CANDIDATES_MAX {
                break;
            }
        }
        (!recent.is_empty()).then(|| recent[prng.index(recent.len())])
    }

    /// Records a resend that the node is about to execute.
    pub(super) fn record_resend(&mut self, resend: MessageNumber) {
        let command_number = self.command_count;
        let Some(message) = self.message_mut(resend) else {
            return;
        };
        message.command_number = command_number;
        let Some(number) = message.resend_of else {
            return;
        };
        let Some(queue) = QUEUES.iter().position(|queue| queue.deduplicates) else {
            return;
        };
        let was_lost = self.queues[queue].lost.remove(&number);
        if !was_lost {
            return;
        }
        // The queue lost the original, so it now accepts or refuses the resend as a new message.
        self.queues[queue].removed.remove(&number);
        if let Some(message) = self.message(number).cloned() {
            self.enqueue(&message, queue, number, self.now, Arrival::Published);
        }
        if let Some(entry) = self.queues[queue].entries.get_mut(&number) {
            // The entry counts as refused until `record_resend_accepted` sees the ack.
            entry.presence = Presence::Uncertain;
            entry.is_refused = true;
        }
    }

    /// Records that the node accepted a resend, so the queue has the message even if it lost the
    /// original.
    pub(super) fn record_resend_accepted(&mut self, resend: MessageNumber) {
        let Some(number) = self.message(resend).and_then(|message| message.resend_of) else {
            return;
        };
        for queue in &mut self.queues {
            if let Some(entry) = queue.entries.get_mut(&number)
                && entry.is_refused
            {
                entry.is_refused = false;
                if !entry.is_settled {
                    entry.presence = Presence::Present;
                }
            }
        }
    }

    /// Records that the client received the confirm for a resend.
    pub(super) fn record_resend_confirm(&mut self, resend: MessageNumber) {
        let Some(number) = self.message(resend).and_then(|message| message.resend_of) else {
            return;
        };
        self.tally.resent += 1;
        if let Some(message) = self.message_mut(number) {
            message.is_resent = true;
        }
    }
}

/// The number of recent messages from which a resend is picked.
const RESEND_CANDIDATES_MAX: usize = 30;
