//! A position in the sorted list of retained topics, which only moves forward.
//!
//! Each comparison reads a key that is probably not in the cache. Devices of one kind have the same
//! subtopics, so a filter with `+` repeats its distances, and a seek first tries the last but one.

use std::collections::btree_map::Range;
use std::iter::Peekable;
use std::ops::Bound;

use super::{RetainedTopics, SortedTopicBlock, Topic, TopicSortKey};

pub(super) struct Cursor<'a> {
    topics: &'a RetainedTopics,
    /// The rest of the current block. It is empty only at the end of the list.
    rest: &'a [Topic],
    following: Peekable<Range<'a, TopicSortKey, SortedTopicBlock>>,
    /// The distances of the last but one seek and of the last.
    distances: [usize; 2],
}

impl<'a> Cursor<'a> {
    pub(super) fn new(topics: &'a RetainedTopics) -> Self {
        let mut cursor = Self {
            topics,
            rest: &[],
            following: topics.blocks.range::<[u8], _>(..).peekable(),
            distances: [0; 2],
        };
        cursor.skip(0);
        cursor
    }

    pub(super) fn topic(&self) -> Option<&'a Topic> {
        self.rest.first()
    }

    pub(super) fn advance(&mut self) {
        self.skip(1);
    }

    /// Moves to the first topic at or after `key`.
    pub(super) fn seek(&mut self, key: &[u8]) {
        let mut skipped = 0;
        if self.is_after_block(key) {
            skipped = self.rest.len();
            self.skip(skipped);
            if self.is_after_block(key) {
                self.jump_to_block_of(key);
            }
        }
        let [expected, last] = self.distances;
        let guess = expected.saturating_sub(skipped).min(self.rest.len());
        let is_before = |topic: &Topic| *topic.0 < *key;
        let (before, after) = self.rest.split_at(guess);
        let position = if after.first().is_some_and(is_before) {
            guess + after.partition_point(is_before)
        } else if before.last().is_none_or(is_before) {
            guess
        } else {
            before.partition_point(is_before)
        };
        self.distances = [last, skipped + position];
        self.skip(position);
    }

    fn is_after_block(&mut self, key: &[u8]) -> bool {
        let next = self.following.peek();
        next.is_some_and(|(first, _)| ***first <= *key)
    }

    fn jump_to_block_of(&mut self, key: &[u8]) {
        if let Some((_, block)) = self.topics.block_containing(key) {
            let after = (Bound::Excluded(key), Bound::Unbounded);
            self.rest = block;
            self.following = self.topics.blocks.range::<[u8], _>(after).peekable();
        }
    }

    /// Skips topics of the current block, and enters the next if none is left.
    fn skip(&mut self, count: usize) {
        self.rest = self.rest.get(count..).unwrap_or_default();
        if self.rest.is_empty()
            && let Some((_, block)) = self.following.next()
        {
            self.rest = block;
        }
    }
}

#[cfg(test)]
mod tests {
    use menzil_model::fact::RetainedRecord;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_seek_finds_the_first_topic_at_or_after_its_key(
            distances in prop::collection::vec(prop_oneof![Just(99_usize), 0..5_usize, 0..900_usize], 0..60),
        ) {
            let name = |number: usize| format!("{number:05}").into_bytes();
            let mut topics = RetainedTopics::default();
            for number in (0..6000).step_by(2) {
                topics.set(&name(number), RetainedRecord::default());
            }
            let mut cursor = Cursor::new(&topics);
            let mut number = 0;
            for distance in distances {
                number += distance;
                cursor.seek(&name(number));
                let expected = number.next_multiple_of(2);
                let found = cursor.topic().map(|topic| topic.0.to_vec());
                prop_assert_eq!(found, (expected < 6000).then(|| name(expected)));
            }
        }
    }
}
