//! Lets workers continue that publish on a second connection before they acknowledge (ADR 0022).
//!
//! Such a connection looks like any other publisher, and blocking it keeps the backlog from
//! shrinking. When a blocked backlog *stalls*, its publishers therefore get a little credit, and then
//! as much as leaves the backlog. A worker earns its credit back. A flood does not, so the backlog
//! stalls again, and the connection that has published the most is excluded.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::ConnectionId;

/// A backlog has stalled after this many reviews, about three seconds, without progress.
const STALL_REVIEWS: u32 = 30;
/// Exclusions end if nobody else uses the credit for this long, because they can hit a worker.
const EXCLUSION_REVIEWS: u32 = 150;
/// The most that one stall lets the backlog grow, apart from the last message.
const STEP_BYTES_MAX: u64 = 256 << 10;
const CONNECTIONS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct StallCredit {
    /// The size up to which the backlog may be refilled. It is 0 until the first stall.
    ceiling_bytes: u64,
    credit_bytes: u64,
    /// The backlog's size at the last progress. Progress is a smaller size, or a use of the credit.
    progress_bytes: u64,
    idle_reviews: u32,
    has_waiting_publisher: bool,
    /// What each connection has published since the last stall.
    published_bytes: BTreeMap<ConnectionId, u64>,
    excluded: BTreeSet<ConnectionId>,
}

impl StallCredit {
    /// Returns whether the connection may publish `bytes`, and deducts them if so.
    pub(super) fn try_use(&mut self, connection: ConnectionId, bytes: u64) -> bool {
        if self.excluded.contains(&connection) {
            return false;
        }
        if self.credit_bytes == 0 {
            self.has_waiting_publisher = true;
            return false;
        }
        self.credit_bytes = self.credit_bytes.saturating_sub(bytes);
        self.progress_bytes = u64::MAX;
        *self.published_bytes.entry(connection).or_default() += bytes;
        if self.published_bytes.len() > CONNECTIONS_MAX {
            self.published_bytes.pop_first();
        }
        true
    }

    pub(super) fn was_used_by(&self, connection: ConnectionId) -> bool {
        self.published_bytes.contains_key(&connection)
    }

    /// Renews the credit of a backlog that has `bytes`, and may grow by `remaining_bytes`. Returns
    /// whether a waiting publisher should try again.
    pub(super) fn review(
        &mut self,
        bytes: u64,
        remaining_bytes: u64,
        awaits_acknowledgement: impl FnOnce() -> bool,
    ) -> bool {
        self.idle_reviews += 1;
        let is_full = bytes >= self.ceiling_bytes;
        let idle_reviews_max = if is_full {
            STALL_REVIEWS
        } else {
            EXCLUSION_REVIEWS
        };
        if bytes < self.progress_bytes || self.progress_bytes == 0 {
            self.progress_bytes = bytes;
            self.idle_reviews = 0;
        } else if self.idle_reviews >= idle_reviews_max {
            self.progress_bytes = bytes;
            self.idle_reviews = 0;
            if !is_full {
                self.excluded.clear();
            } else if awaits_acknowledgement() {
                self.exclude_heaviest();
                self.ceiling_bytes = bytes + (remaining_bytes / 32).clamp(1, STEP_BYTES_MAX);
            }
        }
        self.credit_bytes = self.ceiling_bytes.saturating_sub(bytes);
        self.credit_bytes > 0 && std::mem::take(&mut self.has_waiting_publisher)
    }

    fn exclude_heaviest(&mut self) {
        let heaviest = std::mem::take(&mut self.published_bytes)
            .into_iter()
            .max_by_key(|(_, bytes)| *bytes);
        self.excluded
            .extend(heaviest.map(|(connection, _)| connection));
        if self.excluded.len() > CONNECTIONS_MAX {
            self.excluded.pop_first();
        }
    }
}
