//! The disk space and memory for which a collection is blamed, apart from its waiting messages.

use super::backlog::{ENTRY_BYTES, Measurement};
use super::growth::IGNORED_GROWTH_BYTES;

/// The approximate memory of a busy collection's batches and database cache.
const WRITER_BYTES_MAX: u64 = 16 << 20;
/// A small collection that was found at a start may grow by this fraction, because there can be many.
const IGNORED_GROWTH_DIVISOR: u64 = 64;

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
    has_reached_retention: bool,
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
            has_reached_retention: false,
        }
    }

    pub(super) fn set_size(&mut self, size: CollectionSize) {
        // Blocking a collection that retention keeps level would save no space, and the block would
        // never end. Its growth is therefore measured again from here, but only once.
        if size.was_trimmed && !std::mem::replace(&mut self.has_reached_retention, true) {
            self.documents = None;
            self.counts_all_documents = false;
        }
        let bytes = size.bytes + size.count * ENTRY_BYTES;
        let bytes_min = self.documents.map_or(bytes, |own| own.bytes_min.min(bytes));
        self.documents = Some(DocumentSize { bytes, bytes_min });
    }

    /// Begins to count all documents if they have grown noticeably. Returns whether that is new.
    pub(super) fn try_count_all_documents(&mut self) -> bool {
        let has_grown = self.documents.is_some_and(|own| {
            self.kept_bytes() > IGNORED_GROWTH_BYTES.min(own.bytes / IGNORED_GROWTH_DIVISOR)
        });
        has_grown && !std::mem::replace(&mut self.counts_all_documents, true)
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
