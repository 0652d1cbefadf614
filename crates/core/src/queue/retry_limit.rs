//! The node's limit on the waiting retries and the unacknowledged deliveries of one queue together.
//!
//! Acknowledgements may be what the waiting messages need, as in a retry loop of full queues. The limit
//! therefore leaves some room again while their number does not grow. A worker that still fails gets one
//! message in every other period, and one that succeeds can use the same room again and again.

const PERIOD_MS: u64 = 5000;
const ROOM_MAX: u64 = 255;

#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryLimit {
    pub(crate) count_max: u64,
    period_ends_at: u64,
    /// The number of waiting retries when the period began.
    first_count: u64,
}

impl RetryLimit {
    pub(crate) fn new(waiting_count: u64, room: u64, now: u64) -> Self {
        Self {
            count_max: waiting_count + room,
            period_ends_at: now + PERIOD_MS,
            first_count: waiting_count,
        }
    }

    /// Doubles the room after a period without growth.
    pub(crate) fn reviewed(self, waiting_count: u64, now: u64) -> Self {
        if now < self.period_ends_at {
            return self;
        }
        let mut room = self.count_max.saturating_sub(waiting_count);
        if waiting_count <= self.first_count && room < ROOM_MAX {
            room = (2 * room + 1).min(ROOM_MAX);
        }
        Self::new(waiting_count, room, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_room_grows_only_while_it_is_not_used_up() {
        let mut failing = RetryLimit::new(1000, 0, 0);
        let mut succeeding = failing;
        for period in 1..=20 {
            failing = failing.reviewed(failing.count_max, period * PERIOD_MS);
            succeeding = succeeding.reviewed(1000, period * PERIOD_MS);
        }
        assert_eq!(failing.count_max, 1010);
        assert_eq!(succeeding.count_max, 1000 + ROOM_MAX);
    }
}
