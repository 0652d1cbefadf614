//! Finds virtual hosts that are locked for most of the time.
//!
//! A virtual host executes all commands under one lock, which limits its throughput.

use std::collections::VecDeque;
use std::time::Duration;

use menzil_model::text_of;

use super::Host;
use super::finding::{Finding, Kind};
use super::report::Report;
use super::words::quoted;

const WINDOW_SECONDS: u64 = 60;
const LOCKED_PERCENT_MAX: u128 = 70;

#[derive(Default)]
pub(super) struct LockCheck {
    /// The samples of the last [`WINDOW_SECONDS`], and the one before them.
    samples: VecDeque<Sample>,
}

struct Sample {
    uptime_seconds: u64,
    total_lock_time: Duration,
}

impl LockCheck {
    pub(super) fn examine(&mut self, host: &Host<'_>, report: &mut Report) {
        if let Some(percent) = self.observe(host.shard.total_lock_time(), host.now)
            && percent > LOCKED_PERCENT_MAX
        {
            let name = text_of(host.shard.name.as_bytes());
            let text = format!(
                "Virtual host {} was busy for {percent}% of the last minute. It executes one \
                 command at a time, so it is near the limit of its throughput.",
                quoted(&name)
            );
            let fix = "Check that the node has idle processors, and fix any finding about routing \
                       or churn. Then create another virtual host with \
                       `menzil ctl add_vhost NAME`, and move independent applications to it.";
            let finding = Finding::new(Kind::BusyVhost, &name, text, fix.to_owned());
            report.add(host.audience(), finding);
        }
    }

    /// Adds a sample. Returns the percentage of the window for which the lock was held, or `None`
    /// if the samples do not yet cover the window.
    fn observe(&mut self, total_lock_time: Duration, now: u64) -> Option<u128> {
        self.samples.push_back(Sample {
            uptime_seconds: now,
            total_lock_time,
        });
        let start = self
            .samples
            .iter()
            .rposition(|sample| sample.uptime_seconds + WINDOW_SECONDS <= now)?;
        self.samples.drain(..start);
        let first = self.samples.front()?;
        let locked = total_lock_time.saturating_sub(first.total_lock_time);
        let elapsed = Duration::from_secs(now - first.uptime_seconds);
        Some(100 * locked.min(elapsed).as_millis() / elapsed.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentage_covers_the_last_minute() {
        let mut check = LockCheck::default();
        let mut observe = |locked, now| check.observe(Duration::from_secs(locked), now);
        assert_eq!(observe(100, 200), None);
        assert_eq!(observe(130, 230), None);
        assert_eq!(observe(145, 260), Some(75));
        assert_eq!(observe(145, 290), Some(25));
        // The total starts again when the node becomes the leader once more.
        assert_eq!(observe(1, 320), Some(0));
        assert_eq!(check.samples.len(), 3);
    }
}
