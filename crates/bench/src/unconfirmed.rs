//! Tracks unconfirmed publishes by delivery tag.
//!
//! Messages that are written together form a batch, so that a cumulative confirm costs one step for
//! each batch instead of each message. Tags that are confirmed out of order are kept in a separate
//! set.

use std::collections::{BTreeSet, VecDeque};

/// Messages that were written at one moment.
#[derive(Debug, Clone, Copy)]
struct Batch {
    /// The delivery tag of the last message.
    last: u64,
    /// The send time, in nanoseconds since the start of the benchmark.
    sent: u64,
}

#[derive(Debug, Default)]
pub(crate) struct UnconfirmedMessages {
    batches: VecDeque<Batch>,
    /// All tags up to this one are settled.
    settled: u64,
    /// The delivery tag of the last published message.
    submitted: u64,
    /// The tags above `settled` that were settled out of order.
    settled_out_of_order: BTreeSet<u64>,
}

impl UnconfirmedMessages {
    pub(crate) fn outstanding(&self) -> u64 {
        self.submitted - self.settled - crate::numbers::to_u64(self.settled_out_of_order.len())
    }

    pub(crate) fn submit(&mut self, messages: u64, now: u64) {
        self.submitted += messages;
        self.batches.push_back(Batch {
            last: self.submitted,
            sent: now,
        });
    }

    /// Settles `tag`, or with `multiple` all tags up to it, where 0 means all tags. Returns the
    /// number of newly settled messages, so a repeated or unknown tag counts for nothing.
    ///
    /// Calls `on_settled` with the send time and the number of the settled messages of each batch.
    pub(crate) fn settle(
        &mut self,
        tag: u64,
        multiple: bool,
        mut on_settled: impl FnMut(u64, u64),
    ) -> u64 {
        let before = self.outstanding();
        if multiple {
            let last = if tag == 0 { self.submitted } else { tag };
            self.advance(last.min(self.submitted), &mut on_settled);
        } else if tag == self.settled + 1 && tag <= self.submitted {
            self.advance(tag, &mut on_settled);
        } else if tag > self.settled && tag <= self.submitted {
            let is_new = self.settled_out_of_order.insert(tag);
            let batch = self.batches.partition_point(|batch| batch.last < tag);
            if is_new && let Some(batch) = self.batches.get(batch) {
                on_settled(batch.sent, 1);
            }
        }

        // If a gap has closed, extend `settled` over the tags that follow it.
        while self.settled_out_of_order.first() == Some(&(self.settled + 1)) {
            self.settled_out_of_order.pop_first();
            self.settled += 1;
        }
        while self
            .batches
            .front()
            .is_some_and(|batch| batch.last <= self.settled)
        {
            self.batches.pop_front();
        }
        before - self.outstanding()
    }

    /// Settles all tags up to `last`, and reports those that were not settled out of order.
    fn advance(&mut self, last: u64, on_settled: &mut impl FnMut(u64, u64)) {
        while self.settled < last
            && let Some(batch) = self.batches.front().copied()
        {
            let end = batch.last.min(last);
            let mut messages = end.saturating_sub(self.settled);
            if !self.settled_out_of_order.is_empty() {
                let rest = self.settled_out_of_order.split_off(&(end + 1));
                messages -= crate::numbers::to_u64(self.settled_out_of_order.len());
                self.settled_out_of_order = rest;
            }
            if messages > 0 {
                on_settled(batch.sent, messages);
            }
            self.settled = end.max(self.settled);
            if batch.last <= end {
                self.batches.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirms_in_any_order_settle_each_message_once() {
        let mut unconfirmed = UnconfirmedMessages::default();
        unconfirmed.submit(4, 7);
        unconfirmed.submit(2, 9);
        let mut sent = Vec::new();
        let mut settle = |unconfirmed: &mut UnconfirmedMessages, tag, multiple| {
            unconfirmed.settle(tag, multiple, |at, count| {
                sent.extend(std::iter::repeat_n(at, usize::try_from(count).unwrap()));
            })
        };
        assert_eq!(settle(&mut unconfirmed, 3, false), 1);
        assert_eq!(settle(&mut unconfirmed, 3, false), 0);
        assert_eq!(settle(&mut unconfirmed, 1, false), 1);
        assert_eq!(settle(&mut unconfirmed, 4, true), 2);
        assert_eq!(unconfirmed.outstanding(), 2);
        assert_eq!(settle(&mut unconfirmed, 99, false), 0);
        assert_eq!(settle(&mut unconfirmed, 0, true), 2);
        assert_eq!((unconfirmed.outstanding(), unconfirmed.settled), (0, 6));
        unconfirmed.submit(1, 8);
        assert_eq!(settle(&mut unconfirmed, 7, true), 1);
        assert_eq!(sent, [7, 7, 7, 7, 9, 9, 8]);
        assert!(unconfirmed.batches.is_empty() && unconfirmed.settled_out_of_order.is_empty());
    }

    /// All orders of settling five tags, each alone or with all before it, against a plain set.
    #[test]
    fn it_agrees_with_a_set_of_tags() {
        for case in 0..10u64.pow(4) {
            let mut unconfirmed = UnconfirmedMessages::default();
            unconfirmed.submit(2, 1);
            unconfirmed.submit(3, 2);
            let mut open: BTreeSet<u64> = (1..=5).collect();
            let mut code = case;
            for _ in 0..4 {
                let tag = code % 10 / 2 + 1;
                let multiple = code % 2 == 1;
                code /= 10;
                let gone: Vec<u64> = open
                    .iter()
                    .copied()
                    .filter(|other| *other == tag || multiple && *other < tag)
                    .collect();
                open.retain(|other| !gone.contains(other));
                let mut reported = 0;
                let settled = unconfirmed.settle(tag, multiple, |_, count| reported += count);
                assert_eq!((settled, reported), (gone.len() as u64, settled), "{case}");
                assert_eq!(unconfirmed.outstanding(), open.len() as u64, "{case}");
            }
        }
    }
}
