//! The few conversions between counts, times and fractions, kept in one place.

use std::time::Duration;

#[expect(
    clippy::cast_precision_loss,
    reason = "figures are shown with three digits"
)]
/// Converts a count to a float. Counts stay far below 2^53, so the result is exact.
pub(crate) fn to_f64(count: u64) -> f64 {
    count as f64
}

/// Converts a duration to nanoseconds, saturating at about 584 years.
pub(crate) fn to_nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts a `usize` to a `u64`, which is lossless on every supported platform.
pub(crate) fn to_u64(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

/// Converts a `u64` to a `usize`, saturating at the maximum.
pub(crate) fn to_usize(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// Divides `part` by `whole`, or returns 0 if `whole` is not positive.
pub(crate) fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { part / whole } else { 0.0 }
}
