//! Tells the leader how a client settles its *stale* deliveries, which preceded a leader's crash.
//!
//! The relay discards those settlements, but a queue with a single active consumer or message groups
//! waits for them. A discarded settlement of tag 0 is *ambiguous* if it may also have covered
//! redeliveries. Applying it could lose messages, and ignoring it could stall the consumer, so the
//! channel closes unless the client settles again.

use menzil_core::resume::{Relay as _, RelayNotice, RelayOutput};

use super::AmqpRelay;

/// How long a client has to settle again after an ambiguous settlement.
const AMBIGUITY_TIMEOUT_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct StaleWatch {
    /// Whether a channel may have stale deliveries or an ambiguous settlement.
    is_active: bool,
    /// The number of channels with an ambiguous settlement.
    ambiguous_count: usize,
    /// When those channels are closed.
    pub(super) deadline_ms: Option<u64>,
}

impl StaleWatch {
    pub(super) fn start(&mut self) {
        *self = Self {
            is_active: true,
            ..Self::default()
        };
    }
}

impl AmqpRelay {
    /// Reports the channels whose stale deliveries the latest input has settled.
    pub(super) fn report_stale_settlements(&mut self, now_ms: u64, out: &mut RelayOutput) {
        if !self.stale_watch.is_active || self.has_client_closed {
            return;
        }
        let mut has_stale = false;
        let mut ambiguous_count = 0;
        self.channels.update_all(|channel| {
            if channel.can_send_notice()
                && let Some(tag) = channel.deliveries.take_due_notice()
            {
                self.input_position += 1;
                channel.send_notice(
                    RelayNotice::Settled(tag),
                    self.input_position,
                    &mut out.to_leader,
                );
            }
            if channel.can_send_notice() && channel.deliveries.take_due_release() {
                self.input_position += 1;
                channel.send_notice(
                    RelayNotice::ReleasePrefetch,
                    self.input_position,
                    &mut out.to_leader,
                );
            }
            has_stale |= channel.deliveries.has_stale()
                || channel.deliveries.owes_notice
                || channel.deliveries.owes_release;
            ambiguous_count += usize::from(channel.deliveries.has_ambiguous_settlement());
        });
        let watch = &mut self.stale_watch;
        if ambiguous_count > watch.ambiguous_count {
            watch.deadline_ms = Some(now_ms + AMBIGUITY_TIMEOUT_MS);
        }
        watch.ambiguous_count = ambiguous_count;
        watch.is_active = has_stale || ambiguous_count > 0;
    }

    /// Asks the leader to close the channels whose last settlement is still ambiguous.
    pub(super) fn report_ambiguous_settlements(&mut self, now_ms: u64, out: &mut RelayOutput) {
        // The client's next settlement may be among the input that is not being read.
        let can_report =
            self.wants_input() && self.leader_wait.is_none() && !self.has_client_closed;
        self.stale_watch.deadline_ms = None;
        self.channels.update_all(|channel| {
            if !channel.deliveries.has_ambiguous_settlement() {
                return;
            }
            self.stale_watch.deadline_ms = Some(now_ms + AMBIGUITY_TIMEOUT_MS);
            if can_report && channel.can_send_notice() {
                self.input_position += 1;
                channel.send_notice(
                    RelayNotice::AmbiguousSettlement,
                    self.input_position,
                    &mut out.to_leader,
                );
            }
        });
    }
}
