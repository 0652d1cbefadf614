//! Requeued messages: delivery counts, delivery limits and delayed retry.

use super::letter::Reason;
use super::policies::Settings;
use super::{Entry, Host, Place};
use crate::plan::Retry;

impl Settings {
    /// Returns the retry delay after `failed` failures, if this requeue is delayed.
    fn rest(&self, failed: u64, has_failed: bool) -> Option<u64> {
        let waits = match self.retry {
            Retry::Disabled => false,
            Retry::All => true,
            Retry::Failed => has_failed,
            Retry::Returned => !has_failed,
        };
        if !waits {
            return None;
        }
        let shortest = self.retry_min?;
        let longest = self.retry_max.unwrap_or(shortest);
        Some(longest.min(shortest * failed.max(1)))
    }

    fn counts(&self) -> bool {
        let retries = self.retry != Retry::Disabled && self.retry_min.is_some();
        self.failures.is_some() || retries
    }
}

impl Entry {
    /// Formats the message with its delivery counts.
    pub(super) fn text(&self) -> String {
        let mut text = self.letter.text();
        if self.acquired > 0 {
            text += &[" came back ", &self.acquired.to_string()].concat();
            text += &[" failed ", &self.failed.to_string()].concat();
        }
        text
    }
}

impl Host {
    pub(super) fn requeue_entry(
        &mut self,
        id: u8,
        place: Place,
        mut entry: Entry,
        has_failed: bool,
    ) {
        let now = self.now;
        let queue = self.queue(id);
        let settings = &queue.settings;
        if settings.counts() {
            entry.failed += u64::from(has_failed);
            if settings.failures.is_some_and(|most| entry.failed > most) {
                self.end(id, vec![entry], Reason::DeliveryLimit);
                return;
            }
            entry.acquired += 1;
            entry.holder = None;
            if let Some(rest) = settings.rest(entry.failed, has_failed) {
                queue.resting.insert(place, (now + rest, entry));
                return;
            }
        }
        queue.ready.insert(place, entry);
        self.back.insert(id);
    }

    /// Expires entries that await a retry.
    pub(super) fn expire_retrying(&mut self, id: u8) {
        let now = self.now;
        let queue = self.queue(id);
        let mut ended = Vec::new();
        let mut left = std::mem::take(&mut queue.resting);
        left.retain(|_, (_, entry)| {
            let is_over = entry.expires_at.is_some_and(|at| at <= now);
            if is_over {
                ended.push(entry.clone());
            }
            !is_over
        });
        queue.resting = left;
        self.end(id, ended, Reason::Expired);
    }

    /// Returns the queues that have a due retry.
    pub(super) fn due_retries(&self) -> Vec<u8> {
        let now = self.now;
        let mut all = Vec::new();
        for (id, queue) in &self.queues {
            if queue.resting.values().any(|(at, _)| *at <= now) {
                all.push(*id);
            }
        }
        all
    }

    /// Makes due retries ready at their original positions, and enforces the length limits.
    pub(super) fn end_retry(&mut self, id: u8) {
        let now = self.now;
        let queue = self.queue(id);
        let due_retries: Vec<Place> = queue
            .resting
            .iter()
            .filter(|(_, (at, _))| *at <= now)
            .map(|(place, _)| *place)
            .collect();
        for place in due_retries {
            let (_, entry) = queue.resting.remove(&place).unwrap();
            queue.ready.insert(place, entry);
        }
        self.back.insert(id);
        self.trim();
    }
}
