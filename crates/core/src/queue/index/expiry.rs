//! Finds the ready entries that expire next. Only a lower bound on the earliest expiry is kept, not
//! a list. If entries expire in arrival order, as they do with a per-queue TTL, the expired ones
//! are at the head.
//!
//! The ready entries of a queue are, in delivery order, in its *head*, its *index pages* and its
//! *tail*. Pages and the tail may be compactly encoded. Requeued entries are in a separate map.

use std::ops::ControlFlow;

use menzil_model::Sequence;

use super::QueueIndex;

/// A lower bound on when the next ready entry expires. Removing an entry does not update it.
#[derive(Clone, Copy, Debug)]
pub(super) struct EarliestExpiry {
    /// No ready entry expires before this time.
    earliest: u64,
    /// The latest expiry time of all inserted entries.
    latest: u64,
    /// Whether the entries expire in queue order.
    in_order: bool,
}

const NEVER: u64 = u64::MAX;

impl Default for EarliestExpiry {
    fn default() -> Self {
        Self {
            earliest: NEVER,
            latest: 0,
            in_order: true,
        }
    }
}

impl EarliestExpiry {
    /// Passes each field to `visit` as a number, so that a dormant session can save or restore it.
    pub(super) fn visit_saved_fields(&mut self, visit: &mut impl FnMut(&mut u64)) {
        // `NEVER` becomes 0, which takes one byte.
        let mut earliest = self.earliest.wrapping_add(1);
        let mut in_order = self.in_order.into();
        visit(&mut earliest);
        visit(&mut self.latest);
        visit(&mut in_order);
        self.earliest = earliest.wrapping_sub(1);
        self.in_order = in_order != 0;
    }

    /// Updates the bound with the expiry time of an inserted entry.
    pub(super) fn record_insert(&mut self, expires_at: Option<u64>) {
        let Some(expires_at) = expires_at else { return };
        self.in_order &= expires_at >= self.latest;
        self.latest = self.latest.max(expires_at);
        self.earliest = self.earliest.min(expires_at);
    }

    /// Records an insertion before other entries, after which queue order may differ from expiry
    /// order.
    #[cold]
    pub(super) fn record_out_of_order_insert(&mut self, expires_at: Option<u64>) {
        self.in_order &= expires_at.is_none();
    }

    /// Updates the earliest expiry time for a requeued entry. Requeued entries are kept in a
    /// separate map, so `in_order` is not affected.
    pub(super) fn record_requeue(&mut self, expires_at: Option<u64>) {
        self.earliest = self.earliest.min(expires_at.unwrap_or(NEVER));
    }
}

/// The state of a scan for expired entries.
struct ExpiryScan {
    now: u64,
    count_max: usize,
    expired: Vec<Sequence>,
    /// The earliest expiry time among the entries that this scan has not selected for removal.
    earliest_remaining: u64,
}

impl ExpiryScan {
    fn can_select(&self, expires_at: u64) -> bool {
        expires_at <= self.now && self.expired.len() < self.count_max
    }

    /// Selects the entry if it has expired and the count allows it. Returns `Break` for an entry
    /// that is left to expire later. If entries expire in queue order, the scan can stop there.
    fn visit_entry(&mut self, sequence: Sequence, expires_at: Option<u64>) -> ControlFlow<()> {
        match expires_at {
            Some(expires_at) if self.can_select(expires_at) => {
                self.expired.push(sequence);
                ControlFlow::Continue(())
            }
            Some(expires_at) => {
                self.earliest_remaining = self.earliest_remaining.min(expires_at);
                ControlFlow::Break(())
            }
            None => ControlFlow::Continue(()),
        }
    }
}

impl QueueIndex {
    /// Returns a lower bound on when the first ready or delayed entry expires.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        let ready = (self.expiry.earliest != NEVER).then_some(self.expiry.earliest);
        [ready, self.next_expiry_among_delayed()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns up to `count_max` ready or delayed entries that expire at or before `now`, in no
    /// particular order. The caller must remove them; [`QueueIndex::next_expiry`] is then exact for
    /// the rest.
    pub(crate) fn expired_entries(&mut self, now: u64, count_max: usize) -> Vec<Sequence> {
        let expired = self.expired_delayed_entries(now, count_max);
        if self.expiry.earliest > now {
            return expired;
        }
        let mut scan = ExpiryScan {
            now,
            count_max,
            expired,
            earliest_remaining: NEVER,
        };
        for loaded in self.requeued.values() {
            // Requeued entries may expire in any order, so all of them are visited.
            let _ = scan.visit_entry(loaded.sequence(), self.expiry_of(&loaded.item));
        }
        self.scan_for_expired(&mut scan);
        self.expiry.earliest = scan.earliest_remaining;
        scan.expired
    }

    /// Scans the head, the pages and the tail of the queue in that order. A page is decoded only if
    /// it may contribute an expired entry.
    fn scan_for_expired(&self, scan: &mut ExpiryScan) {
        let in_order = self.expiry.in_order;
        for loaded in &self.head {
            let step = scan.visit_entry(loaded.sequence(), self.expiry_of(&loaded.item));
            if in_order && step.is_break() {
                return;
            }
        }

        for page in &self.pages {
            let Some(earliest) = page.earliest_expiry else {
                continue;
            };
            if !scan.can_select(earliest) {
                scan.earliest_remaining = scan.earliest_remaining.min(earliest);
                if in_order {
                    return;
                }
                continue;
            }
            for item in page.items(self.durable) {
                let _ = scan.visit_entry(item.sequence, self.expiry_of(&item));
            }
        }

        let encoded_tail = self.decoded_tail_items();
        for item in encoded_tail.chain(self.tail.iter().map(|loaded| loaded.item)) {
            let step = scan.visit_entry(item.sequence, self.expiry_of(&item));
            if in_order && step.is_break() {
                return;
            }
        }
    }
}
