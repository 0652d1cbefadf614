//! The retained messages that a replay will add to one queue, in order: encoded references to
//! journal records, and messages that exist only in memory.
//!
//! The matches are kept as *runs*: consecutive messages that are all in the journal (stored) or all
//! in memory only. A backward scan finds the newest match first, so it passes `prepend`
//! to keep the order.

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_model::fact::{Extent, Packed, StoredEntry};
use menzil_model::{Message, Sequence};

use crate::memory::{IndexMemoryBudget, StoredIndexPage};
use crate::queue::QueueItem;

/// A retained message that exists only in memory, not in the journal.
#[derive(Clone, Debug)]
pub(crate) struct MemoryOnlyMessage {
    pub(crate) message: Arc<Message>,
    pub(crate) extent: Extent,
    pub(crate) expires_at: Option<u64>,
}

/// Consecutive matching messages that are either all in the journal or all in memory only.
#[derive(Debug)]
pub(crate) enum MatchedMessages {
    /// Encoded references to messages in the journal, numbered from 1, and their count.
    Stored(StoredIndexPage, u64),
    /// Messages that exist only in memory.
    MemoryOnly(Vec<MemoryOnlyMessage>),
}

/// The retained messages that a replay has matched for one queue, in order.
#[derive(Debug, Default)]
pub(crate) struct ReplayMatches {
    /// The earlier matching messages, already compactly encoded.
    runs: VecDeque<MatchedMessages>,
    /// The latest matching messages, which are not compactly encoded yet.
    unencoded: VecDeque<(QueueItem, Option<Arc<Message>>)>,
    count: u64,
}

impl ReplayMatches {
    /// Returns the number of matches.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Returns the size of the encoded matches that are not in the journal. Their queue may copy those.
    pub(crate) fn memory_only_bytes(&self) -> u64 {
        let sizes = self.runs.iter().map(|run| match run {
            MatchedMessages::Stored(..) => 0,
            MatchedMessages::MemoryOnly(messages) => {
                messages.iter().map(|one| one.extent.total_bytes).sum()
            }
        });
        sizes.sum()
    }

    /// Appends a match, or prepends it if `prepend` is set. `prepend` must be the same in every
    /// call.
    pub(crate) fn add(&mut self, item: QueueItem, content: Option<Arc<Message>>, prepend: bool) {
        self.count += 1;
        // A message in the journal can be read again, so its content is not kept.
        let content = if item.is_journaled() { None } else { content };
        if prepend {
            self.unencoded.push_front((item, content));
        } else {
            self.unencoded.push_back((item, content));
        }
    }

    /// Compactly encodes the latest matching messages if there are enough to fill an index page.
    pub(crate) fn encode_matches_if_batch_full(
        &mut self,
        page_entries: usize,
        page_budget: &Arc<IndexMemoryBudget>,
        prepend: bool,
    ) {
        if self.unencoded.len() >= page_entries {
            self.encode_remaining_matches(page_entries, page_budget, prepend);
        }
    }

    /// Compactly encodes all remaining matching messages.
    pub(crate) fn encode_remaining_matches(
        &mut self,
        page_entries: usize,
        page_budget: &Arc<IndexMemoryBudget>,
        prepend: bool,
    ) {
        let mut runs = Vec::new();
        let mut stored: Vec<QueueItem> = Vec::new();
        let mut memory_only: Vec<MemoryOnlyMessage> = Vec::new();
        for (item, content) in std::mem::take(&mut self.unencoded) {
            if let Some(message) = content {
                runs.extend(encode_as_index_page(&mut stored, page_budget));
                memory_only.push(MemoryOnlyMessage {
                    message,
                    extent: item.extent,
                    expires_at: item.expires_at,
                });
                continue;
            }
            if !memory_only.is_empty() {
                runs.push(MatchedMessages::MemoryOnly(std::mem::take(
                    &mut memory_only,
                )));
            }
            stored.push(item);
            if stored.len() >= page_entries {
                runs.extend(encode_as_index_page(&mut stored, page_budget));
            }
        }
        runs.extend(encode_as_index_page(&mut stored, page_budget));
        if !memory_only.is_empty() {
            runs.push(MatchedMessages::MemoryOnly(memory_only));
        }
        if prepend {
            for run in runs.into_iter().rev() {
                self.runs.push_front(run);
            }
        } else {
            self.runs.extend(runs);
        }
    }

    /// Appends the matches of `other`. [`Self::encode_remaining_matches`] must have been called on
    /// both.
    pub(crate) fn append(&mut self, other: Self) {
        self.count += other.count;
        self.runs.extend(other.runs);
    }

    /// Keeps the first matches, up to `count` messages and `bytes` of bodies. Returns the number
    /// dropped. [`Self::encode_remaining_matches`] must have been called.
    pub(crate) fn truncate(
        &mut self,
        count: u64,
        bytes: u64,
        page_budget: &Arc<IndexMemoryBudget>,
    ) -> u64 {
        let mut kept_count = 0;
        let mut allowance = Allowance { count, bytes };
        let mut runs = VecDeque::new();
        for run in std::mem::take(&mut self.runs) {
            match run {
                MatchedMessages::Stored(page, _) => {
                    let packed = page.load_encoded_entries();
                    let entries = packed.entries();
                    let admitted: Vec<_> = entries
                        .take_while(|entry| allowance.admit(&entry.extent))
                        .collect();
                    let count = admitted.len() as u64;
                    kept_count += count;
                    if let Some(truncated) = Packed::pack(admitted.into_iter()) {
                        let page = page_budget.store_index_page(truncated);
                        runs.push_back(MatchedMessages::Stored(page, count));
                    }
                }
                MatchedMessages::MemoryOnly(mut messages) => {
                    let admitted = messages
                        .iter()
                        .take_while(|message| allowance.admit(&message.extent))
                        .count();
                    messages.truncate(admitted);
                    kept_count += admitted as u64;
                    runs.push_back(MatchedMessages::MemoryOnly(messages));
                }
            }
        }

        self.runs = runs;
        let dropped = self.count - kept_count;
        self.count = kept_count;
        dropped
    }

    /// Returns the matching messages in order, as [`Self::encode_remaining_matches`] has encoded
    /// them.
    pub(crate) fn into_encoded_matches(self) -> impl Iterator<Item = MatchedMessages> {
        self.runs.into_iter()
    }
}

/// How many more messages, and bytes of bodies, a truncation keeps.
struct Allowance {
    count: u64,
    bytes: u64,
}

impl Allowance {
    /// Deducts a message and returns true if it fits. Once a message does not fit, no later one
    /// does.
    fn admit(&mut self, extent: &Extent) -> bool {
        if self.count == 0 || extent.body_bytes > self.bytes {
            self.count = 0;
            return false;
        }
        self.count -= 1;
        self.bytes -= extent.body_bytes;
        true
    }
}

/// Drains `stored` into an encoded page. Returns `None` if it is empty.
fn encode_as_index_page(
    stored: &mut Vec<QueueItem>,
    page_budget: &Arc<IndexMemoryBudget>,
) -> Option<MatchedMessages> {
    let count = stored.len() as u64;
    let numbered = (1..).zip(stored.drain(..));
    let packed = Packed::pack(numbered.map(|(sequence, item)| StoredEntry {
        sequence: Sequence(sequence),
        ..item.to_stored_entry()
    }))?;
    Some(MatchedMessages::Stored(
        page_budget.store_index_page(packed),
        count,
    ))
}
