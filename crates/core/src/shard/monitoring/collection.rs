//! The disk space and memory for which a collection is blamed, apart from its waiting messages.

use super::backlog::{ENTRY_BYTES, Measurement};
use super::growth::IGNORED_GROWTH_BYTES;

/// The approximate memory of a busy collection's batches and database cache.
const WRITER_BYTES_MAX: u64 = 16 << 20;
/// A small collection that was found at a start may grow by this fraction, because there can be many.
const IGNORED_GROWTH_DIVISOR: u64 = 64;
/// A collection is level if it keeps less than a thirty-second of this many received bytes.
const WINDOW_BYTES: u64 = 2 << 20;
const LEVEL_GROWTH_DIVISOR: u64 = 32;

/// The size of a collection, as its writer reports it.
#[derive(Clone, Copy, Debug)]
pub struct CollectionSize {
    /// The number of its documents.
    pub count: u64,
    /// Their size.
    pub bytes: u64,
    /// The size of all collections on the node if this is one of the larger, and otherwise `bytes`.
    pub joint_bytes: u64,
    /// Whether retention has just deleted some of it.
    pub was_trimmed: bool,
}

/// A collection's part in the database file that it shares with the others of its virtual host.
#[derive(Debug)]
pub(super) struct CollectionShare {
    database_bytes_min: u64,
    pub(super) received_bytes: u64,
    documents: Option<DocumentSize>,
    /// Whether all its documents count, and not only those that it has added near the limit.
    counts_all_documents: bool,
    /// The start of the current window, once retention has deleted documents.
    window: Option<Window>,
    /// Whether the size of the documents is from before the shard started.
    pub(super) has_stored_size: bool,
}

/// The start of a period in which the growth of the documents is compared with what they receive.
#[derive(Clone, Copy, Debug)]
struct Window {
    document_bytes: u64,
    received_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct DocumentSize {
    bytes: u64,
    bytes_min: u64,
}

impl CollectionShare {
    pub(super) fn new(database_bytes: u64) -> Self {
        Self {
            database_bytes_min: database_bytes,
            received_bytes: 0,
            documents: None,
            counts_all_documents: false,
            window: None,
            has_stored_size: false,
        }
    }

    /// Returns the share of a collection that was blocked before the shard started. It counts all
    /// documents, which took `bytes` then.
    pub(super) fn restored(database_bytes: u64, bytes: u64, was_trimmed: bool) -> Self {
        let window = Window {
            document_bytes: bytes,
            received_bytes: 0,
        };
        Self {
            documents: Some(DocumentSize {
                bytes,
                bytes_min: bytes,
            }),
            counts_all_documents: true,
            window: was_trimmed.then_some(window),
            has_stored_size: true,
            ..Self::new(database_bytes)
        }
    }

    pub(super) fn was_trimmed(&self) -> bool {
        self.window.is_some()
    }

    /// Returns the size that the writer last reported, or 0.
    pub(super) fn document_bytes(&self) -> u64 {
        self.documents.map_or(0, |documents| documents.bytes)
    }

    pub(super) fn set_size(&mut self, size: CollectionSize) {
        let bytes = size.bytes + size.count * ENTRY_BYTES;
        // Blocking a collection that retention keeps level would save no space, and the block would
        // never end. Its growth is therefore measured again from here.
        if size.was_trimmed && self.has_become_level(bytes) {
            self.documents = None;
            self.counts_all_documents = false;
        }
        let bytes_min = self.documents.map_or(bytes, |own| own.bytes_min.min(bytes));
        self.documents = Some(DocumentSize { bytes, bytes_min });
    }

    /// Whether retention has just begun to delete, or has made room for nearly all of the last window.
    fn has_become_level(&mut self, document_bytes: u64) -> bool {
        let next = Window {
            document_bytes,
            received_bytes: self.received_bytes,
        };
        let Some(window) = self.window else {
            self.window = Some(next);
            return true;
        };
        let received_bytes = self.received_bytes - window.received_bytes;
        if received_bytes < WINDOW_BYTES {
            return false;
        }
        self.window = Some(next);
        document_bytes <= window.document_bytes + received_bytes / LEVEL_GROWTH_DIVISOR
    }

    /// Begins to count all documents if they have grown noticeably. Returns whether that is new.
    pub(super) fn try_count_all_documents(&mut self) -> bool {
        let kept_bytes = self.kept_bytes();
        let has_grown = self.documents.is_some_and(|own| {
            kept_bytes > IGNORED_GROWTH_BYTES.min(own.bytes / IGNORED_GROWTH_DIVISOR)
        });
        // At its retention, a collection varies with the sizes of its documents.
        let is_varying = self.window.is_some() && kept_bytes < self.received_bytes / 2;
        has_grown && !is_varying && !std::mem::replace(&mut self.counts_all_documents, true)
    }

    /// Adds the collection's documents and its writer to the measurement of its waiting messages.
    pub(super) fn add_to(
        &mut self,
        measurement: &mut Measurement,
        database_bytes: u64,
        is_writing: bool,
    ) {
        self.database_bytes_min = self.database_bytes_min.min(database_bytes);
        measurement.disk_bytes += match self.documents {
            Some(documents) if self.counts_all_documents => documents.bytes,
            // With its indexes, a document takes up to about twice the size of its message.
            _ => (database_bytes - self.database_bytes_min).min(2 * self.kept_bytes()),
        };
        measurement.room_percent = None;
        // The writer uses memory for as long as new messages keep it behind.
        if is_writing {
            let waiting_bytes = measurement.message_bytes.min(self.received_bytes);
            measurement.memory_bytes += waiting_bytes.min(WRITER_BYTES_MAX);
        }
    }

    /// Returns the size of the received messages that retention has not made room for.
    fn kept_bytes(&self) -> u64 {
        let growth = self
            .documents
            .map_or(u64::MAX, |own| own.bytes - own.bytes_min);
        self.received_bytes.min(growth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Receives 1 MiB for each of the sizes, which retention leaves.
    fn receive(share: &mut CollectionShare, sizes_mib: impl IntoIterator<Item = u64>) {
        for bytes in sizes_mib.into_iter().map(|size| size * MIB) {
            share.received_bytes += MIB;
            share.set_size(CollectionSize {
                count: 0,
                bytes,
                joint_bytes: bytes,
                was_trimmed: true,
            });
        }
    }

    #[test]
    fn growth_counts_only_until_retention_keeps_the_collection_level_again() {
        let mut share = CollectionShare::new(0);
        receive(&mut share, 120..=150);
        assert_eq!(share.kept_bytes(), 30 * MIB);
        assert!(share.try_count_all_documents());
        receive(&mut share, [150; 4]);
        assert_eq!(share.kept_bytes(), 0);
        assert!(!share.counts_all_documents);
    }

    #[test]
    fn a_collection_that_varies_at_its_retention_does_not_count_as_a_whole() {
        let mut share = CollectionShare::new(0);
        receive(&mut share, [140, 140, 140, 140, 140, 141, 142]);
        assert_eq!(share.kept_bytes(), 2 * MIB);
        assert!(!share.try_count_all_documents());
    }
}
