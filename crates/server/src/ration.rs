//! Lines of the log that strangers can cause: so many a second, the rest is left out.

use parking_lot::Mutex;

/// The last second of uptime in which lines were asked for, and how many.
#[derive(Default)]
pub(crate) struct Ration(Mutex<(u64, u32)>);

impl Ration {
    /// Whether one more may be written now.
    pub(crate) fn take(&self, uptime_ms: u64) -> bool {
        let mut taken = self.0.lock();
        let second = uptime_ms / 1000;
        let before = if taken.0 == second { taken.1 } else { 0 };
        *taken = (second, before.saturating_add(1));
        before < LINES_A_SECOND
    }
}

const LINES_A_SECOND: u32 = 10;
