//! Flow control for substreams. The sender enforces these limits, for each direction.
//!
//! A substream's *unread* bytes are those that the receiver has not yet reported as read. Each
//! substream may have 32 KiB of them. Beyond that, a trunk's substreams share 32 MiB, of which each
//! may take a 32nd of what is free. So stalled substreams never stop the others, an idle one holds
//! nothing of the shared part, and a trunk buffers at most 32 MiB plus 32 KiB for each substream.
//!
//! While the socket is full, the substreams take turns, so a quiet one waits for at most one turn
//! of each busy one.
//!
//! A *trunk* is a connection between two nodes, and its *substreams* are the byte streams that
//! share it. The *backlog* is the output that waits for the socket. A *turn* is one frame of at
//! most [`QUANTUM_BYTES`], which the socket must accept before that substream may queue another.

use super::frame::Output;

/// The unread bytes that every substream may have.
pub(super) const RESERVED_BYTES: usize = 32 << 10;
/// The further unread bytes that the substreams of a trunk share.
pub(super) const SHARED_BYTES: usize = 32 << 20;
/// The divisor that gives one substream's part of the free shared bytes.
const SHARES: usize = 32;
/// The largest payload of a `Data` frame.
pub(super) const FRAME_BYTES_MAX: usize = 64 << 10;
/// With this much output waiting for the socket, substreams take turns of [`QUANTUM_BYTES`].
pub(super) const BACKLOG_BYTES: u64 = 256 << 10;
pub(super) const QUANTUM_BYTES: usize = 16 << 10;
/// With this much output waiting for the socket, no substream may write.
const BACKLOG_BYTES_MAX: u64 = 8 << 20;
/// The maximum size of a substream's unread control messages. Exceeding it resets the substream.
pub(super) const CONTROL_BYTES_MAX: usize = 16 << 20;
/// The most substreams on one trunk. Further ones are reset.
pub(super) const SUBSTREAMS_MAX: usize = 1 << 20;

/// Why a substream cannot write.
pub(super) enum WaitReason {
    /// The substream waits for the receiver to report bytes as read.
    Credit,
    /// The substream waits until the socket has accepted the output up to this position.
    SocketWrite(u64),
}

/// The flow control state of one substream's sender. In its methods, `shared` is how much of
/// [`SHARED_BYTES`] the whole trunk uses.
#[derive(Default)]
pub(super) struct Window {
    unread: usize,
    /// The position in the trunk's output at which this substream's last frame ends.
    pub(super) last_frame_end: u64,
    /// Whether flow control is turned off for this substream.
    pub(super) is_disabled: bool,
}

impl Window {
    /// The maximum payload of the next frame, which is at least one byte, or the reason to wait.
    pub(super) fn sendable_bytes(
        &self,
        shared: usize,
        output: &Output,
    ) -> Result<usize, WaitReason> {
        let size = RESERVED_BYTES + SHARED_BYTES.saturating_sub(shared) / SHARES;
        let credit = size.saturating_sub(self.unread);
        let backlog = output.end_position() - output.sent_position;
        if self.is_disabled {
            Ok(FRAME_BYTES_MAX)
        } else if credit == 0 {
            Err(WaitReason::Credit)
        } else if backlog < BACKLOG_BYTES {
            Ok(credit.min(FRAME_BYTES_MAX))
        } else if self.last_frame_end > output.sent_position {
            // The frame of this substream's previous turn has not been sent yet.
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

    pub(super) fn consume(&mut self, bytes: usize, shared: &mut usize) {
        self.set_unread(self.unread + bytes, shared);
    }

    pub(super) fn add_credit(&mut self, bytes: usize, shared: &mut usize) {
        self.set_unread(self.unread.saturating_sub(bytes), shared);
    }

    fn set_unread(&mut self, unread: usize, shared: &mut usize) {
        *shared -= self.unread.saturating_sub(RESERVED_BYTES);
        *shared += unread.saturating_sub(RESERVED_BYTES);
        self.unread = unread;
    }
}

/// Whether the receiver reports the bytes that it has read. A sender without credit has at least
/// [`RESERVED_BYTES`] unread, so it gets a report once those are read.
pub(super) fn is_credit_due(read_bytes: usize, is_buffer_empty: bool) -> bool {
    let threshold = if is_buffer_empty {
        RESERVED_BYTES
    } else {
        4 * RESERVED_BYTES
    };
    read_bytes >= threshold
}
