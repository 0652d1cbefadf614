//! Publishing to an offline session without rebuilding its queue.
//!
//! This covers durable entries within the session's limits, and QoS 0 messages that are dropped.
//! For any other message, the caller rebuilds the queue.

use menzil_model::fact::Entry;

use super::{Client, DormantSession};
use crate::mqtt::DeliveryFlags;
use crate::queue::{DeliveryOrder, QueueItem, mqtt_session_sequence};

impl DormantSession {
    /// Returns the size that counts against the session's byte limit.
    pub(crate) fn size_for_limit(&self) -> u64 {
        let backlog = self.backlog();
        if self.settings.counts_payloads {
            backlog.body_bytes
        } else {
            backlog.total_bytes
        }
    }

    /// Whether `count` more entries with a total of `bytes` would exceed a limit of the session.
    pub(crate) fn would_exceed_length_limit(&self, count: u64, bytes: u64) -> bool {
        self.settings
            .exceeds_length_limit(self.backlog().count + count, self.size_for_limit() + bytes)
    }

    /// Returns the entry for a message that is written to the journal, after the `pending_count` entries of
    /// its transaction. `bytes` is their size together with the message. Returns `None` unless the client
    /// is offline and the entry is durable and within the limits.
    pub(crate) fn new_durable_entry(
        &self,
        flags: DeliveryFlags,
        now: u64,
        ttl: Option<u64>,
        pending_count: u64,
        bytes: u64,
    ) -> Option<Entry> {
        let Client::Offline { next_sequence, .. } = self.client else {
            return None;
        };
        let is_possible = self.durable
            && flags.qos > 0
            && self.settings.message_ttl.is_none()
            && !self.would_exceed_length_limit(pending_count + 1, bytes);
        is_possible.then(|| Entry {
            queue: self.id,
            sequence: mqtt_session_sequence(next_sequence + pending_count, flags.to_bits()),
            expires_at: ttl.map(|ttl| now.saturating_add(ttl)),
            durable: true,
        })
    }

    /// Whether a new entry of an offline session can be appended and needs no change of the timer.
    pub(crate) fn stays_dormant_with(&self, entry: &Entry, now: u64) -> bool {
        let entries = self.entries();
        let is_covered = |at| entries.is_some_and(|entries| entries.timer_covers_expiry(now, at));
        entry.durable
            && entries.is_none_or(|entries| entries.has_room(self.id))
            && entry.expires_at.is_none_or(is_covered)
    }

    /// Adds an entry that arrived in this second. Returns false if the queue must be rebuilt for it.
    pub(crate) fn append(&mut self, item: &QueueItem, second: u32) -> bool {
        let is_possible = item.durable
            && item.is_journaled()
            && self
                .entries()
                .is_none_or(|entries| entries.has_room(self.id));
        if is_possible
            && let Client::Offline {
                next_sequence,
                entries,
            } = &mut self.client
        {
            *next_sequence =
                DeliveryOrder::Session.next_arrival_counter(item.sequence, *next_sequence);
            entries.get_or_insert_default().append(item, second);
            return true;
        }
        false
    }

    /// Counts a QoS 0 message that is dropped because the client is offline.
    pub(crate) fn count_dropped_offline(&mut self) {
        if let Client::Offline { entries, .. } = &mut self.client {
            entries.get_or_insert_default().dropped_offline += 1;
        }
    }
}
