//! Browses retained topics level by level. Each call takes a few seeks, however many topics a level
//! has.

use std::ops::Bound;

use super::{AFTER_SUBTOPICS, Cursor, RetainedTopics, SEPARATOR, topic_to_sort_key};

/// The most blocks that one count visits, because the shard is locked meanwhile.
const COUNTED_BLOCKS_MAX: usize = 2048;

impl RetainedTopics {
    /// Returns the name of the level that follows `prefix` in the first topic with that prefix. If
    /// `after` is set, only level names that sort after it are considered.
    pub(crate) fn next_level(&self, prefix: &[u8], after: Option<&[u8]>) -> Option<&[u8]> {
        let start = topic_to_sort_key(prefix);
        let from = after.map_or_else(
            || start.to_vec(),
            |name| [&start[..], name, &[AFTER_SUBTOPICS]].concat(),
        );
        let mut cursor = Cursor::new(self);
        cursor.seek(&from);
        let (key, _) = cursor.topic()?;
        key.strip_prefix(&start[..])?
            .split(|byte| *byte == SEPARATOR)
            .next()
    }

    /// The number of topics below a topic, and whether counting stopped at its limit.
    pub(crate) fn count_subtopics(&self, topic: &[u8]) -> (usize, bool) {
        let key = topic_to_sort_key(topic);
        let from = [&key[..], &[SEPARATOR]].concat();
        let until = [&key[..], &[AFTER_SUBTOPICS]].concat();
        let first = self
            .block_containing(&from)
            .map_or(from.as_slice(), |(first, _)| &first[..]);
        let range = (Bound::Included(first), Bound::Excluded(until.as_slice()));
        let mut blocks = self.blocks.range::<[u8], _>(range).map(|(_, block)| block);
        let mut count = 0;
        for block in blocks.by_ref().take(COUNTED_BLOCKS_MAX) {
            let count_before = |end: &[u8]| match block.last() {
                Some((last, _)) if **last < *end => block.len(),
                Some(_) | None => block.partition_point(|(key, _)| **key < *end),
            };
            // Only the first block can have topics that sort before the subtree.
            let start = if count == 0 { count_before(&from) } else { 0 };
            count += count_before(&until) - start;
        }
        (count, blocks.next().is_some())
    }
}
