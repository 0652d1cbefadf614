//! Headers that consumers have added to the messages of a queue with the AMQP 1.0 outcome
//! `modified`.
//!
//! The headers of removed entries are cleaned up only periodically, so that settling an entry needs
//! no lookup.

use std::collections::BTreeMap;

use menzil_model::{Sequence, Table};

use super::Queue;

/// The memory overhead of a map entry, apart from its headers.
const ENTRY_BYTES: u64 = 64;

/// Below this size in bytes, the map is not searched for the headers of removed entries.
const CLEANUP_BYTES_MIN: u64 = 4 << 10;

/// The added headers of a queue's entries, by sequence.
#[derive(Clone, Debug, Default)]
pub(crate) struct Annotations {
    pub(crate) by_entry: BTreeMap<Sequence, Table>,
    pub(crate) bytes: u64,
    /// The value of `bytes` after the headers of settled messages were last removed.
    bytes_after_cleanup: u64,
}

impl Queue {
    /// The headers that were added to an entry.
    pub(crate) fn annotations_of(&self, sequence: Sequence) -> Option<&Table> {
        self.annotations.as_ref()?.by_entry.get(&sequence)
    }

    pub(crate) fn annotation_bytes(&self) -> u64 {
        self.annotations
            .as_ref()
            .map_or(0, |annotations| annotations.bytes)
    }

    /// Sets the added headers of an entry, replacing earlier ones.
    pub(crate) fn add_message_annotations(&mut self, sequence: Sequence, headers: Table) {
        if let Some(annotations) = &self.annotations
            && annotations.bytes > CLEANUP_BYTES_MIN.max(2 * annotations.bytes_after_cleanup)
        {
            self.remove_stale_annotations();
        }

        let annotations = self.annotations.get_or_insert_default();
        annotations.bytes += annotation_memory_bytes(&headers);
        if let Some(replaced) = annotations.by_entry.insert(sequence, headers) {
            annotations.bytes -= annotation_memory_bytes(&replaced);
        }
    }

    /// Removes the headers of entries that are no longer in the queue.
    pub(crate) fn remove_stale_annotations(&mut self) {
        if let Some(annotations) = &mut self.annotations {
            annotations.by_entry.retain(|sequence, _| {
                self.index.has_ready_or_unacked(*sequence) || self.index.is_delayed(*sequence)
            });
            annotations.bytes = annotations
                .by_entry
                .values()
                .map(annotation_memory_bytes)
                .sum();
            annotations.bytes_after_cleanup = annotations.bytes;
        }
    }
}

fn annotation_memory_bytes(headers: &Table) -> u64 {
    headers.as_bytes().len() as u64 + ENTRY_BYTES
}
