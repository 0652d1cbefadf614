//! Derives a consumer's state from samples of its counters.
//!
//! Consumers have no acknowledgement counter, because that would cost time for every message.
//! Progress is inferred from the channel's counters and the consumer's unacknowledged messages.

use menzil_core::ConsumerProgress;
use serde::{Deserialize, Serialize};

/// A consumer is stuck when it has made no progress for twice its longest earlier pause. That
/// threshold is at least this long, and at most [`STUCK_SECONDS_MAX`].
const STUCK_SECONDS: u64 = 30;
const STUCK_SECONDS_MAX: u64 = 1800;
/// A consumer stays active for this long after its last message.
const ACTIVE_SECONDS: u64 = 10;
/// A consumer is rejecting after this many rejections without an acknowledgement.
const REJECTIONS_MIN: u64 = 5;

/// What a consumer is doing.
///
/// `active`: it processes messages. `idle`: the queue has nothing for it. `stuck`: it has settled
/// none of its messages for at least 30 seconds, or does not read from its socket. `standby`:
/// another consumer is the single active one. `rejecting`: its channel rejects every message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum ConsumerState {
    // Lists are sorted in this order.
    Stuck,
    Rejecting,
    Idle,
    Standby,
    Active,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ConsumerActivity {
    pub(crate) state: ConsumerState,
    /// The time since the consumer last settled a message or, with automatic acknowledgement,
    /// received one. It is `None` if the consumer never has.
    pub(crate) seconds_since_ack: Option<u64>,
}

/// The state that is kept for a consumer between samples. All times are in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProgressTracker {
    last_sample: ConsumerProgress,
    progress_at: Option<u64>,
    /// The time since which the consumer has had work without making progress.
    waiting_since: Option<u64>,
    /// The longest such wait that ended with progress.
    pause_max: u64,
    /// The number of messages that the channel has rejected since its last acknowledgement.
    rejections: u64,
}

impl ProgressTracker {
    /// Returns the tracker after a new sample. `tracker` is `None` for a consumer's first sample.
    pub(super) fn with_sample(tracker: Option<&Self>, sample: &ConsumerProgress, now: u64) -> Self {
        let mut tracker = tracker.copied().unwrap_or_else(|| Self::new(sample));
        let last_sample = std::mem::replace(&mut tracker.last_sample, *sample);
        let settled = sample
            .channel_settled
            .saturating_sub(last_sample.channel_settled);
        // `last_turn` changes whenever the queue delivers to this consumer.
        let has_received = sample.last_turn != last_sample.last_turn;
        let has_progressed = if sample.no_ack {
            has_received
        } else {
            // The counter covers the whole channel. This consumer is credited only if it is the
            // channel's only one, has received more messages, or holds fewer than before.
            let is_credited =
                sample.is_alone || has_received || sample.unsettled < last_sample.unsettled;
            settled > 0 && is_credited
        };
        if has_progressed {
            let pause = tracker
                .waiting_since
                .take()
                .map(|at| now.saturating_sub(at));
            tracker.pause_max = tracker.pause_max.max(pause.unwrap_or(0));
            tracker.progress_at = Some(now);
            let is_rejecting = !sample.no_ack && sample.channel_acks == last_sample.channel_acks;
            tracker.rejections = if is_rejecting {
                tracker.rejections + settled
            } else {
                0
            };
        }

        // During a pause, a consumer may be waiting for the rest of a batch.
        let has_work = if sample.is_queue_paused {
            false
        } else if sample.no_ack {
            sample.is_blocked && sample.queue_ready > 0 && !sample.is_standby
        } else {
            sample.unsettled > 0
        };
        tracker.waiting_since = has_work.then(|| tracker.waiting_since.unwrap_or(now));
        tracker
    }

    /// Creates a tracker with a baseline against which the consumer's first sample is compared.
    fn new(sample: &ConsumerProgress) -> Self {
        let mut last_sample = *sample;
        last_sample.last_turn = 0;
        last_sample.unsettled = 0;
        // The channel's earlier settlements can be this consumer's only if it has received a
        // message. In that case, they count as progress.
        if sample.last_turn > 0 {
            last_sample.channel_settled = 0;
            last_sample.channel_acks = 0;
        }
        Self {
            last_sample,
            progress_at: None,
            waiting_since: None,
            pause_max: 0,
            rejections: 0,
        }
    }

    /// For how long the consumer has been without progress, if it is stuck.
    pub(super) fn stuck_seconds(&self, now: u64) -> Option<u64> {
        let limit = (2 * self.pause_max).clamp(STUCK_SECONDS, STUCK_SECONDS_MAX);
        let waited = now.saturating_sub(self.waiting_since?);
        (waited >= limit).then_some(waited)
    }

    pub(super) fn activity(&self, now: u64) -> ConsumerActivity {
        let seconds_since_ack = self.progress_at.map(|at| now.saturating_sub(at));
        let is_busy = self.waiting_since.is_some()
            || seconds_since_ack.is_some_and(|age| age <= ACTIVE_SECONDS);
        let state = if self.stuck_seconds(now).is_some() {
            ConsumerState::Stuck
        } else if self.last_sample.is_standby && self.last_sample.unsettled == 0 {
            ConsumerState::Standby
        } else if !is_busy {
            ConsumerState::Idle
        } else if self.rejections >= REJECTIONS_MIN {
            ConsumerState::Rejecting
        } else {
            ConsumerState::Active
        };
        ConsumerActivity {
            state,
            seconds_since_ack,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ConsumerState::{Active, Idle, Rejecting, Stuck};
    use super::*;

    /// The seconds of five minutes at which the state changes.
    fn changes(update: impl Fn(u64, &mut ConsumerProgress)) -> Vec<(u64, ConsumerState)> {
        let mut sample = ConsumerProgress::default();
        let mut tracker = None;
        let mut states = Vec::new();
        for now in (0..300).step_by(5) {
            update(now, &mut sample);
            let next = ProgressTracker::with_sample(tracker.as_ref(), &sample, now);
            states.push((now, next.activity(now).state));
            tracker = Some(next);
        }
        states.dedup_by_key(|(_, state)| *state);
        states
    }

    fn set(sample: &mut ConsumerProgress, received: u64, settled: u64, acks: u64) {
        sample.last_turn = received;
        sample.unsettled = received - settled;
        sample.channel_settled = settled;
        sample.channel_acks = acks;
    }

    #[test]
    fn a_consumer_that_receives_but_never_settles_is_stuck() {
        let states = changes(|now, sample| set(sample, now.saturating_sub(95), 0, 0));
        assert_eq!(states, [(0, Idle), (100, Active), (130, Stuck)]);
    }

    #[test]
    fn progress_of_another_consumer_on_the_channel_does_not_count() {
        let states = changes(|now, sample| {
            set(sample, 10, 0, 0);
            sample.channel_settled = now;
            sample.channel_acks = now;
        });
        assert_eq!(states, [(0, Active), (30, Stuck)]);
    }

    #[test]
    fn a_consumer_with_long_jobs_is_stuck_only_during_the_first() {
        let states = changes(|now, sample| set(sample, now / 50 + 1, now / 50, now / 50));
        assert_eq!(states, [(0, Active), (30, Stuck), (50, Active)]);
    }

    #[test]
    fn a_consumer_is_rejecting_until_it_acknowledges() {
        let states = changes(|now, sample| {
            let received = now.min(200);
            set(sample, received, received, received.saturating_sub(95));
        });
        let expected = [(0, Idle), (5, Rejecting), (100, Active), (215, Idle)];
        assert_eq!(states, expected);
    }
}
