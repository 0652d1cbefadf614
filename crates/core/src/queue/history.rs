//! The redelivered flags and delivery counts of an encoded page of queue entries. They are equal
//! for many consecutive entries, so they are run-length encoded.

use super::item::QueueItem;

/// The run-length encoded redelivered flags and delivery counts of a page of entries. Invariant:
/// the runs cover the page's entries, in order.
#[derive(Debug)]
pub(crate) struct DeliveryHistory {
    /// The length of each run, and the values that its entries share.
    runs: Vec<(u32, EntryDeliveryCounts)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EntryDeliveryCounts {
    redelivered: bool,
    /// The number of failed deliveries.
    failed: u16,
    /// The number of deliveries that ended in a requeue, whether or not they failed.
    acquired: u16,
}

impl EntryDeliveryCounts {
    fn from_item(item: &QueueItem) -> Self {
        Self {
            redelivered: item.redelivered,
            failed: item.failed_count,
            acquired: item.acquired_count,
        }
    }
}

impl DeliveryHistory {
    /// Encodes the delivery history of these entries. Returns `None` if none was delivered before.
    pub(crate) fn from_items<'a>(items: impl Iterator<Item = &'a QueueItem>) -> Option<Self> {
        let mut runs: Vec<(u32, EntryDeliveryCounts)> = Vec::new();
        for deliveries in items.map(EntryDeliveryCounts::from_item) {
            match runs.last_mut() {
                Some((count, last)) if *last == deliveries => *count += 1,
                Some(_) | None => runs.push((1, deliveries)),
            }
        }
        let is_empty = runs
            .iter()
            .all(|(_, run)| *run == EntryDeliveryCounts::default());
        (!is_empty).then_some(Self { runs })
    }

    /// Returns a function that sets the redelivered flag and delivery counts of each entry in turn.
    pub(crate) fn delivery_count_restorer(&self) -> impl FnMut(QueueItem) -> QueueItem {
        let mut entry_counts = self
            .runs
            .iter()
            .flat_map(|(count, run)| (0..*count).map(move |_| *run));
        move |item| {
            let run = entry_counts.next().unwrap_or_default();
            QueueItem {
                redelivered: run.redelivered,
                failed_count: run.failed,
                acquired_count: run.acquired,
                ..item
            }
        }
    }

    /// Returns the number of entries with a nonzero delivery count, and the number of their runs.
    pub(crate) fn count_entries_and_runs(&self) -> (u64, u64) {
        self.runs
            .iter()
            .filter(|(_, run)| run.acquired > 0)
            .fold((0, 0), |(entries, runs), (count, _)| {
                (entries + u64::from(*count), runs + 1)
            })
    }
}
