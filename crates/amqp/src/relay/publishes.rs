//! The publishes of one channel that the relay keeps, in order to send them to the next leader
//! after a crash. Publishes are numbered from 1 in the order of their arrival.

use super::content::ExpectedFrame;
use super::frame_log::FrameLog;
use crate::frame::Frame;

#[derive(Debug, Default)]
pub(super) struct Publishes {
    /// The latest publishes, each with its position in the client's input. A publish that was too
    /// large to keep has no bytes.
    pub(super) log: FrameLog<u64>,
    /// The type of frame that must come next on the channel.
    expected_frame: ExpectedFrame,
    /// Whether the incomplete message is too large to keep.
    is_discarding: bool,
    /// The number of the last complete publish.
    pub(super) received: u64,
    /// The number of the last publish that is known to be executed.
    pub(super) executed: u64,
}

/// The error for a frame that is out of place in a publish.
pub(super) struct UnexpectedFrame;

impl Publishes {
    /// Continues after `count` publishes, which were all executed.
    pub(super) fn resume_after(count: u64) -> Self {
        Self {
            received: count,
            executed: count,
            ..Self::default()
        }
    }

    /// Keeps a frame of a publish.
    #[inline]
    pub(super) fn add_frame(
        &mut self,
        frame: Frame<'_>,
        bytes: &[u8],
        position: u64,
    ) -> Result<(), UnexpectedFrame> {
        let Some(expected) = self.expected_frame.next_after(frame) else {
            return Err(UnexpectedFrame);
        };
        self.expected_frame = expected;
        if !self.is_discarding {
            self.log.append(bytes);
        }
        if expected == ExpectedFrame::Method {
            self.log.finish_message(position);
            self.received += 1;
            self.is_discarding = false;
        }
        Ok(())
    }

    #[inline]
    pub(super) fn has_incomplete_message(&self) -> bool {
        self.expected_frame != ExpectedFrame::Method
    }

    /// Discards the frames of the incomplete message. The message still gets a publish number.
    pub(super) fn discard_incomplete(&mut self) {
        if self.log.incomplete_bytes() > 0 {
            self.log.discard_incomplete();
            self.is_discarding = true;
        }
    }

    /// The number of the last publish that is no longer kept.
    pub(super) fn last_dropped(&self) -> u64 {
        self.received - self.log.count()
    }

    pub(super) fn drop_through(&mut self, number: u64) {
        self.log
            .remove_first(number.saturating_sub(self.last_dropped()));
    }

    /// Drops the publishes before `number`, and returns the frames of that one if they are kept.
    pub(super) fn skip_to(&mut self, number: u64) -> Option<&[u8]> {
        self.drop_through(number.saturating_sub(1));
        let (_, frames) = self.log.iter().next()?;
        let first_kept = self.last_dropped() + 1;
        (first_kept == number && !frames.is_empty()).then_some(frames)
    }

    /// Whether a message that may have to be sent again was too large to keep.
    pub(super) fn has_discarded_message(&self) -> bool {
        self.is_discarding || self.log.iter().any(|(_, frames)| frames.is_empty())
    }
}
