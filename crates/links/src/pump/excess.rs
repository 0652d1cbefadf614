//! The memory that links share for deliveries that exceed their own limit.
//!
//! RabbitMQ closes a connection that is not read for 30 seconds, and counts that against the
//! delivery limit of every unacknowledged message. So a link reads all that it has asked for.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::task::Context;
use crate::window::BYTES_MAX;

/// The links may together use the memory watermark divided by this number. They must not raise the
/// memory alarm, which would block their own destinations.
const WATERMARK_DIVISOR: u64 = 8;
/// The divisor for a link with `src-disconnects-max`. Such a link can afford few lost connections,
/// so it keeps reading after the others have stopped.
const RESERVE_WATERMARK_DIVISOR: u64 = 4;

/// What a link may always hold from Menzil. It can be small, because such a link may stop reading.
const MENZIL_OWN_BYTES: u64 = 128 << 10;

/// The sums for links from Menzil and from other brokers. They are separate, so that the former
/// never stop the latter. Like the watermark, they cover the whole process.
static MENZIL_TOTAL_BYTES: AtomicU64 = AtomicU64::new(0);
static OTHER_TOTAL_BYTES: AtomicU64 = AtomicU64::new(0);

/// One link's part of the total.
#[derive(Default)]
pub(super) struct SharedMemoryUsage {
    bytes: u64,
    is_from_menzil: bool,
}

impl SharedMemoryUsage {
    /// Records the size of the link's window.
    pub(super) fn set(&mut self, window_bytes: u64, is_from_menzil: bool) {
        let own_bytes = if is_from_menzil {
            MENZIL_OWN_BYTES
        } else {
            BYTES_MAX
        };
        let bytes = window_bytes.saturating_sub(own_bytes);
        if bytes != self.bytes {
            self.total().fetch_sub(self.bytes, Ordering::Relaxed);
            self.bytes = bytes;
            self.is_from_menzil = is_from_menzil;
            self.total().fetch_add(bytes, Ordering::Relaxed);
        }
    }

    fn total(&self) -> &'static AtomicU64 {
        if self.is_from_menzil {
            &MENZIL_TOTAL_BYTES
        } else {
            &OTHER_TOTAL_BYTES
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
        self.total().load(Ordering::Relaxed)
            < cx.connect_context.node.alarms.usage().memory_limit / divisor
    }
}

impl Drop for SharedMemoryUsage {
    fn drop(&mut self) {
        self.set(0, self.is_from_menzil);
    }
}
