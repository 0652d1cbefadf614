//! When a queue's messages expire, and when its next timer is due.

use super::Queue;
use super::order::time_of_sequence;

impl Queue {
    /// Returns when an entry that arrives now expires, given the message's own `ttl`. The entries
    /// of a stream do not expire, and keep their arrival time instead.
    #[inline]
    pub(crate) fn expires_at(&self, now: u64, ttl: Option<u64>) -> Option<u64> {
        if self.role.is_stream() {
            return Some(now);
        }
        let ttl = match (ttl, self.settings.message_ttl) {
            (Some(message_ttl), Some(queue_ttl)) => message_ttl.min(queue_ttl),
            (message_ttl, queue_ttl) => message_ttl.or(queue_ttl)?,
        };
        Some(now.saturating_add(ttl))
    }

    /// Whether the queue's timer is set for a time after `now` and no later than `expires_at`, so
    /// that a new entry with that expiry needs no change of the timer. With a per-queue TTL, this
    /// is normally true for every entry but the first.
    #[inline]
    pub(crate) fn timer_covers_expiry(&self, now: u64, expires_at: u64) -> bool {
        self.timer.is_some_and(|at| now < at && at <= expires_at)
    }

    /// Whether the queue has, or may need, a timer.
    pub(crate) fn needs_timer(&self) -> bool {
        self.timer.is_some()
            || self.settings.expires.is_some()
            || self.is_ending
            || self.has_controls()
            || self.next_expiry().is_some()
            || self.role.retention_state().is_some()
            || self.holds_delayed_messages()
            || self.pending_dead_letters.is_some()
            || self.index.has_delayed_retries()
            || self
                .role
                .session()
                .is_some_and(|session| session.due_at.is_some())
    }

    /// Returns a lower bound on when the first ready entry expires.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        let retained = self.role.retention_state();
        // Retained messages do not expire in a recent-history exchange, or while a replay reads
        // them.
        if retained.is_some_and(|retained| {
            retained.retention.is_recent_history || retained.active_replays > 0
        }) {
            return None;
        }
        let expires_at = self.index.next_expiry()?;
        // In two kinds of queue, `expires_at` is not an expiry time. A stream stores the arrival
        // time there. A queue of messages for a database stores an encoded `Receipt`, which
        // includes the arrival time.
        if self.role.is_database_ingest_queue() || self.role.is_stream() {
            return None;
        }
        Some(expires_at)
    }

    /// Whether a new binding is replaying the retained messages in this queue.
    pub(crate) fn is_being_replayed(&self) -> bool {
        self.role
            .retention_state()
            .is_some_and(|retained| retained.active_replays > 0)
    }

    /// Returns when the oldest entry of a stream, or of an exchange's retained messages, exceeds
    /// the maximum age.
    fn retention_deadline(&self) -> Option<u64> {
        if let Some(stream) = self.settings.stream {
            // The entries of a stream keep their arrival time in `expires_at`.
            let arrived_at = self.index.head()?.expires_at?;
            let deadline = arrived_at.checked_add(stream.age_max?)?;
            // Round up to a whole second, so that a busy stream does not write a truncation to the
            // journal every millisecond.
            return deadline.checked_next_multiple_of(1000);
        }

        let retained = self
            .role
            .retention_state()
            .filter(|retained| retained.active_replays == 0)?;
        let arrived_at = time_of_sequence(self.index.head()?.sequence);
        Some(arrived_at.saturating_add(retained.retention.age_max?))
    }

    /// Returns when the `x-expires` period ends, or `None` while the queue is in use or paused.
    #[inline]
    pub(crate) fn lease_end(&self) -> Option<u64> {
        let period = self.settings.expires?;
        let is_unused = self.consumers.has_no_consumers()
            && self.role.shared_subscription_filter().is_none()
            && !self.is_paused();
        is_unused.then_some(self.unused_since + period)
    }

    /// Returns when `x-expires` begins the deletion of the queue.
    #[inline]
    pub(crate) fn queue_expiry(&self) -> Option<u64> {
        let end = self.lease_end()?;
        (!self.is_ending).then_some(end)
    }

    /// Whether dead letters are pending, or are due because a TTL ended before `time`.
    pub(crate) fn owes_dead_letters(&self, time: u64) -> bool {
        self.pending_dead_letters.is_some()
            || (self.has_dead_letter_exchange() && self.next_expiry().is_some_and(|at| at < time))
    }

    /// Returns when time alone next removes a message: through its TTL, an age limit or the end of its delay.
    pub(crate) fn next_removal_at(&self) -> Option<u64> {
        let times = [
            self.next_expiry(),
            self.retention_deadline(),
            self.next_delayed_message_due_at(),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns when the queue's next timer is due.
    pub(crate) fn next_timer_deadline(&self) -> Option<u64> {
        let (message_expiry, dead_letter_retry) = match self.pending_dead_letters.as_deref() {
            // Nothing expires until there is room for more pending dead letters.
            Some(pending) if pending.remaining_capacity() == 0 => (None, pending.next_retry_at()),
            Some(pending) => (self.next_expiry(), pending.next_retry_at()),
            None => (self.next_expiry(), None),
        };

        let times = [
            self.queue_expiry(),
            self.next_delivery_at(),
            message_expiry,
            dead_letter_retry,
            self.retention_deadline(),
            self.next_delayed_message_due_at(),
            self.delayed_message_retry_at(),
            self.index.next_retry_at(),
            self.role.session().and_then(|session| session.due_at),
        ];
        // Iterate by reference: copying the array just after it was written stalls the processor.
        times.iter().filter_map(|time| *time).min()
    }
}
