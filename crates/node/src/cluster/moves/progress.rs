//! The time limit for the steps of a move whose duration depends on the amount of data.

use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

/// How often progress is checked, and how often a successor reports it.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `work`, and fails if the value of `progress` stays the same for [`STALL_TIMEOUT`].
pub(super) async fn unless_stalled<T>(
    progress: impl Fn() -> u64,
    work: impl Future<Output = T>,
) -> io::Result<T> {
    unless_stalled_for(STALL_TIMEOUT, progress, work).await
}

/// As [`unless_stalled`], with another time limit.
pub(super) async fn unless_stalled_for<T>(
    time_limit: Duration,
    progress: impl Fn() -> u64,
    work: impl Future<Output = T>,
) -> io::Result<T> {
    let mut work = pin!(work);
    let mut last_value = progress();
    // Intervals are counted, so a pause of this process does not count against another node.
    let mut stalled_for = Duration::ZERO;
    while stalled_for < time_limit {
        if let Ok(result) = timeout(CHECK_INTERVAL, &mut work).await {
            return Ok(result);
        }
        stalled_for += CHECK_INTERVAL;
        let value = progress();
        if value != last_value {
            last_value = value;
            stalled_for = Duration::ZERO;
        }
    }
    let reason = format!("no progress for {} seconds", time_limit.as_secs());
    Err(io::Error::new(io::ErrorKind::TimedOut, reason))
}
