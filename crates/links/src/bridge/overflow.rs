//! Decides what becomes of the incoming messages for which a blocked bridge has no room.
//!
//! They normally stay in the socket. But the acknowledgements of outgoing messages are behind them,
//! so a long block would stop that direction too. The bridge then reads on. It drops messages of
//! QoS 0, as the other broker soon would, and *skips* the others, which that broker sends again on
//! the next connection.
//!
//! Invariant: after a skipped message, no later one of QoS 1 or 2 is kept, so their order holds.

use std::time::Duration;

use tokio::time::Instant;

/// A shorter block only delays the outgoing messages.
const BLOCK_TIME_MIN: Duration = Duration::from_secs(5);

pub(super) struct Overflow {
    /// Whether the next connection gets the messages that this one leaves unanswered.
    can_skip: bool,
    blocked_since: Option<Instant>,
    /// How many of the waiting messages came before the first skipped one.
    messages_before_gap: Option<usize>,
}

/// What a bridge does with an incoming message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Keep,
    Drop,
    Skip,
    Wait,
}

impl Overflow {
    pub(super) fn new(can_skip: bool) -> Self {
        Self {
            can_skip,
            blocked_since: None,
            messages_before_gap: None,
        }
    }

    pub(super) fn set_blocked(&mut self, is_blocked: bool) {
        if is_blocked {
            self.blocked_since.get_or_insert_with(Instant::now);
        } else {
            self.blocked_since = None;
        }
    }

    pub(super) fn can_skip(&self) -> bool {
        self.can_skip
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.blocked_since.is_some()
    }

    pub(super) fn is_block_long(&self) -> bool {
        self.blocked_since
            .is_some_and(|since| since.elapsed() >= BLOCK_TIME_MIN)
    }

    /// `must_read` says whether the bridge needs what is behind the message.
    pub(super) fn admit(&self, needs_ack: bool, has_room: bool, must_read: bool) -> Admission {
        if needs_ack && self.messages_before_gap.is_some() {
            Admission::Skip
        } else if has_room {
            Admission::Keep
        } else if must_read && !needs_ack {
            Admission::Drop
        } else if must_read && self.can_skip {
            Admission::Skip
        } else {
            Admission::Wait
        }
    }

    pub(super) fn record_skipped(&mut self, waiting_count: usize) {
        self.messages_before_gap.get_or_insert(waiting_count);
    }

    pub(super) fn record_published(&mut self) {
        if let Some(count) = &mut self.messages_before_gap {
            *count = count.saturating_sub(1);
        }
    }

    /// Whether the skipped messages are next, so that the bridge must connect again.
    pub(super) fn has_reached_gap(&self) -> bool {
        self.messages_before_gap == Some(0)
    }
}
