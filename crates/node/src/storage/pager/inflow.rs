//! Finds out whether pausing publishers lets the writer catch up.
//!
//! Dead letters are paged too, and a retry loop can supply them without any publisher. Publishers
//! would then wait for ever. If messages keep arriving during a pause, it is therefore *waived* for
//! a moment, and then tested again.

use std::time::{Duration, Instant};

use super::WRITE_AT_BYTES;

/// How long each phase lasts.
const PHASE_TIME: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Inflow {
    /// The current phase with its start, or `None` while the writer keeps up.
    phase: Option<(Phase, Instant)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Publishers finish the input that they have read.
    Settling,
    /// It has the total of the stored bytes at its start.
    Measuring(u64),
    Waived,
}

impl Inflow {
    /// Takes the total of the bytes that were ever stored, and returns whether the pause is waived.
    pub(super) fn update(&mut self, now: Instant, is_behind: bool, stored_bytes: u64) -> bool {
        let next = match self.phase {
            _ if !is_behind => None,
            Some((phase, start)) if now < start + PHASE_TIME => return phase == Phase::Waived,
            None | Some((Phase::Waived, _)) => Some(Phase::Settling),
            Some((Phase::Measuring(before), _)) if stored_bytes - before > WRITE_AT_BYTES => {
                Some(Phase::Waived)
            }
            Some((Phase::Measuring(before), _)) => Some(Phase::Measuring(before)),
            Some((Phase::Settling, _)) => Some(Phase::Measuring(stored_bytes)),
        };
        self.phase = next.map(|phase| (phase, now));
        next == Some(Phase::Waived)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the phases in which the pause is waived, given the MiB that are stored before each.
    fn waived_phases(added_mib: &[u64]) -> Vec<u32> {
        let start = Instant::now();
        let mut inflow = Inflow::default();
        let mut stored_bytes = 0;
        let mut waived = Vec::new();
        for (number, mib) in (0..).zip(added_mib) {
            stored_bytes += mib << 20;
            if inflow.update(start + number * PHASE_TIME, true, stored_bytes) {
                waived.push(number);
            }
        }
        waived
    }

    #[test]
    fn only_messages_that_arrive_during_a_pause_waive_it() {
        assert!(waived_phases(&[50, 50, 0, 0, 0, 0, 0]).is_empty());
        assert_eq!(waived_phases(&[50, 50, 0, 1, 50, 50, 0, 0]), [3]);
        assert_eq!(waived_phases(&[1; 9]), [2, 5, 8]);
    }
}
