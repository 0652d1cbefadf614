//! The send buffer of a connection, for any protocol. Small frames share one growing buffer, and
//! large body parts are shared with the message. Both are kept in sending order.
//!
//! Each delivery uses some of its connection's flow-control *credit*, which limits how much the
//! shard may buffer. The outbox reports that credit as returned once the delivery has been sent.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::Bytes;

use menzil_model::wire::Writer;

/// Bytes that are encoded but not yet sent.
///
/// Invariant: `pending_bytes` is the total length of `parts` and `tail`, minus `sent`. `sent` is
/// the number of bytes already sent from the first part, or from `tail` if there are no parts.
#[derive(Debug, Default)]
pub struct Outbox {
    /// The completed buffers and shared body parts, in sending order.
    parts: VecDeque<Bytes>,
    /// The buffer that new frames are appended to. It is sent after `parts`.
    tail: Vec<u8>,
    sent: usize,
    pending_bytes: usize,
    /// The total number of bytes sent.
    sent_bytes_total: u64,
    /// The credit of the deliveries that are not fully sent, in sending order.
    credits: VecDeque<PendingFlowCredit>,
}

/// Bytes moved out of a connection's [`Outbox`] for sending, so that other threads can write to the
/// outbox meanwhile.
#[derive(Debug, Default)]
pub struct SendBuffer(Outbox);

impl SendBuffer {
    /// Bytes that are not sent yet.
    pub fn pending_bytes(&self) -> usize {
        self.0.pending_bytes
    }

    /// Appends the next bytes to send to `slices`.
    pub fn transmit<'a>(&'a self, slices: &mut Vec<IoSlice<'a>>) {
        self.0.slices(slices);
    }

    /// Returns the pending bytes if they are contiguous.
    #[inline]
    pub fn contiguous(&self) -> Option<&[u8]> {
        let Self(outbox) = self;
        if !outbox.parts.is_empty() {
            return None;
        }
        outbox.tail.get(outbox.sent..)
    }

    /// Records that `count` bytes were sent. Returns the flow-control credit, in bytes, of the
    /// deliveries that are now fully sent.
    pub fn advance(&mut self, count: usize) -> u64 {
        self.0.advance(count)
    }

    /// Frees the buffers if nothing is pending.
    pub fn shrink(&mut self) {
        self.0.shrink();
    }

    /// Moves the unsent bytes of `outbox` into this buffer, if all earlier bytes have been sent.
    pub fn take_over(&mut self, outbox: &mut Outbox) {
        if self.0.pending_bytes > 0 || outbox.pending_bytes == 0 {
            return;
        }
        // The outbox gets the empty buffers for reuse, and keeps its output position, which is the
        // total number of bytes written to it.
        let end = outbox.end();
        std::mem::swap(&mut self.0, outbox);
        outbox.sent_bytes_total = end;
    }
}

/// The flow-control credit of some deliveries, which is returned once the output up to position
/// `end` has been sent.
#[derive(Clone, Copy, Debug)]
struct PendingFlowCredit {
    start: u64,
    end: u64,
    bytes: u64,
}

impl Outbox {
    /// Appends the bytes that the closure writes.
    #[inline]
    pub fn write(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let before = self.tail.len();
        write(&mut self.tail);
        self.pending_bytes += self.tail.len() - before;
    }

    /// Appends `part`, without copying unless it is small.
    pub fn share(&mut self, part: Bytes) {
        if part.len() < SHARED_BYTES_MIN {
            self.write(|out| out.put(&part));
            return;
        }
        if !self.tail.is_empty() {
            self.parts
                .push_back(Bytes::from(std::mem::take(&mut self.tail)));
        }
        self.pending_bytes += part.len();
        self.parts.push_back(part);
    }

    /// Marks the output from position `start` onward as a delivery. Sending it returns `bytes` of
    /// flow-control credit.
    pub fn mark(&mut self, start: u64, bytes: u64) {
        let end = self.end();
        match self.credits.back_mut() {
            // Nearby deliveries share one entry, which keeps the list short.
            Some(last) if end - last.start <= CREDIT_BATCH_BYTES_MAX => {
                last.end = end;
                last.bytes += bytes;
            }
            _ => self
                .credits
                .push_back(PendingFlowCredit { start, end, bytes }),
        }
    }

    /// Returns the output position of the next byte: the total number of bytes written so far.
    pub fn end(&self) -> u64 {
        self.sent_bytes_total + self.pending_bytes as u64
    }

    /// Bytes that are not sent yet.
    pub fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// Appends the next bytes to send to `slices`, up to the limit of one vectored write.
    pub fn slices<'a>(&'a self, slices: &mut Vec<IoSlice<'a>>) {
        let parts = self.parts.iter().map(AsRef::as_ref);
        let mut sent = self.sent;
        for part in parts.chain([self.tail.as_slice()]) {
            let rest = part.get(sent..).unwrap_or_default();
            sent = 0;
            if slices.len() < SLICES_MAX && !rest.is_empty() {
                slices.push(IoSlice::new(rest));
            }
        }
    }

    /// Records that `count` bytes were sent. Returns the flow-control credit, in bytes, of the
    /// deliveries that are now fully sent.
    pub fn advance(&mut self, count: usize) -> u64 {
        let count = count.min(self.pending_bytes);
        self.pending_bytes -= count;
        self.sent_bytes_total += count as u64;
        self.sent += count;
        while let Some(first) = self.parts.front() {
            let Some(rest) = self.sent.checked_sub(first.len()) else {
                break;
            };
            self.sent = rest;
            self.parts.pop_front();
        }
        if self.parts.is_empty() {
            self.discard_sent_bytes();
        }
        let mut credit = 0;
        while let Some(first) = self.credits.front() {
            if first.end > self.sent_bytes_total {
                break;
            }
            credit += first.bytes;
            self.credits.pop_front();
        }
        credit
    }

    /// Removes the sent bytes from `tail`. Unsent bytes are moved to the front only when they are
    /// less than half of the buffer, which bounds the cost of copying.
    fn discard_sent_bytes(&mut self) {
        if self.sent >= self.tail.len() {
            self.tail.clear();
            self.sent = 0;
            if self.tail.capacity() > REUSED_CAPACITY_MAX {
                self.tail = Vec::new();
            }
        } else if self.sent > self.tail.len() / 2 {
            self.tail.drain(..self.sent);
            self.sent = 0;
        }
    }

    /// Checks the invariants; for tests and the simulation.
    ///
    /// # Panics
    /// If the sizes are inconsistent.
    pub fn check_invariants(&self) {
        let parts: usize = self.parts.iter().map(Bytes::len).sum();
        assert_eq!(self.pending_bytes + self.sent, parts + self.tail.len());
        assert!(self.credits.iter().all(|credit| credit.start <= credit.end));
        assert!(self.credits.iter().is_sorted_by_key(|credit| credit.end));
    }

    /// Frees the buffers if nothing is pending.
    pub fn shrink(&mut self) {
        if self.pending_bytes == 0 {
            self.tail = Vec::new();
            self.parts = VecDeque::new();
            self.credits = VecDeque::new();
        }
    }
}

/// A body part smaller than this is copied instead of shared, because one more entry in a vectored
/// write costs about as much as the copy.
const SHARED_BYTES_MIN: usize = 4096;
/// Deliveries within this many bytes of output return their flow-control credit together.
const CREDIT_BATCH_BYTES_MAX: u64 = 16 << 10;
/// The largest buffer capacity that is kept for reuse once everything is sent.
const REUSED_CAPACITY_MAX: usize = 256 << 10;
/// The maximum number of slices in one vectored write.
const SLICES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn bytes_leave_in_order_and_credit_returns_once(
            steps in prop::collection::vec((0_usize..10_000, any::<bool>(), 0_usize..12_000), 1..40),
        ) {
            let (mut outbox, mut written, mut sent) = (Outbox::default(), Vec::new(), Vec::new());
            let (mut given, mut returned) = (0, 0);
            for (round, (length, marked, count)) in (0_u8..).zip(steps) {
                let part = vec![round; length];
                written.extend_from_slice(&part);
                let start = outbox.end();
                outbox.write(|out| out.put(&part[..length / 2]));
                outbox.share(Bytes::copy_from_slice(&part[length / 2..]));
                if marked {
                    outbox.mark(start, 1);
                    given += 1;
                }
                let mut slices = Vec::new();
                outbox.slices(&mut slices);
                let visible: Vec<u8> = slices.iter().flat_map(|slice| slice.to_vec()).collect();
                let count = count.min(visible.len());
                sent.extend_from_slice(&visible[..count]);
                returned += outbox.advance(count);
                prop_assert!(returned <= given);
                prop_assert_eq!(outbox.pending_bytes(), written.len() - sent.len());
            }
            while outbox.pending_bytes() > 0 {
                let mut slices = Vec::new();
                outbox.slices(&mut slices);
                let count = slices[0].len();
                sent.extend_from_slice(&slices[0]);
                returned += outbox.advance(count);
            }
            prop_assert_eq!(sent, written);
            prop_assert_eq!(returned + outbox.advance(0), given);
        }
    }
}
