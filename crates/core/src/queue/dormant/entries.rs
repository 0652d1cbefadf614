//! The waiting messages of a dormant session.
//!
//! ```text
//! encoded  := saved? appended*
//! saved    := index count (length block)*     the queue's entries and their arrival times
//! appended := second row                      an entry that arrived while the session was dormant
//! ```
//!
//! `queue::index::dormant` defines `index` and `row`. Invariant: every entry is ready and durable.

use std::num::NonZeroU64;
use std::ops::Range;

use bytes::Bytes;
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{QueueId, Sequence};

use super::DormantBacklog;
use crate::mqtt::RetainedDeliveryCursor;
use crate::queue::index::SavedPages;
use crate::queue::{ArrivalTimes, Queue, QueueItem};

/// Returns the most entries with which a session can be dormant. It differs between sessions, so that
/// one broadcast does not enlarge them all at once. A client that leaves while it gets retained messages
/// can also have a whole window of unacknowledged ones.
pub(super) fn entries_max(session: QueueId, has_retained_cursors: bool) -> u64 {
    let count = if has_retained_cursors { 2000 } else { 1000 };
    count + session.0 % 500
}

/// After this many appended entries, the next one rebuilds the queue. That packs the entries, and
/// limits the work of each rebuild.
const APPENDED_MAX: u8 = 16;

/// The size of the checkpoint facts that hold entries and arrival times, without their content.
const CHECKPOINT_OVERHEAD_BYTES: u64 = 96;

/// The entries of a dormant session, and the changes that publishes have made to it.
#[derive(Debug, Default)]
pub(super) struct DormantEntries {
    encoded: Vec<u8>,
    long_queue: Option<Box<LongQueue>>,
    retained: Option<Box<RetainedProgress>>,
    has_saved_index: bool,
    appended_count: u8,
    count: u16,
    /// The number of entries that were delivered before.
    pub(super) redelivered_count: u16,
    body_bytes: u64,
    total_bytes: u64,
    /// The deadline of the queue's timer, if it is known.
    timer: Option<NonZeroU64>,
    /// The QoS 0 messages that were dropped while the session was dormant.
    pub(super) dropped_offline: u64,
}

/// What a session needs if its client has left before it had all retained messages.
#[derive(Debug)]
struct RetainedProgress {
    /// The subscriptions that have further retained messages to get.
    cursors: Vec<(Bytes, RetainedDeliveryCursor)>,
    /// The subscription identifiers of those that are waiting.
    subscription_ids: Vec<(Range<Sequence>, u32)>,
}

/// The parts of a long queue that would take too long to encode again after each rebuild.
#[derive(Debug)]
struct LongQueue {
    pages: SavedPages,
    arrivals: ArrivalTimes,
}

impl DormantEntries {
    /// Takes the entries of a queue that the caller then drops. Returns `None` if there are none.
    pub(super) fn take_from(queue: &mut Queue) -> Option<Box<Self>> {
        let index = &mut queue.index;
        let head = index.head()?.sequence;
        let mut entries = Box::new(Self {
            has_saved_index: true,
            count: index.len().try_into().unwrap_or(u16::MAX),
            redelivered_count: index
                .handoff_entries()
                .count()
                .try_into()
                .unwrap_or(u16::MAX),
            body_bytes: index.ready_bytes(),
            total_bytes: index.ready_total_bytes(),
            timer: queue.timer.and_then(NonZeroU64::new),
            ..Self::default()
        });

        let mut encoded = Vec::with_capacity(256);
        if let Some(pages) = index.save(&mut encoded) {
            let arrivals = std::mem::take(&mut queue.arrivals);
            entries.long_queue = Some(Box::new(LongQueue { pages, arrivals }));
        }
        let blocks = queue.arrivals.encode();
        encoded.put_varint(blocks.len() as u64);
        for block in blocks {
            encoded.put_long_string(&block);
        }
        entries.encoded = encoded.as_slice().into();

        let session = queue.role.session_mut()?;
        let mut retained = RetainedProgress {
            cursors: Vec::from_iter(std::mem::take(&mut session.retained_cursors)),
            subscription_ids: std::mem::take(&mut session.retained_subscription_ids),
        };
        retained
            .subscription_ids
            .retain(|(sequences, _)| sequences.end > head);
        if !retained.cursors.is_empty() || !retained.subscription_ids.is_empty() {
            entries.retained = Some(Box::new(retained));
        }
        Some(entries)
    }

    /// Adds the entries to an empty queue whose other fields are already restored.
    pub(super) fn restore(&self, queue: &mut Queue) {
        let mut encoded = Reader::new(&self.encoded);
        if self.has_saved_index {
            let pages = self.long_queue.as_ref().map(|long| &long.pages);
            queue.index.restore(&mut encoded, pages);
            for _ in 0..encoded.varint().unwrap_or(0) {
                queue.restore_arrivals(encoded.long_string().unwrap_or_default());
            }
        }
        if let Some(long) = &self.long_queue {
            queue.arrivals = long.arrivals.clone();
            queue.arrival_second = long.arrivals.last_second();
        }

        while let Ok(second) = encoded.u32() {
            let item = QueueItem::read_row(&mut encoded);
            queue.record_arrival(second);
            queue.advance_sequence_past(item.sequence);
            queue.counters.entered += 1;
            let memory_limit = 0;
            queue.index.insert(item, None, memory_limit);
        }
        if let Some(session) = queue.role.session_mut() {
            session.dropped_offline += self.dropped_offline;
            if let Some(retained) = &self.retained {
                session.retained_cursors = retained.cursors.iter().cloned().collect();
                session
                    .retained_subscription_ids
                    .clone_from(&retained.subscription_ids);
            }
        }
    }

    pub(super) fn has_room(&self, session: QueueId) -> bool {
        let has_cursors = self
            .retained
            .as_ref()
            .is_some_and(|retained| !retained.cursors.is_empty());
        let count_max = entries_max(session, has_cursors);
        self.appended_count < APPENDED_MAX && u64::from(self.count) < count_max
    }

    /// Adds an entry that arrived in this second, which requires [`DormantEntries::has_room`].
    pub(super) fn append(&mut self, item: &QueueItem, second: u32) {
        let mut row = Vec::with_capacity(128);
        row.put_u32(second);
        item.put_row(&mut row);
        self.encoded.reserve_exact(row.len());
        self.encoded.extend_from_slice(&row);
        self.appended_count += 1;
        self.count += 1;
        self.body_bytes += item.extent.body_bytes;
        self.total_bytes += item.extent.total_bytes;
    }

    /// See [`Queue::timer_covers_expiry`].
    pub(super) fn timer_covers_expiry(&self, now: u64, expires_at: u64) -> bool {
        self.timer
            .is_some_and(|at| now < at.get() && at.get() <= expires_at)
    }

    pub(super) fn backlog(&self) -> DormantBacklog {
        DormantBacklog {
            count: self.count.into(),
            body_bytes: self.body_bytes,
            total_bytes: self.total_bytes,
        }
    }

    /// Estimates the size of the entries in a checkpoint.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        if self.count == 0 {
            return 0;
        }
        let long_bytes = self.long_queue.as_ref().map_or(0, |long| {
            long.pages.checkpoint_bytes + long.arrivals.size_bytes()
        });
        CHECKPOINT_OVERHEAD_BYTES + self.encoded.len() as u64 + long_bytes
    }
}
