//! Flow control for *substreams*, which are the byte streams that share one connection between two
//! nodes, called a *trunk*. The sender enforces two limits.
//!
//! The first limit bounds the receiver's memory. Sent bytes are *unread* until the receiver reports
//! that it has read them. A substream's *window* is the number of unread bytes that it may have,
//! and its *credit* is the unused part of the window. The window consists of a reserved 32 KiB,
//! plus 1/32 of the free part of up to 32 MiB that are shared. Because of the reserved part,
//! stalled substreams never stop the others.
//!
//! The second limit shares the socket fairly. The *backlog* is the output that waits for the
//! socket. While the backlog is large, a substream may queue only one small frame at a time. A
//! quiet substream therefore waits for at most one such frame from each busy substream.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::frame::Output;

/// The unread bytes that every substream may have.
pub(super) const RESERVED_BYTES: usize = 32 << 10;
/// The further unread bytes that the substreams of a trunk share.
pub(super) const SHARED_BYTES: usize = 32 << 20;
/// The divisor that gives one substream's part of the free shared bytes.
const SHARE_DIVISOR: usize = 32;
/// The largest payload of a `Data` frame.
pub(super) const FRAME_BYTES_MAX: usize = 64 << 10;
/// With this much output waiting for the socket, each substream queues one frame at a time.
pub(super) const BACKLOG_BYTES: u64 = 256 << 10;
/// The largest payload of a `Data` frame while the backlog is at least [`BACKLOG_BYTES`].
pub(super) const QUANTUM_BYTES: usize = 16 << 10;
/// With this much output waiting for the socket, no substream may write.
const BACKLOG_BYTES_MAX: u64 = 8 << 20;
/// The maximum size of a substream's unread control messages. Exceeding it resets the substream.
pub(super) const CONTROL_BYTES_MAX: usize = 16 << 20;
/// The maximum number of substreams on one trunk. Further ones are reset.
pub(super) const SUBSTREAMS_MAX: usize = 1 << 20;

/// The part of [`SHARED_BYTES`] that each trunk of this process may use.
static USABLE_SHARED_BYTES: AtomicUsize = AtomicUsize::new(SHARED_BYTES);

/// Limits the unread bytes that the substreams of each trunk share, for a node with little memory.
pub fn limit_shared_bytes(bytes: usize) {
    USABLE_SHARED_BYTES.store(bytes.min(SHARED_BYTES), Relaxed);
}

/// Why a substream cannot write.
pub(super) enum WaitReason {
    /// The substream waits for the receiver to report bytes as read.
    Credit,
    /// The substream waits until the socket has accepted the output up to this position.
    SocketWrite(u64),
}

/// The flow control state of one substream's sender. In its methods, `shared_bytes_used` is how
/// much of [`SHARED_BYTES`] the whole trunk uses.
#[derive(Default)]
pub(super) struct Window {
    unread_bytes: usize,
    /// The position in the trunk's output at which this substream's last frame ends.
    pub(super) last_frame_end: u64,
    /// Whether flow control is turned off for this substream.
    pub(super) is_disabled: bool,
}

impl Window {
    /// The maximum payload of the next frame, which is at least one byte, or the reason to wait.
    pub(super) fn sendable_bytes(
        &self,
        shared_bytes_used: usize,
        output: &Output,
    ) -> Result<usize, WaitReason> {
        let free_bytes = USABLE_SHARED_BYTES
            .load(Relaxed)
            .saturating_sub(shared_bytes_used);
        let window_bytes = RESERVED_BYTES + free_bytes / SHARE_DIVISOR;
        let credit = window_bytes.saturating_sub(self.unread_bytes);
        let backlog = output.end_position() - output.sent_position;
        if self.is_disabled {
            Ok(FRAME_BYTES_MAX)
        } else if credit == 0 {
            Err(WaitReason::Credit)
        } else if backlog < BACKLOG_BYTES {
            Ok(credit.min(FRAME_BYTES_MAX))
        } else if self.last_frame_end > output.sent_position {
            // This substream's previous frame has not been sent yet.
            Err(WaitReason::SocketWrite(self.last_frame_end))
        } else if backlog < BACKLOG_BYTES_MAX {
            Ok(credit.min(QUANTUM_BYTES))
        } else {
            // Wait until the backlog has fallen to half of its limit.
            Err(WaitReason::SocketWrite(
                output.end_position() - BACKLOG_BYTES_MAX / 2,
            ))
        }
    }

    pub(super) fn consume(&mut self, bytes: usize, shared_bytes_used: &mut usize) {
        self.set_unread(self.unread_bytes + bytes, shared_bytes_used);
    }

    pub(super) fn add_credit(&mut self, bytes: usize, shared_bytes_used: &mut usize) {
        self.set_unread(self.unread_bytes.saturating_sub(bytes), shared_bytes_used);
    }

    fn set_unread(&mut self, unread_bytes: usize, shared_bytes_used: &mut usize) {
        *shared_bytes_used -= self.unread_bytes.saturating_sub(RESERVED_BYTES);
        *shared_bytes_used += unread_bytes.saturating_sub(RESERVED_BYTES);
        self.unread_bytes = unread_bytes;
    }
}

/// Whether the receiver should now report the `read_bytes` that it has read since its last report.
///
/// A sender without credit has at least [`RESERVED_BYTES`] unread, so it always gets a report by
/// the time that the receiver's buffer is empty. While the buffer still has data, a higher
/// threshold reduces the number of reports.
pub(super) fn is_credit_due(read_bytes: usize, is_buffer_empty: bool) -> bool {
    let threshold = if is_buffer_empty {
        RESERVED_BYTES
    } else {
        4 * RESERVED_BYTES
    };
    read_bytes >= threshold
}
