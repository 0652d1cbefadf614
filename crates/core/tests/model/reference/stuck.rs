//! Routing of dead letters, including those blocked because no queue accepts them.

use super::letter::{Letter, Reason};
use super::{Admission, Host, Source};
use crate::plan::Overflow;

impl Host {
    /// Routes a dead letter from `queue`. Returns false if it must stay there.
    pub(super) fn dead_letter(
        &mut self,
        queue: u8,
        mut letter: Letter,
        reason: Reason,
        may_stay: bool,
    ) -> bool {
        let Some(of) = self.queues.get(&queue) else {
            return true;
        };
        let Some(dead) = of.settings.dead.clone() else {
            return true;
        };
        // A message dropped by a length limit cannot stay in its queue.
        let may_stay = may_stay && reason != Reason::MaxLength;
        let is_strict = may_stay && dead.at_least_once;
        let stays = is_strict || (may_stay && of.settings.overflow == Overflow::Reject);
        letter.record_death(queue, reason);
        if let Some(key) = dead.key {
            letter.key = key;
        }
        if letter.waits_in(dead.exchange) {
            self.keep(dead.exchange, letter);
            return true;
        }
        let mut targets = self.route(dead.exchange, &letter.key);
        targets.retain(|target| !letter.is_cycle(*target));
        if targets.is_empty() && is_strict {
            return false;
        }
        let is_refused =
            |target: &u8| matches!(self.verdict(*target, &letter, &[]), Admission::Refused);
        if stays && targets.iter().any(is_refused) {
            return false;
        }
        self.put(&targets, &letter);
        true
    }

    /// Returns the state in which the next dead letter waits behind the blocked ones, if there are
    /// any.
    pub(super) fn waiting_behind(&self, source: Source) -> Option<Self> {
        let Source::Queue(id) = source else {
            return None;
        };
        let mut next = self.clone();
        let queue = next.queue(id);
        if queue.stuck.is_empty() {
            return None;
        }
        let waits = queue.dying.pop_front()?;
        queue.stuck.push(waits);
        Some(next)
    }

    /// Returns the states that result from retrying any blocked dead letter or refused delayed
    /// message.
    pub(super) fn retry_blocked(&self) -> Vec<Self> {
        let mut all = self.retry_overdue();
        for (id, queue) in &self.queues {
            // Without a dead-letter exchange, they stay.
            if queue.settings.dead.is_none() {
                continue;
            }
            for (at, (entry, reason)) in queue.stuck.iter().enumerate() {
                let mut next = self.clone();
                if next.dead_letter(*id, entry.letter.clone(), *reason, true) {
                    next.queue(*id).stuck.remove(at);
                    all.push(next);
                }
            }
        }
        all
    }

    /// Whether a queue still holds blocked dead letters that could all be routed now.
    pub(crate) fn has_stalled_letters(&self) -> bool {
        self.queues.iter().any(|(id, queue)| {
            let goes = |(entry, reason): &(super::Entry, Reason)| {
                let mut host = self.clone();
                host.dead_letter(*id, entry.letter.clone(), *reason, true)
            };
            queue.settings.dead.is_some() && !queue.stuck.is_empty() && queue.stuck.iter().all(goes)
        })
    }
}
