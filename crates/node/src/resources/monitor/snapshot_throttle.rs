//! Slows down the fastest publishers while a snapshot is sent from a nearly full disk (ADR 0022).
//!
//! The journal must keep everything that is written until the follower has the snapshot, even messages
//! that have been consumed. Under steady traffic, the follower could otherwise never catch up.

use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_core::Stage;

/// The rate is halved each time that the journal has written this fraction of the headroom.
const STEPS_PER_HEADROOM: u64 = 16;
const RATE_HALVINGS_MAX: u64 = 4;
/// If throttling was not enough, it is not tried again for this time.
const RETRY_PAUSE: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(super) enum SnapshotThrottle {
    #[default]
    Idle,
    /// The values are those from when the disk became short during the snapshot.
    Sending {
        journal_bytes: u64,
        headroom_bytes: u64,
    },
    Failed(Instant),
}

impl SnapshotThrottle {
    /// Returns how many times publishers are charged for the bytes that they write to the journal.
    pub(super) fn update(&mut self, is_sending: bool, disk: Stage, written_bytes: u64) -> u64 {
        match (&*self, disk) {
            (Self::Failed(time), _) if time.elapsed() < RETRY_PAUSE => {}
            _ if !is_sending || disk == Stage::Normal => *self = Self::Idle,
            (
                &Self::Sending {
                    journal_bytes,
                    headroom_bytes,
                },
                _,
            ) => {
                return self.factor_after(written_bytes - journal_bytes, headroom_bytes);
            }
            (_, Stage::Blocking { headroom_bytes }) => {
                log::info(
                    "disk space is low while a snapshot is sent: fast publishers are throttled until it ends",
                    &[],
                );
                *self = Self::Sending {
                    journal_bytes: written_bytes,
                    headroom_bytes,
                };
            }
            (_, Stage::Throttling | Stage::Normal) => {}
        }
        0
    }

    fn factor_after(&mut self, kept_bytes: u64, headroom_bytes: u64) -> u64 {
        if kept_bytes >= headroom_bytes {
            log::warn(
                "the disk cannot keep the log until a snapshot is sent: add disk space, or reduce the largest backlog",
                &[],
            );
            *self = Self::Failed(Instant::now());
            return 0;
        }
        let steps = kept_bytes * STEPS_PER_HEADROOM / headroom_bytes;
        steps
            .checked_sub(1)
            .map_or(0, |halvings| 1 << halvings.min(RATE_HALVINGS_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_falls_until_the_snapshot_ends_or_cannot_fit() {
        let mut throttle = SnapshotThrottle::default();
        let disk = Stage::Blocking {
            headroom_bytes: 160,
        };
        for (is_sending, written_bytes, factor) in [
            (true, 1000, 0),
            (true, 1010, 1),
            (true, 1030, 4),
            (false, 1040, 0),
            (true, 2000, 0),
            (true, 2150, 16),
            (true, 2160, 0),
            (false, 2170, 0),
            (true, 3000, 0),
            (true, 3030, 0),
        ] {
            assert_eq!(
                throttle.update(is_sending, disk, written_bytes),
                factor,
                "{written_bytes}"
            );
        }
    }
}
