//! The index of the topics that have a retained message. Each topic maps to a [`RetainedRecord`],
//! which holds the message's location in the journal, its size, its QoS and its expiry time.
//!
//! Topics are sorted level by level: `/` is stored as U+0000, which no topic contains. A filter is
//! matched by seeking: to the name for a literal level, from one name to the next for `+`, and
//! through the whole subtree for `#`. Skipped topics cost nothing.
//!
//! Topics are stored in blocks that are shared with checkpoints and copied on write.

mod cursor;
mod levels;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use menzil_model::fact::RetainedRecord;
use smallvec::SmallVec;

use cursor::Cursor;

use super::{RetainedSource, RetainedSourceCheck};

/// The most topics in one block of the sorted topic list. A larger block is split in half.
const BLOCK_TOPICS_MAX: usize = 256;

/// A deletion that leaves fewer topics in a block refills it from the next one. Scattered deletions
/// thus free whole blocks, whose memory new topics can use.
const BLOCK_TOPICS_MIN: usize = 112;

/// The approximate bytes that the allocator adds to a topic name.
const NAME_OVERHEAD_BYTES: u64 = 24;

/// The byte that replaces `/` in a sort key.
const SEPARATOR: u8 = 0;

/// A key followed by this byte sorts after all of its subtopics, and not after its next sibling.
const AFTER_SUBTOPICS: u8 = SEPARATOR + 1;

/// A topic with its levels separated by U+0000.
type TopicSortKey = Box<[u8]>;

/// What the index knows about one retained message.
#[derive(Clone, Debug)]
pub(crate) struct Retained {
    pub(crate) record: RetainedRecord,
    /// The publisher, if it was recorded.
    pub(crate) source: Option<Arc<RetainedSource>>,
}

type Topic = (TopicSortKey, Retained);

/// A block of the sorted list of retained topics.
pub(crate) type SortedTopicBlock = Arc<Vec<Topic>>;

/// A sorted map from topics to their retained messages.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetainedTopics {
    /// The blocks of sorted topics, keyed by their first topic; none is empty.
    blocks: BTreeMap<TopicSortKey, SortedTopicBlock>,
    count: usize,
    /// The total length of the topic names.
    bytes: u64,
    /// The number of topics for which the blocks have memory.
    capacity: usize,
    /// The total size of the sources.
    source_bytes: u64,
}

/// The remaining limits of a search for retained messages. A search always advances by at least one
/// topic.
pub(crate) struct RetainedSearchBudget {
    pub(crate) topics: usize,
    /// The total size of the messages that the search may still return.
    pub(crate) bytes: u64,
    /// How often the search may still seek past topics that do not match. After a `+`, every topic
    /// may need a seek.
    pub(crate) seeks: usize,
}

/// The result of a search.
pub(crate) struct RetainedSearchResult {
    pub(crate) found: Vec<(Vec<u8>, RetainedRecord)>,
    /// The topic after which the search continues; `None` at the end.
    pub(crate) resume_after: Option<Vec<u8>>,
}

fn topic_to_sort_key(topic: &[u8]) -> TopicSortKey {
    topic
        .iter()
        .map(|byte| if *byte == b'/' { SEPARATOR } else { *byte })
        .collect()
}

fn sort_key_to_topic(key: &[u8]) -> Vec<u8> {
    key.iter()
        .map(|byte| if *byte == SEPARATOR { b'/' } else { *byte })
        .collect()
}

impl Retained {
    /// Whether the publisher may no longer publish this message, so that no new subscription gets it.
    pub(crate) fn is_withheld(&self, check: &dyn RetainedSourceCheck, topic: &[u8]) -> bool {
        self.source
            .as_ref()
            .is_some_and(|source| !check.may_publish(source, topic))
    }
}

impl RetainedTopics {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Returns the total length of the topic names.
    pub(crate) fn topic_name_bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn source_bytes(&self) -> u64 {
        self.source_bytes
    }

    /// Returns the approximate memory of the index.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let block_bytes = self.capacity * size_of::<Topic>();
        block_bytes as u64
            + self.count as u64 * NAME_OVERHEAD_BYTES
            + self.bytes
            + self.source_bytes
    }

    pub(crate) fn get(&self, topic: &[u8]) -> Option<RetainedRecord> {
        self.find(topic).map(|retained| retained.record)
    }

    pub(crate) fn find(&self, topic: &[u8]) -> Option<&Retained> {
        let key = topic_to_sort_key(topic);
        let (_, block) = self.block_containing(&key)?;
        let position = block.binary_search_by(|(other, _)| other.cmp(&key)).ok()?;
        block.get(position).map(|(_, retained)| retained)
    }

    /// Records the publisher of a topic's retained message.
    pub(crate) fn set_source(&mut self, topic: &[u8], source: RetainedSource) {
        if let Some(record) = self.get(topic) {
            self.source_bytes += source.size_bytes(topic);
            let source = Some(Arc::new(source));
            self.replace(topic, Retained { record, source });
        }
    }

    /// Returns the block of the sorted topic list that would contain a key.
    fn block_containing(&self, key: &[u8]) -> Option<(&TopicSortKey, &SortedTopicBlock)> {
        let until = (Bound::Unbounded, Bound::Included(key));
        self.blocks.range::<[u8], _>(until).next_back()
    }

    /// Sets a topic's retained message, without a source. Returns the previous one.
    pub(crate) fn set(&mut self, topic: &[u8], record: RetainedRecord) -> Option<RetainedRecord> {
        let source = None;
        self.replace(topic, Retained { record, source })
    }

    fn replace(&mut self, topic: &[u8], retained: Retained) -> Option<RetainedRecord> {
        let key = topic_to_sort_key(topic);
        // A topic that sorts before all others goes into the first block.
        let first = self
            .block_containing(&key)
            .or_else(|| self.blocks.first_key_value());
        let Some(first) = first.map(|(first, _)| first.clone()) else {
            self.count_inserted_topic(&key);
            self.insert_block(Arc::new(vec![(key, retained)]));
            return None;
        };
        // The block is removed and inserted again, because its first topic, which is its key in the
        // map, may change.
        let mut block = self.remove_block(&first)?;
        let topics = Arc::make_mut(&mut block);
        let previous = match topics.binary_search_by(|(other, _)| other.cmp(&key)) {
            Ok(position) => {
                let existing = topics.get_mut(position).map(|(_, message)| message);
                existing.map(|existing| std::mem::replace(existing, retained))
            }
            Err(position) => {
                self.count_inserted_topic(&key);
                topics.insert(position, (key, retained));
                None
            }
        };
        let upper_half = (topics.len() > BLOCK_TOPICS_MAX).then(|| {
            let upper_half = topics.split_off(BLOCK_TOPICS_MAX / 2);
            // If topics arrive in order, the lower half never grows again.
            topics.shrink_to_fit();
            upper_half
        });
        self.insert_block(block);
        if let Some(upper_half) = upper_half {
            self.insert_block(Arc::new(upper_half));
        }
        previous.map(|previous| self.count_removed_message(topic, &previous))
    }

    fn count_removed_message(&mut self, topic: &[u8], removed: &Retained) -> RetainedRecord {
        if let Some(source) = &removed.source {
            self.source_bytes -= source.size_bytes(topic);
        }
        removed.record
    }

    /// Inserts a block under its first topic. An empty block is dropped.
    fn insert_block(&mut self, block: SortedTopicBlock) {
        if let Some((first, _)) = block.first() {
            self.capacity += block.capacity();
            self.blocks.insert(first.clone(), block);
        }
    }

    fn remove_block(&mut self, first: &[u8]) -> Option<SortedTopicBlock> {
        let block = self.blocks.remove(first)?;
        self.capacity -= block.capacity();
        Some(block)
    }

    /// Fills a removed block to the size of a new one, with the topics that follow `key`.
    fn refill(&mut self, topics: &mut Vec<Topic>, key: &[u8]) {
        let after = (Bound::Excluded(key), Bound::Unbounded);
        let next = self.blocks.range::<[u8], _>(after).next();
        if let Some(first) = next.map(|(first, _)| first.clone())
            && let Some(mut next) = self.remove_block(&first)
        {
            let count = next.len().min(BLOCK_TOPICS_MAX / 2 - topics.len());
            topics.reserve_exact(count);
            topics.extend(Arc::make_mut(&mut next).drain(..count));
            self.insert_block(next);
        }
        topics.shrink_to(BLOCK_TOPICS_MAX / 2);
    }

    fn count_inserted_topic(&mut self, key: &[u8]) {
        self.count += 1;
        self.bytes += key.len() as u64;
    }

    /// Removes and returns a topic's retained message.
    pub(crate) fn remove_topic(&mut self, topic: &[u8]) -> Option<RetainedRecord> {
        let key = topic_to_sort_key(topic);
        let (first, _) = self.block_containing(&key)?;
        let first = first.clone();
        let block = self.blocks.get(&first)?;
        let position = block.binary_search_by(|(other, _)| other.cmp(&key)).ok()?;
        let mut block = self.remove_block(&first)?;
        let topics = Arc::make_mut(&mut block);
        let (_, removed) = topics.remove(position);
        if (1..BLOCK_TOPICS_MIN).contains(&topics.len()) {
            self.refill(topics, &key);
        }
        self.insert_block(block);
        self.count -= 1;
        self.bytes -= key.len() as u64;
        Some(self.count_removed_message(topic, &removed))
    }

    /// Finds the topics following `after` that match a filter, in order. A wildcard in the first
    /// level does not match topics that begin with `$`.
    pub(crate) fn find_matching_topics(
        &self,
        filter: &[u8],
        after: Option<&[u8]>,
        budget: &mut RetainedSearchBudget,
    ) -> RetainedSearchResult {
        self.find_wanted_topics(filter, after, budget, None, |_| true)
    }

    /// Like [`RetainedTopics::find_matching_topics`], but skips unwanted messages, and those whose
    /// source fails the check. Each of those counts as a seek.
    pub(crate) fn find_wanted_topics(
        &self,
        filter: &[u8],
        after: Option<&[u8]>,
        budget: &mut RetainedSearchBudget,
        check: Option<&dyn RetainedSourceCheck>,
        is_wanted: impl Fn(&RetainedRecord) -> bool,
    ) -> RetainedSearchResult {
        let levels: Vec<&[u8]> = filter.split(|byte| *byte == b'/').collect();
        let mut cursor = Cursor::new(self);
        if let Some(after) = after {
            // No key lies between a key and the same with a separator appended.
            cursor.seek(&[&topic_to_sort_key(after)[..], &[SEPARATOR]].concat());
        }
        let mut found: Vec<(Vec<u8>, RetainedRecord)> = Vec::new();
        let resume_after = loop {
            let Some((key, retained)) = cursor.topic() else {
                break None;
            };
            let record = retained.record;
            let is_withheld =
                || check.is_some_and(|check| retained.is_withheld(check, &sort_key_to_topic(key)));
            match next_search_step(&levels, key) {
                TopicSearchStep::Match if !is_wanted(&record) || is_withheld() => {
                    if budget.seeks == 0 {
                        break Some(sort_key_to_topic(key));
                    }
                    budget.seeks -= 1;
                    cursor.advance();
                }
                TopicSearchStep::Match => {
                    let fits = budget.topics > 0 && record.extent.total_bytes <= budget.bytes;
                    // The first match is returned even if it exceeds the budget, so that the search
                    // always advances.
                    if !fits && let Some((last, _)) = found.last() {
                        break Some(last.clone());
                    }
                    budget.topics = budget.topics.saturating_sub(1);
                    budget.bytes = budget.bytes.saturating_sub(record.extent.total_bytes);
                    found.push((sort_key_to_topic(key), record));
                    cursor.advance();
                }
                TopicSearchStep::Seek(_) if budget.seeks == 0 => {
                    break Some(sort_key_to_topic(key));
                }
                TopicSearchStep::Seek(seek_key) => {
                    budget.seeks -= 1;
                    cursor.seek(&seek_key);
                }
                TopicSearchStep::End => break None,
            }
        };
        RetainedSearchResult {
            found,
            resume_after,
        }
    }

    /// Returns a snapshot of all retained topics, as shared blocks.
    pub(crate) fn snapshot(&self) -> Vec<SortedTopicBlock> {
        self.blocks.values().map(Arc::clone).collect()
    }

    pub(crate) fn topics_in_block(
        block: &SortedTopicBlock,
    ) -> impl Iterator<Item = (Vec<u8>, &Retained)> {
        block
            .iter()
            .map(|(key, retained)| (sort_key_to_topic(key), retained))
    }

    pub(crate) fn check_invariants(&self) {
        let topics: Vec<_> = self
            .blocks
            .values()
            .flat_map(|block| block.iter())
            .collect();
        assert_eq!(topics.len(), self.count);
        assert_eq!(
            topics.iter().map(|(key, _)| key.len() as u64).sum::<u64>(),
            self.bytes
        );
        let sources = topics
            .iter()
            .filter_map(|(key, retained)| Some(retained.source.as_ref()?.size_bytes(key)));
        assert_eq!(sources.sum::<u64>(), self.source_bytes);
        assert!(topics.is_sorted_by(|a, b| a.0 < b.0));
        let capacities = self.blocks.values().map(|block| block.capacity());
        assert_eq!(capacities.sum::<usize>(), self.capacity);
        for (first, block) in &self.blocks {
            assert_eq!(Some(first), block.first().map(|(first, _)| first));
            assert!(block.len() <= BLOCK_TOPICS_MAX);
        }
    }
}

/// What a search for retained topics does next, after comparing one topic with the filter.
enum TopicSearchStep {
    /// The topic matches.
    Match,
    /// Seek to this key; no topic before it matches.
    Seek(Vec<u8>),
    /// Neither this topic nor any later one matches.
    End,
}

/// Compares a topic with a filter, and says where the next match can be.
fn next_search_step(filter: &[&[u8]], key: &[u8]) -> TopicSearchStep {
    let is_hidden = key.first() == Some(&b'$') && matches!(filter.first(), Some(&b"+" | &b"#"));
    if is_hidden {
        // Skip all topics that begin with `$`.
        return TopicSearchStep::Seek(vec![b'$' + 1]);
    }
    let levels: SmallVec<[&[u8]; 8]> = key.split(|byte| *byte == SEPARATOR).collect();
    for (depth, filter_level) in filter.iter().enumerate() {
        if *filter_level == b"#" {
            return TopicSearchStep::Match;
        }
        let Some(level) = levels.get(depth) else {
            // The topic has too few levels. Its descendants come next in sort order.
            return seek_to_subtopics(filter, key, depth);
        };
        if *filter_level == b"+" || filter_level == level {
            continue;
        }
        // This level differs from the filter. If the wanted name sorts later, seek to it.
        let mut seek_key = join_levels(&levels, depth);
        if depth > 0 {
            seek_key.push(SEPARATOR);
        }
        if *level < *filter_level {
            seek_key.extend_from_slice(filter_level);
            return TopicSearchStep::Seek(seek_key);
        }
        return seek_next_wildcard_match(filter, &levels, depth);
    }
    if levels.len() == filter.len() {
        return TopicSearchStep::Match;
    }
    // The topic has too many levels, as do all others below the matched prefix.
    let mut seek_key = join_levels(&levels, filter.len());
    seek_key.push(AFTER_SUBTOPICS);
    TopicSearchStep::Seek(seek_key)
}

/// Returns the key of the first `count` levels, with room for a further one of ordinary length.
fn join_levels(levels: &[&[u8]], count: usize) -> Vec<u8> {
    let mut key = Vec::with_capacity(128);
    for (index, level) in levels.iter().take(count).enumerate() {
        if index > 0 {
            key.push(SEPARATOR);
        }
        key.extend_from_slice(level);
    }
    key
}

/// Seeks to the descendants of a topic that has fewer levels than the filter.
fn seek_to_subtopics(filter: &[&[u8]], key: &[u8], depth: usize) -> TopicSearchStep {
    let mut seek_key = key.to_vec();
    seek_key.push(SEPARATOR);
    if let Some(filter_level) = filter
        .get(depth)
        .filter(|filter_level| !matches!(**filter_level, b"+" | b"#"))
    {
        seek_key.extend_from_slice(filter_level);
    }
    TopicSearchStep::Seek(seek_key)
}

/// Handles a topic whose level `depth` sorts after that level of the filter: seeks to the next
/// name at the nearest `+` level above it.
fn seek_next_wildcard_match(filter: &[&[u8]], levels: &[&[u8]], depth: usize) -> TopicSearchStep {
    let above = filter.get(..depth).unwrap_or_default();
    let Some(wildcard) = above.iter().rposition(|filter_level| *filter_level == b"+") else {
        return TopicSearchStep::End;
    };
    let mut seek_key = join_levels(levels, wildcard + 1);
    seek_key.push(AFTER_SUBTOPICS);
    TopicSearchStep::Seek(seek_key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::mqtt::matches;
    use menzil_model::fact::Origin;
    use proptest::prelude::*;

    fn retained_message_at_index(index: u64) -> RetainedRecord {
        RetainedRecord {
            origin: Origin { index, part: 0 },
            ..RetainedRecord::default()
        }
    }

    fn topics_strategy() -> impl Strategy<Value = String> {
        let level = prop::sample::select(vec!["a", "b", "ab", "", "a\u{1}", "$x", "\u{7f}"]);
        prop::collection::vec(level, 1..5)
            .prop_map(|levels| levels.join("/"))
            .prop_filter("a topic has a character", |topic| !topic.is_empty())
    }

    fn filters_strategy() -> impl Strategy<Value = String> {
        let level = prop::sample::select(vec!["a", "b", "", "+", "$x", "c"]);
        (prop::collection::vec(level, 0..5), any::<bool>()).prop_map(|(mut levels, all)| {
            if all || levels.is_empty() {
                levels.push("#");
            }
            levels.join("/")
        })
    }

    proptest! {
        #[test]
        fn search_agrees_with_reference_model(
            steps in prop::collection::vec((topics_strategy(), any::<bool>()), 0..400),
            filter in filters_strategy(),
            most in 1..9_usize,
            leaps in 0..9_usize,
        ) {
            let mut retained = RetainedTopics::default();
            let mut model = BTreeMap::new();
            for (number, (topic, is_set)) in (1..).zip(&steps) {
                let topic = topic.as_bytes();
                let before = model.remove(topic);
                if *is_set {
                    prop_assert_eq!(retained.set(topic, retained_message_at_index(number)), before);
                    model.insert(topic.to_vec(), retained_message_at_index(number));
                } else {
                    prop_assert_eq!(retained.remove_topic(topic), before);
                }
                prop_assert_eq!(retained.get(topic), model.get(topic).copied());
            }
            retained.check_invariants();
            let (mut all, mut last) = (Vec::new(), None);
            loop {
                let mut left = RetainedSearchBudget { topics: most, bytes: 0, seeks: leaps };
                let RetainedSearchResult { found, resume_after: behind } = retained.find_matching_topics(filter.as_bytes(), last.as_deref(), &mut left);
                prop_assert!(found.len() <= most);
                prop_assert!(behind.is_none() || found.len() == most || left.seeks == 0);
                all.extend(found);
                last = behind;
                if last.is_none() {
                    break;
                }
            }
            prop_assert!(all.is_sorted_by(|a, b| topic_to_sort_key(&a.0) < topic_to_sort_key(&b.0)));
            all.sort_by(|a, b| a.0.cmp(&b.0));
            let wanted = model.into_iter().filter(|(topic, _)| matches(filter.as_bytes(), topic));
            prop_assert_eq!(all, wanted.collect::<Vec<_>>(), "{}", filter);
        }
    }

    #[test]
    fn scattered_deletions_free_their_share_of_the_memory() {
        let topic = |number: u64| format!("t/{:05}", number % 20_000).into_bytes();
        let mut retained = RetainedTopics::default();
        for number in 0..20_000 {
            retained.set(&topic(number), retained_message_at_index(number + 1));
        }
        let full_bytes = retained.memory_bytes();
        for number in 0..10_000 {
            assert!(retained.remove_topic(&topic(number * 7919)).is_some());
        }
        retained.check_invariants();
        assert!(retained.memory_bytes() < full_bytes / 10 * 6);
        for number in 10_000..20_000 {
            let index = number * 7919 % 20_000 + 1;
            let found = retained.get(&topic(number * 7919));
            assert_eq!(found, Some(retained_message_at_index(index)));
        }
    }

    #[test]
    fn snapshot_pages_are_unaffected_by_later_changes() {
        let mut retained = RetainedTopics::default();
        for number in 0..5000_u64 {
            retained.set(
                format!("t/{}", number * 7919 % 5000).as_bytes(),
                retained_message_at_index(number + 1),
            );
        }
        let shared = retained.snapshot();
        for number in 0..5000 {
            retained.remove_topic(format!("t/{number}").as_bytes());
        }
        assert_eq!(retained.len(), 0);
        retained.check_invariants();
        let count: usize = shared
            .iter()
            .map(|block| RetainedTopics::topics_in_block(block).count())
            .sum();
        assert_eq!(count, 5000);
    }
}
