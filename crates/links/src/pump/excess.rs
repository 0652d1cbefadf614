//! The memory that links share for deliveries that exceed their own limit.
//!
//! RabbitMQ closes a connection that is not read for 30 seconds, and counts that against the
//! delivery limit of every unacknowledged message. So a link reads all that it has asked for.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::task::Context;

/// The links may together use the memory watermark divided by this number. They must not raise the
/// memory alarm, which would block their own destinations.
const WATERMARK_DIVISOR: u64 = 8;
/// The divisor for a link with `src-disconnects-max`. Such a link can afford few lost connections,
/// so it keeps reading after the others have stopped.
const RESERVE_WATERMARK_DIVISOR: u64 = 4;

/// The sum for all links. Like the watermark, it covers the whole process.
static TOTAL_BYTES: AtomicU64 = AtomicU64::new(0);

/// One link's part of the total.
#[derive(Default)]
pub(super) struct SharedMemoryUsage {
    bytes: u64,
}

impl SharedMemoryUsage {
    pub(super) fn set(&mut self, bytes: u64) {
        if bytes != self.bytes {
            // If the size has fallen, the difference wraps around, and adding it lowers the total.
            TOTAL_BYTES.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
            self.bytes = bytes;
        }
    }

    /// Whether the link may read more: it is within its own limit, or the shared memory has room.
    pub(super) fn has_capacity(&self, cx: &Context) -> bool {
        if self.bytes == 0 {
            return true;
        }
        let divisor = match &cx.spec.rewrite.import_into {
            Some(target) if target.disconnects_max.is_some() => RESERVE_WATERMARK_DIVISOR,
            Some(_) | None => WATERMARK_DIVISOR,
        };
        TOTAL_BYTES.load(Ordering::Relaxed)
            < cx.connect_context.node.alarms.usage().memory_limit / divisor
    }
}

impl Drop for SharedMemoryUsage {
    fn drop(&mut self) {
        self.set(0);
    }
}
