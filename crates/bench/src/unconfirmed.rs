//! Tracks unconfirmed publishes by delivery tag. A tag is *settled* once the broker has sent an ack
//! or a nack for it.
//!
//! Messages that are written together form a batch, so that a cumulative confirm costs one step for
//! each batch instead of each message. Tags that are confirmed out of order are kept in a separate
//! set.

use std::collections::{BTreeSet, VecDeque};

/// Messages that were written at one moment.
#[derive(Debug, Clone, Copy)]
struct Batch {
    /// The delivery tag of the last message.
    last_tag: u64,
    /// The send time, in nanoseconds since the start of the benchmark.
    sent_at: u64,
}

#[derive(Debug, Default)]
pub(crate) struct UnconfirmedMessages {
    batches: VecDeque<Batch>,
    /// All tags up to this one are settled.
    settled_up_to: u64,
    /// The delivery tag of the last published message.
    last_published_tag: u64,
    /// The tags above `settled_up_to` that were settled out of order.
    settled_out_of_order: BTreeSet<u64>,
}

impl UnconfirmedMessages {
    pub(crate) fn outstanding(&self) -> u64 {
        self.last_published_tag
            - self.settled_up_to
            - crate::numbers::to_u64(self.settled_out_of_order.len())
    }

    pub(crate) fn submit(&mut self, messages: u64, now: u64) {
        self.last_published_tag += messages;
        self.batches.push_back(Batch {
            last_tag: self.last_published_tag,
            sent_at: now,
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
            let last_tag = if tag == 0 {
                self.last_published_tag
            } else {
                tag
            };
            self.settle_up_to(last_tag.min(self.last_published_tag), &mut on_settled);
        } else if tag == self.settled_up_to + 1 && tag <= self.last_published_tag {
            self.settle_up_to(tag, &mut on_settled);
        } else if tag > self.settled_up_to && tag <= self.last_published_tag {
            let is_new = self.settled_out_of_order.insert(tag);
            let index = self.batches.partition_point(|batch| batch.last_tag < tag);
            if is_new && let Some(batch) = self.batches.get(index) {
                on_settled(batch.sent_at, 1);
            }
        }

        // If a gap has closed, extend `settled_up_to` over the tags that follow it.
        while self.settled_out_of_order.first() == Some(&(self.settled_up_to + 1)) {
            self.settled_out_of_order.pop_first();
            self.settled_up_to += 1;
        }
        while self
            .batches
            .front()
            .is_some_and(|batch| batch.last_tag <= self.settled_up_to)
        {
            self.batches.pop_front();
        }
        before - self.outstanding()
    }

    /// Settles all tags up to `last_tag`, and reports those that were not settled out of order.
    fn settle_up_to(&mut self, last_tag: u64, on_settled: &mut impl FnMut(u64, u64)) {
        while self.settled_up_to < last_tag
            && let Some(batch) = self.batches.front().copied()
        {
            let end = batch.last_tag.min(last_tag);
            let mut messages = end.saturating_sub(self.settled_up_to);
            if !self.settled_out_of_order.is_empty() {
                // After the split, the set holds only the tags up to `end`. Those tags were already
                // reported, so they are not counted again.
                let rest = self.settled_out_of_order.split_off(&(end + 1));
                messages -= crate::numbers::to_u64(self.settled_out_of_order.len());
                self.settled_out_of_order = rest;
            }
            if messages > 0 {
                on_settled(batch.sent_at, messages);
            }
            self.settled_up_to = end.max(self.settled_up_to);
            if batch.last_tag <= end {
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
        let mut sent_at = Vec::new();
        let mut settle = |unconfirmed: &mut UnconfirmedMessages, tag, multiple| {
            unconfirmed.settle(tag, multiple, |at, count| {
                sent_at.extend(std::iter::repeat_n(at, usize::try_from(count).unwrap()));
            })
        };
        assert_eq!(settle(&mut unconfirmed, 3, false), 1);
        assert_eq!(settle(&mut unconfirmed, 3, false), 0);
        assert_eq!(settle(&mut unconfirmed, 1, false), 1);
        assert_eq!(settle(&mut unconfirmed, 4, true), 2);
        assert_eq!(unconfirmed.outstanding(), 2);
        assert_eq!(settle(&mut unconfirmed, 99, false), 0);
        assert_eq!(settle(&mut unconfirmed, 0, true), 2);
        assert_eq!(
            (unconfirmed.outstanding(), unconfirmed.settled_up_to),
            (0, 6)
        );
        unconfirmed.submit(1, 8);
        assert_eq!(settle(&mut unconfirmed, 7, true), 1);
        assert_eq!(sent_at, [7, 7, 7, 7, 9, 9, 8]);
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
                let newly_settled: Vec<u64> = open
                    .iter()
                    .copied()
                    .filter(|other| *other == tag || multiple && *other < tag)
                    .collect();
                open.retain(|other| !newly_settled.contains(other));
                let mut reported = 0;
                let settled = unconfirmed.settle(tag, multiple, |_, count| reported += count);
                assert_eq!(
                    (settled, reported),
                    (newly_settled.len() as u64, settled),
                    "{case}"
                );
                assert_eq!(unconfirmed.outstanding(), open.len() as u64, "{case}");
            }
        }
    }
}
