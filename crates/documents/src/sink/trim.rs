//! Chooses the documents that one call of `Sink::trim` deletes to keep a collection within its
//! retention limits on count, size and age.

use std::ops::ControlFlow;

use super::{Retention, State};

/// The most documents and bytes that one call deletes, so that it delays the next append only
/// briefly.
pub(super) const DOCUMENTS_MAX: u64 = 5000;
const BYTES_MAX: u64 = 16 << 20;

/// A selection in progress. The caller queries the candidates, passes each to [`TrimBatch::add`],
/// and then deletes `ids`.
pub(super) struct TrimBatch {
    /// The clauses after `FROM` that select the candidates, oldest first.
    pub(super) candidates: String,
    /// The documents to delete, and their size.
    pub(super) ids: Vec<i64>,
    pub(super) bytes: u64,
    /// The selection is complete when it has both this many documents and this many bytes.
    documents_wanted: u64,
    bytes_wanted: u64,
    /// The highest id to delete. Later documents are still needed to compute time series.
    id_max: i64,
}

impl TrimBatch {
    /// Starts a selection. Returns `None` if a collection in this state cannot exceed `retention`.
    pub(super) fn new(
        retention: Retention,
        state: &State,
        documents_max: u64,
        id_max: i64,
    ) -> Option<Self> {
        let State { count, bytes, .. } = *state;
        let excess = |value: u64, max: Option<u64>| max.map_or(0, |max| value.saturating_sub(max));
        let mut documents_wanted = excess(count, retention.documents_max);
        let bytes_wanted = excess(bytes, retention.bytes_max);

        if count == 0 {
            return None;
        }
        let average_bytes = (bytes / count).max(1);
        let batch_size = (BYTES_MAX / average_bytes).clamp(1, documents_max);
        let estimated_excess = documents_wanted.max(bytes_wanted.div_ceil(average_bytes));
        let candidates = if estimated_excess > 0 {
            format!("ORDER BY id LIMIT {}", estimated_excess.min(batch_size))
        } else {
            // Only the age is left to check. Order by time and not by id, because after a clock
            // error a document with a future time would block the deletion of all later ones.
            let min = i64::try_from(retention.received_at_min?).unwrap_or(i64::MAX);
            documents_wanted = batch_size;
            format!("WHERE received_at < {min} ORDER BY received_at LIMIT {batch_size}")
        };
        Some(Self {
            candidates,
            ids: Vec::new(),
            bytes: 0,
            documents_wanted,
            bytes_wanted,
            id_max,
        })
    }

    /// Adds the next candidate, and breaks if no more are needed.
    pub(super) fn add(&mut self, id: i64, bytes: u64) -> ControlFlow<()> {
        if id > self.id_max {
            return ControlFlow::Break(());
        }
        self.ids.push(id);
        self.bytes += bytes;
        let is_complete = self.count() >= self.documents_wanted && self.bytes >= self.bytes_wanted;
        if is_complete || self.bytes >= BYTES_MAX {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    pub(super) fn count(&self) -> u64 {
        self.ids.len() as u64
    }
}
