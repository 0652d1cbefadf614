//! How the messages that links hold count toward the memory alarm.
//!
//! Every stalled link can hold a message of any size. Blocking publishers frees none of that memory,
//! and can block the links' own destinations for good.

use std::sync::atomic::{AtomicU64, Ordering};

use super::alarms::IgnoredAlarm;
use crate::driver::Node;

/// The size of the messages that links hold or have asked for. Like the watermark, it covers the
/// whole process.
pub static HELD_BYTES: AtomicU64 = AtomicU64::new(0);

/// A held message can also be in the buffers of its source and of its destination.
const COPIES: u64 = 3;
/// A lower watermark is a way to block all publishers.
pub(super) const WATERMARK_BYTES_MIN: u64 = 16 << 20;

pub fn held_bytes() -> u64 {
    HELD_BYTES.load(Ordering::Relaxed)
}

/// Returns the alarm that must not block links. If their own messages cause the memory alarm, only
/// forwarding those can end it.
pub fn ignored_alarm(node: &Node) -> IgnoredAlarm {
    if node.blocked_reason().is_none() {
        return IgnoredAlarm::None;
    }
    let usage = node.alarms.usage();
    let link_bytes = link_bytes(usage.memory_limit);
    if link_bytes > usage.memory_used.saturating_sub(usage.memory_limit) {
        IgnoredAlarm::Memory
    } else {
        IgnoredAlarm::None
    }
}

/// Estimates the most memory that the held messages use, or returns 0 if none of it is exempt.
pub(super) fn link_bytes(watermark: u64) -> u64 {
    if watermark < WATERMARK_BYTES_MIN {
        return 0;
    }
    COPIES * held_bytes()
}
