//! Follows the status of a shovel, and decides when the move of its queue ends.
//!
//! A queue is *drained* if it is empty, *busy* if new messages keep arriving after its initial
//! backlog was moved, and *stalled* if nothing has moved for too long. The shovel's `lag` is the
//! number of messages that it has yet to move.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use menzil_ctl::Client;
use serde_json::Value;

use super::{Outcome, STALL_TIMEOUT, StallCause};
use crate::migrate::source::{describe_queue_by_name, number_field, text_field};
use crate::print;

/// A queue is busy if messages still arrive this long after its backlog was moved.
const BUSY_DELAY: Duration = Duration::from_secs(3);
/// The reason for a wait is printed after this long.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// The counts and timers that the polls of one shovel maintain.
pub(crate) struct Progress {
    /// The number of messages that the shovel has moved, summed over its restarts.
    pub(crate) moved: u64,
    /// The shovel's own count at the last poll. A restart resets it.
    forwarded: u64,
    /// Whether `forwarded` was reset, so that `moved` may be too low.
    pub(crate) has_restarted: bool,
    /// The estimated initial length of the queue: the lowest sum of moved messages and lag so far.
    /// The shovel measures its lag only periodically, so a single sum may count a message as both
    /// moved and waiting.
    backlog: u64,
    backlog_moved_at: Option<Instant>,
    /// When a poll last found that messages had moved.
    moved_at: Instant,
    /// When the shovel was last idle in a way that may mean a dead connection. The stall timeout
    /// starts only after this time, so that the shovel can reconnect.
    possibly_disconnected_at: Instant,
    /// The longest time that the shovel waits for other consumers.
    consumer_wait: Duration,
    /// When the shovel began to wait for other consumers, unless it has moved messages since.
    waiting_since: Option<Instant>,
    /// Whether the previous poll found the source queue empty.
    was_empty: bool,
    has_printed_wait_reason: bool,
}

impl Progress {
    pub(super) fn new(forwarded: u64, consumer_wait: Duration) -> Self {
        Self {
            backlog: u64::MAX,
            backlog_moved_at: None,
            moved: forwarded,
            forwarded,
            has_restarted: false,
            moved_at: Instant::now(),
            possibly_disconnected_at: Instant::now(),
            consumer_wait,
            waiting_since: None,
            was_empty: false,
            has_printed_wait_reason: false,
        }
    }

    /// Counts the messages that were moved since the last status. Returns an outcome if the queue
    /// is drained or busy.
    pub(super) fn count_moved(&mut self, status: &Value, bar: &ProgressBar) -> Option<Outcome> {
        let forwarded = number_field(status, "forwarded").unwrap_or(self.forwarded);
        let previously_forwarded = std::mem::replace(&mut self.forwarded, forwarded);
        // A lower count means that the shovel has restarted and counts from zero again.
        let increase = forwarded
            .checked_sub(previously_forwarded)
            .unwrap_or(forwarded);
        self.has_restarted |= forwarded < previously_forwarded;
        self.moved += increase;
        bar.inc(increase);
        bar.set_length(bar.position().max(bar.length().unwrap_or(0)));

        let is_empty =
            number_field(status, "lag") == Some(0) && text_field(status, "state") == "running";
        let was_empty = self.was_empty;
        self.was_empty = is_empty;
        // The lag is sampled, so require two consecutive polls that find the queue empty.
        if was_empty && is_empty && forwarded == previously_forwarded {
            return Some(Outcome::Drained);
        }

        if let Some(lag) = number_field(status, "lag") {
            self.backlog = self.backlog.min(forwarded + lag);
        }
        if forwarded != previously_forwarded {
            self.moved_at = Instant::now();
            self.waiting_since = None;
            if forwarded > self.backlog
                && self.backlog_moved_at.get_or_insert(self.moved_at).elapsed() > BUSY_DELAY
            {
                return Some(Outcome::Busy);
            }
        }
        None
    }

    /// Prints why the shovel waits. Returns a failure if it has stalled or has no target queue.
    pub(super) fn check_wait(
        &mut self,
        status: &Value,
        vhost: &str,
        queue: &str,
        target: &Client,
        bar: &ProgressBar,
    ) -> Option<Outcome> {
        let reason = ["blocked", "reason"]
            .into_iter()
            .find_map(|key| status.get(key).and_then(Value::as_str));
        let cause = reason.map_or(StallCause::Other, StallCause::from_reason);
        // The reason describes the shovel's last attempt to connect. The queue may have been
        // imported since then, so check that it is still missing.
        if cause == StallCause::MissingDestination && target.get(&["queues", vhost, queue]).is_err()
        {
            return Some(Outcome::NotImported);
        }

        // After a connection is lost without a TCP reset, the shovel appears to be running and idle
        // until its heartbeats time out.
        let is_idle = reason.is_none()
            && text_field(status, "state") == "running"
            && number_field(status, "pending") == Some(0);
        let has_moved_recently = self.moved > 0 && self.moved_at.elapsed() < self.consumer_wait;
        if is_idle && has_moved_recently {
            self.possibly_disconnected_at = Instant::now();
        }
        if self.waiting_since.is_none() && cause == StallCause::OtherConsumer {
            self.waiting_since = Some(Instant::now());
            self.has_printed_wait_reason = false;
        }

        if let Some(reason) = reason
            && self.moved_at.elapsed() > NOTICE_DELAY
            && !self.has_printed_wait_reason
        {
            self.has_printed_wait_reason = true;
            let queue = describe_queue_by_name(vhost, queue);
            bar.suspend(|| print(&format!("Waiting for {queue}: {reason}.\n")));
        }

        if !self.is_stalled() {
            return None;
        }
        let reason = reason.unwrap_or(
            "no message arrives, for example because another consumer is the only active one",
        );
        let advice = if cause == StallCause::SourceError {
            "; check --from-amqp, and the user's permissions in that virtual host"
        } else {
            ""
        };
        Some(Outcome::Failed(format!("{reason}{advice}")))
    }

    fn is_stalled(&self) -> bool {
        match self.waiting_since {
            Some(since) => since.elapsed() > self.consumer_wait + STALL_TIMEOUT,
            None => self.moved_at.max(self.possibly_disconnected_at).elapsed() > STALL_TIMEOUT,
        }
    }
}
