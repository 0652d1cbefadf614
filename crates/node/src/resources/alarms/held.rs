//! The state of a connection whose next publish would reach a blocked backlog (ADR 0022).
//!
//! Such a publish is *held*: it stays in the connection's input, and the socket is not read.
//!
//! ```text
//!           hold            allow_retry             end_retry
//! NOT_HELD ──────▶ WAITING ─────────────▶ RETRYING ──────────▶ NOT_HELD
//!                     ▲──────── hold ────────┘
//! ```
//! The connection counts as blocked during a retry, so a failed retry is invisible to its client.
//! Only the connection's task changes this state.

use std::sync::atomic::Ordering;

use super::{Alarms, FlowControl};

const NOT_HELD: u8 = 0;
const WAITING: u8 = 1;
const RETRYING: u8 = 2;

/// A connection may always hold this much, which is about what the connection itself takes.
const FREE_BYTES: u32 = 8 << 10;
/// A connection that holds more than this has a large message or an open transaction. Such
/// connections get only half of the limit, so that they leave room for the others.
const LARGE_BYTES: u32 = 256 << 10;

impl FlowControl {
    /// Records that the connection's next publish must wait for a backlog.
    pub fn hold(&self) {
        self.is_publisher.store(true, Ordering::Relaxed);
        self.hold_state.store(WAITING, Ordering::Relaxed);
    }

    /// Whether a backlog or a quota blocks the connection.
    pub fn is_held(&self) -> bool {
        self.hold_state.load(Ordering::Relaxed) != NOT_HELD
    }

    /// Whether a held publish must not be tried again yet.
    pub fn awaits_retry(&self) -> bool {
        self.hold_state.load(Ordering::Relaxed) == WAITING
    }

    /// Lets a held publish be tried again.
    pub fn allow_retry(&self) {
        if self.awaits_retry() {
            self.hold_state.store(RETRYING, Ordering::Relaxed);
        }
    }

    /// Ends the hold after waiting input was executed, unless a publish was held again.
    pub fn end_retry(&self) {
        if !self.awaits_retry() {
            self.hold_state.store(NOT_HELD, Ordering::Relaxed);
        }
    }

    /// Records that the connection no longer publishes on this node.
    pub fn reset(&self) {
        self.is_publisher.store(false, Ordering::Relaxed);
        self.is_blocked.store(false, Ordering::Relaxed);
        self.hold_state.store(NOT_HELD, Ordering::Relaxed);
    }
}

impl Alarms {
    /// Records the size of a blocked connection's input. Returns false if the node cannot keep it.
    ///
    /// All such input is limited to a tenth of the memory watermark, and to half of
    /// `assembling_bytes_max`, which other publishers need for their incomplete messages.
    pub fn reserve_held_bytes(
        &self,
        flow: &FlowControl,
        bytes: u64,
        assembling_bytes_max: u64,
    ) -> bool {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let reserved = flow.held_bytes.load(Ordering::Relaxed);
        if bytes <= reserved.max(FREE_BYTES) {
            return true;
        }
        let mut limit = assembling_bytes_max / 2;
        if let watermark @ 1.. = self.usage().memory_limit {
            limit = limit.min(watermark / 10);
        }
        if bytes > LARGE_BYTES {
            limit /= 2;
        }
        let add =
            |total: u64| Some(total + u64::from(bytes - reserved)).filter(|sum| *sum <= limit);
        let fits = self
            .held_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .is_ok();
        if fits {
            flow.held_bytes.store(bytes, Ordering::Relaxed);
        }
        fits
    }

    /// Frees what [`Alarms::reserve_held_bytes`] has reserved for the connection.
    pub fn release_held_bytes(&self, flow: &FlowControl) {
        let bytes = flow.held_bytes.load(Ordering::Relaxed);
        if bytes > 0 {
            flow.held_bytes.store(0, Ordering::Relaxed);
            self.held_bytes.fetch_sub(bytes.into(), Ordering::Relaxed);
        }
    }
}
