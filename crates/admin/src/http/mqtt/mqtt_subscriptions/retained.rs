//! Reads the retained messages of a new subscription, one batch for each poll.
//!
//! A batch consists of pages, each of which is looked up while the virtual host is locked once.
//!
//! An entry is a reference to a stored message, whose payload is then loaded from the journal.

use menzil_base::clock::system_ms;
use menzil_core::PeekedEntry;
use menzil_core::viewer::{ViewedMessage, ViewerOptions};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::inspection::peek::{self, PeekedItem};

use crate::http::prelude::*;

/// A batch ends with the page that reaches this size.
const BATCH_BYTES: usize = 2 << 20;
/// The maximum number of pages in a batch, which limits the search if few of many topics match.
const BATCH_PAGES_MAX: usize = 256;

/// A position among the retained messages that a list of filters matches.
#[derive(Default)]
pub(super) struct RetainedCursor {
    filter_index: usize,
    /// The topic after which the search for the current filter continues.
    after: Option<Vec<u8>>,
}

impl RetainedCursor {
    /// Reads the next messages from the journal. Blocks the thread.
    pub(super) fn next_batch(
        &mut self,
        node: &Node,
        shard: &ShardDriver,
        options: &ViewerOptions,
    ) -> Result<Vec<ViewedMessage>, ApiError> {
        let mut messages = Vec::new();
        let mut bytes = 0;
        for _ in 0..BATCH_PAGES_MAX {
            let Some(entries) = self.next_page(node, shard, options) else {
                break;
            };
            let page = load_messages(node, shard, entries, options.payload_bytes_max)?;
            bytes += page.iter().map(ViewedMessage::memory_bytes).sum::<usize>();
            messages.extend(page);
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        Ok(messages)
    }

    /// Returns the next page of entries, or `None` after the last page of the last filter.
    fn next_page(
        &mut self,
        node: &Node,
        driver: &ShardDriver,
        options: &ViewerOptions,
    ) -> Option<Vec<PeekedEntry>> {
        let filter = options.filters.get(self.filter_index)?;
        let now_ms = driver.now_ms(node);
        Some(driver.inspect(|shard| {
            let page = shard.view_retained(filter.as_bytes(), self.after.as_deref());
            // `behind` is the topic at which the search continues, or `None` once this filter is
            // finished.
            if page.behind.is_none() {
                self.filter_index += 1;
            }
            self.after = page.behind;
            page.found
                .iter()
                .filter(|retained| retained.expires_at.is_none_or(|at| at > now_ms))
                .filter(|retained| options.may_read(&retained.topic))
                .filter(|retained| !shard.withholds_retained(&retained.topic))
                .filter_map(|retained| shard.peek_retained(&retained.topic))
                .collect()
        }))
    }
}

/// Loads the messages of a page from the journal, with up to `bytes_max` bytes of each payload.
fn load_messages(
    node: &Node,
    shard: &ShardDriver,
    entries: Vec<PeekedEntry>,
    bytes_max: usize,
) -> Result<Vec<ViewedMessage>, ApiError> {
    if !entries.is_empty() {
        // Only committed records can be read, and only those may be revealed.
        node.log.sync_blocking(&shard.commit_progress)?;
    }
    let to_viewed_message = |peeked: PeekedItem| {
        let payload_bytes = peeked.entry.body_bytes();
        let message = peeked.message?;
        Some(ViewedMessage::from_retained(
            &message,
            payload_bytes,
            bytes_max,
            system_ms(),
        ))
    };
    // Each entry is read separately, because a read identifies entries by their position in a
    // queue.
    let peeked = entries
        .into_iter()
        .flat_map(|entry| peek::read(node, shard, vec![entry], bytes_max as u64));
    Ok(peeked.filter_map(to_viewed_message).collect())
}
