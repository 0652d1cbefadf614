//! The times at which messages entered their queues, from which the age of a queue's oldest message
//! is computed (ADR 0038).
//!
//! Journal records do not hold these times. The *driver*, which is the code that calls the shard
//! and performs its I/O, sets the current time before it executes commands or applies facts, and a
//! checkpoint stores the recorded times:
//!
//! ```text
//! value := queue:varint block       of a `Catalogued` fact in the section "arrivals"
//! ```
//!
//! `Catalogued` is the journal's generic key-value record, and a *block* is a part of the output of
//! `ArrivalTimes::encode`.

use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Fact, Name, QueueId};

use crate::queue::{ArrivalTimes, OldestArrivals, OldestEntries, Queue};
use crate::shard::{Queues, Shard};

const SECTION: &str = "arrivals";

/// The oldest entries of a queue or session, as copied while the shard was locked.
#[derive(Clone, Debug, Default)]
pub struct OldestEntriesView(Option<Box<OldestEntries>>);

impl OldestEntriesView {
    pub(crate) fn from_queue(queue: &Queue) -> Self {
        Self(queue.oldest_entries())
    }

    /// Looks up the entries' arrival times. This may read from disk, so the shard must not be
    /// locked.
    pub fn resolve_arrival_times(&self) -> OldestArrivals {
        let entries = self.0.as_deref();
        entries.map_or_default(OldestEntries::arrival_times)
    }
}

impl Shard {
    /// Sets the arrival time of the entries that the following commands or facts create, in
    /// milliseconds since 1970. The initial value is 0, which means that the time is unknown.
    #[doc(hidden)]
    #[inline]
    pub fn set_arrival_time(&mut self, at: u64) {
        self.queues.arrival_second = u32::try_from(at / 1000).unwrap_or(0);
    }

    /// Returns the oldest entries of a session.
    #[doc(hidden)]
    pub fn view_oldest_of_session(&self, client_id: &[u8]) -> OldestEntriesView {
        let id = self.session_queue(client_id);
        id.and_then(|id| self.queues.by_id.inspect(id, OldestEntriesView::from_queue))
            .unwrap_or_default()
    }
}

impl Queues {
    /// Restores one block of a queue's arrival times from the value of a checkpoint fact.
    pub(crate) fn restore_arrival_times(&mut self, value: &[u8]) {
        let mut reader = Reader::new(value);
        if let Ok(id) = reader.varint()
            && let Some(queue) = self.by_id.get_mut(&QueueId(id))
        {
            queue.restore_arrivals(reader.rest());
        }
    }
}

pub(crate) fn is_arrival_times_section(section: &Name) -> bool {
    section.as_bytes() == SECTION.as_bytes()
}

/// Writes the arrival times of a queue to a checkpoint.
pub(crate) fn write_arrival_times(
    queue: QueueId,
    arrivals: &ArrivalTimes,
    sink: &mut dyn FnMut(&Fact),
) {
    for block in arrivals.encode() {
        let mut value = Vec::new();
        value.put_varint(queue.0);
        value.extend_from_slice(&block);
        sink(&Fact::Catalogued {
            section: Name::from(SECTION),
            key: Vec::new(),
            value: Some(value.into()),
        });
    }
}
