//! A queue of a client's messages as they were received, in one buffer.
//!
//! The relay keeps these frames to send them again after a leader's crash. A *message* here is a
//! request or a publish with its content, and `T` is the caller's data about it.

use std::collections::VecDeque;

use bytes::{Buf as _, BytesMut};

/// Complete messages, each with a `T`, followed by the frames of at most one incomplete message.
#[derive(Debug)]
pub(super) struct FrameLog<T> {
    bytes: BytesMut,
    /// The length and the `T` of each complete message.
    items: VecDeque<(usize, T)>,
    incomplete_bytes: usize,
}

impl<T> Default for FrameLog<T> {
    fn default() -> Self {
        Self {
            bytes: BytesMut::new(),
            items: VecDeque::new(),
            incomplete_bytes: 0,
        }
    }
}

impl<T> FrameLog<T> {
    /// Adds a frame to the incomplete message.
    #[inline]
    pub(super) fn append(&mut self, frame: &[u8]) {
        self.bytes.extend_from_slice(frame);
        self.incomplete_bytes += frame.len();
    }

    /// Completes the incomplete message.
    #[inline]
    pub(super) fn finish_message(&mut self, item: T) {
        let length = std::mem::take(&mut self.incomplete_bytes);
        self.items.push_back((length, item));
    }

    /// Adds the complete messages at the start of `bytes` in one copy, and returns their total
    /// length. `parse_next` returns the length and the `T` of the first message in its argument, or
    /// `None` to stop. The log must not end with an incomplete message.
    #[inline]
    pub(super) fn append_messages(
        &mut self,
        bytes: &[u8],
        mut parse_next: impl FnMut(&[u8]) -> Option<(usize, T)>,
    ) -> usize {
        let mut end = 0;
        while let Some((length, item)) = bytes.get(end..).and_then(&mut parse_next) {
            self.items.push_back((length, item));
            end += length;
        }
        self.bytes
            .extend_from_slice(bytes.get(..end).unwrap_or_default());
        end
    }

    pub(super) fn discard_incomplete(&mut self) {
        let complete_length = self.bytes.len() - self.incomplete_bytes;
        self.incomplete_bytes = 0;
        // Copying, unlike truncating, frees the memory of the discarded frames.
        self.bytes = BytesMut::from(self.bytes.get(..complete_length).unwrap_or_default());
    }

    /// Removes up to `count` of the oldest messages.
    pub(super) fn remove_first(&mut self, count: u64) {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let removed = self.items.drain(..count.min(self.items.len()));
        self.bytes.advance(removed.map(|(length, _)| length).sum());
    }

    /// The complete messages, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&T, &[u8])> {
        let mut rest = &*self.bytes;
        self.items.iter().map_while(move |(length, item)| {
            let (frames, others) = rest.split_at_checked(*length)?;
            rest = others;
            Some((item, frames))
        })
    }

    pub(super) fn items_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.items.iter_mut().map(|(_, item)| item)
    }

    pub(super) fn incomplete_frames(&self) -> &[u8] {
        let start = self.bytes.len() - self.incomplete_bytes;
        self.bytes.get(start..).unwrap_or_default()
    }

    /// The number of complete messages.
    pub(super) fn count(&self) -> u64 {
        self.items.len() as u64
    }

    /// The memory of the complete messages.
    #[inline]
    pub(super) fn complete_bytes(&self) -> usize {
        self.bytes.len() - self.incomplete_bytes + self.items.len() * size_of::<(usize, T)>()
    }

    #[inline]
    pub(super) fn incomplete_bytes(&self) -> usize {
        self.incomplete_bytes
    }

    /// Frees the buffers if they are empty.
    pub(super) fn shrink(&mut self) {
        if self.bytes.is_empty() && self.items.is_empty() {
            *self = Self::default();
        }
    }
}
