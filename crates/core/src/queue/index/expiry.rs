//! Finds the ready entries that expire next. Only a lower bound on the earliest expiry is kept, not
//! a list. If entries expire in arrival order, as they do with a per-queue TTL, the expired ones
//! are at the head.

use menzil_model::Sequence;

use super::QueueIndex;

/// A lower bound on when the next ready entry expires. Removing an entry does not update it.
#[derive(Clone, Copy, Debug)]
pub(super) struct EarliestExpiry {
    /// No ready entry expires before this time.
    first: u64,
    /// The latest expiry time of all inserted entries.
    last: u64,
    /// Whether the entries expire in queue order.
    in_order: bool,
}

const NEVER: u64 = u64::MAX;

impl Default for EarliestExpiry {
    fn default() -> Self {
        Self {
            first: NEVER,
            last: 0,
            in_order: true,
        }
    }
}

impl EarliestExpiry {
    /// Updates the bound with the expiry time of an inserted entry.
    pub(super) fn record_insert(&mut self, expires_at: Option<u64>) {
        let Some(at) = expires_at else { return };
        self.in_order &= at >= self.last;
        self.last = self.last.max(at);
        self.first = self.first.min(at);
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
        self.first = self.first.min(expires_at.unwrap_or(NEVER));
    }
}

/// The state of a scan for expired entries.
struct ExpiryScan {
    now: u64,
    count_max: usize,
    due: Vec<Sequence>,
    /// The earliest expiry time among the entries that this scan has not selected for removal.
    next: u64,
}

impl ExpiryScan {
    /// Examines one entry. Returns false if the scan can stop, provided that entries expire in
    /// order.
    fn visit_entry(&mut self, sequence: Sequence, expires_at: Option<u64>) -> bool {
        match expires_at {
            Some(at) if at <= self.now && self.due.len() < self.count_max => {
                self.due.push(sequence);
                true
            }
            Some(at) => {
                self.next = self.next.min(at);
                false
            }
            None => true,
        }
    }
}

impl QueueIndex {
    /// Returns a lower bound on when the first ready or delayed entry expires.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        let ready = (self.expiry.first != NEVER).then_some(self.expiry.first);
        [ready, self.next_expiry_among_delayed()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns up to `count_max` ready or delayed entries that expire at or before `now`, in no
    /// particular order. The caller must remove them; [`QueueIndex::next_expiry`] is then exact for
    /// the rest.
    pub(crate) fn expired_entries(&mut self, now: u64, count_max: usize) -> Vec<Sequence> {
        let due = self.expired_delayed_entries(now, count_max);
        if self.expiry.first > now {
            return due;
        }
        let mut scan = ExpiryScan {
            now,
            count_max,
            due,
            next: NEVER,
        };
        for loaded in self.requeued.values() {
            scan.visit_entry(loaded.sequence(), self.expiry_of(&loaded.item));
        }
        self.scan_for_expired(&mut scan);
        self.expiry.first = scan.next;
        scan.due
    }

    /// Scans the head, the pages and the tail of the queue in that order. A page is decoded only if
    /// it may contribute an expired entry.
    fn scan_for_expired(&self, scan: &mut ExpiryScan) {
        let in_order = self.expiry.in_order;
        for loaded in &self.head {
            if !scan.visit_entry(loaded.sequence(), self.expiry_of(&loaded.item)) && in_order {
                return;
            }
        }

        for page in &self.pages {
            let Some(first) = page.earliest_expiry else {
                continue;
            };
            if first > scan.now || scan.due.len() >= scan.count_max {
                scan.next = scan.next.min(first);
                if in_order {
                    return;
                }
                continue;
            }
            for item in page.items(self.durable) {
                scan.visit_entry(item.sequence, self.expiry_of(&item));
            }
        }

        let packed = self.decoded_tail_items();
        for item in packed.chain(self.tail.iter().map(|loaded| loaded.item)) {
            if !scan.visit_entry(item.sequence, self.expiry_of(&item)) && in_order {
                return;
            }
        }
    }
}
