//! The tags that the consumers of one channel *hold*: they have received them, but not settled them.
//!
//! Invariant: every held tag is in a range or is at most `untracked_through`. The exception is a tag
//! whose settlement was rolled back, but a crash closes a transactional channel that holds a tag.

use std::collections::VecDeque;

/// The most ranges per channel. Beyond it, the oldest range becomes untracked.
const RANGES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct HeldTags {
    /// Disjoint ranges in ascending order.
    ranges: VecDeque<TagRange>,
    /// Any consumer may hold a tag up to this one.
    untracked_through: u64,
}

/// Who has received a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipient {
    /// The consumer with this serial number. The `basic.get` requests for one queue also have one.
    Consumer(u64),
    /// A consumer whose `basic.consume` is not complete, or that is cancelled.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct TagRange {
    first: u64,
    last: u64,
    recipient: Recipient,
}

impl HeldTags {
    pub(super) fn starting_after(tag: u64) -> Self {
        Self {
            ranges: VecDeque::new(),
            untracked_through: tag,
        }
    }

    /// Adds `count` consecutive tags that end with `last`.
    #[inline]
    pub(super) fn add(&mut self, recipient: Recipient, last: u64, count: u64) {
        let previous = last.saturating_sub(count);
        match self.ranges.back_mut() {
            Some(range) if range.last == previous && range.recipient == recipient => {
                range.last = last;
            }
            _ => {
                self.ranges.push_back(TagRange {
                    first: previous + 1,
                    last,
                    recipient,
                });
                self.enforce_limit();
            }
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, tag: u64) {
        match self.ranges.front_mut() {
            Some(range) if range.first == tag && tag < range.last => range.first += 1,
            _ => self.search_and_remove(tag),
        }
    }

    fn search_and_remove(&mut self, tag: u64) {
        let index = self.ranges.partition_point(|range| range.last < tag);
        let Some(range) = self
            .ranges
            .get_mut(index)
            .filter(|range| range.first <= tag)
        else {
            return;
        };
        if range.first == range.last {
            self.ranges.remove(index);
        } else if tag == range.first {
            range.first += 1;
        } else if tag == range.last {
            range.last -= 1;
        } else {
            let rest = TagRange {
                first: tag + 1,
                ..*range
            };
            range.last = tag - 1;
            self.ranges.insert(index + 1, rest);
            self.enforce_limit();
        }
    }

    pub(super) fn remove_through(&mut self, tag: u64) {
        if self.untracked_through <= tag {
            self.untracked_through = 0;
        }
        while let Some(range) = self.ranges.front_mut() {
            if range.last > tag {
                range.first = range.first.max(tag + 1);
                return;
            }
            self.ranges.pop_front();
        }
    }

    /// Whether the consumer with this serial number may hold a tag.
    pub(super) fn may_be_held_by(&self, serial: u64) -> bool {
        let recipients = [Recipient::Consumer(serial), Recipient::Unknown];
        self.untracked_through > 0
            || self
                .ranges
                .iter()
                .any(|range| recipients.contains(&range.recipient))
    }

    /// Whether a consumer may hold `tag` or a lower one.
    pub(super) fn may_have_any_through(&self, tag: u64) -> bool {
        self.untracked_through > 0 || self.ranges.front().is_some_and(|range| range.first <= tag)
    }

    fn enforce_limit(&mut self) {
        if self.ranges.len() > RANGES_MAX
            && let Some(oldest) = self.ranges.pop_front()
        {
            self.untracked_through = oldest.last;
        }
    }
}
