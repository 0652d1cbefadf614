//! Slows down the fastest publishers while a snapshot is sent from a nearly full disk (ADR 0022).
//!
//! The journal must keep everything that is written until the follower has the snapshot, even messages
//! that have been consumed. Under steady traffic, the follower could otherwise never catch up.
//! A checkpoint has the same effect until it ends, but only the last segments before the alarm matter.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_core::Stage;

use crate::driver::Node;
use crate::driver::checkpointer::is_in_last_segments;

/// The rate is halved each time that the journal has written this fraction of the headroom.
const STEPS_PER_HEADROOM: u64 = 32;
const RATE_HALVINGS_MAX: u64 = 8;
/// Throttling outlasts a snapshot, while the follower reads the log or asks for another snapshot.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);
/// After this time at the lowest rate, throttling is given up for `RETRY_PAUSE`.
const LOWEST_RATE_TIME_MAX: Duration = Duration::from_mins(3);
const RETRY_PAUSE: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(super) struct SnapshotThrottle {
    period: Option<Period>,
    failed_at: Option<Instant>,
}

struct Period {
    /// The journal's total and the headroom when the period began.
    written_bytes: u64,
    headroom_bytes: u64,
    last_sending_at: Instant,
    lowest_rate_since: Option<Instant>,
}

impl SnapshotThrottle {
    /// Applies the latest reading.
    pub(super) fn check(&mut self, node: &Node) {
        let alarms = &node.alarms;
        let is_sending = alarms.snapshot_count.load(Ordering::Relaxed) > 0;
        let disk = alarms.pressure.lock().disk;
        let written_bytes = node.journal.counters().bytes;
        let mut factor = self.update(Instant::now(), is_sending, disk, written_bytes);
        if alarms.is_checkpointing.load(Ordering::Relaxed) && is_in_last_segments(node) {
            factor = factor.max(1);
        }
        alarms.own_charge_factor.store(factor, Ordering::Relaxed);
    }

    /// Returns how many times publishers are charged for the bytes that they write to the journal.
    fn update(&mut self, now: Instant, is_sending: bool, disk: Stage, written_bytes: u64) -> u64 {
        if is_sending {
            self.record_sending(now, disk, written_bytes);
        }
        self.period.take_if(|period| {
            disk == Stage::Normal || now - period.last_sending_at >= CATCH_UP_TIME
        });
        let Some(period) = &mut self.period else {
            return 0;
        };
        let steps =
            (written_bytes - period.written_bytes) * STEPS_PER_HEADROOM / period.headroom_bytes;
        if steps > RATE_HALVINGS_MAX
            && now - *period.lowest_rate_since.get_or_insert(now) >= LOWEST_RATE_TIME_MAX
        {
            log::warn(
                "the disk cannot keep the log until a snapshot is sent: add disk space, or reduce the largest backlog",
                &[],
            );
            self.period = None;
            self.failed_at = Some(now);
            return 0;
        }
        steps
            .checked_sub(1)
            .map_or(0, |halvings| 1 << halvings.min(RATE_HALVINGS_MAX))
    }

    fn record_sending(&mut self, now: Instant, disk: Stage, written_bytes: u64) {
        if let Some(period) = &mut self.period {
            period.last_sending_at = now;
        } else if let Stage::Blocking { headroom_bytes } = disk
            && self.failed_at.is_none_or(|time| now - time >= RETRY_PAUSE)
        {
            log::info(
                "disk space is low while a snapshot is sent: fast publishers are throttled until it ends",
                &[],
            );
            self.period = Some(Period {
                written_bytes,
                headroom_bytes,
                last_sending_at: now,
                lowest_rate_since: None,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_falls_until_the_snapshots_end_or_take_too_long() {
        let mut throttle = SnapshotThrottle::default();
        let disk = Stage::Blocking {
            headroom_bytes: 320,
        };
        let start = Instant::now();
        for (seconds, is_sending, written_bytes, factor) in [
            (0, true, 1000, 0),
            (1, true, 1010, 1),
            (5, false, 1030, 4),
            (11, false, 1040, 0),
            (20, true, 2000, 0),
            (30, true, 2150, 256),
            (210, true, 2160, 0),
            (300, true, 3000, 0),
            (810, true, 4000, 0),
            (811, true, 4020, 2),
        ] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(
                throttle.update(now, is_sending, disk, written_bytes),
                factor,
                "{seconds}"
            );
        }
    }
}
