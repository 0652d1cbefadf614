//! Keeps the messages of large transactions that are being read.
//!
//! A transaction is one journal record, and a queue reads a few of its messages at a time. Each of those
//! reads would otherwise read and decode the whole record.
//!
//! A record in use is never replaced, because queues that read in turn would then all miss.
//!
//! Invariant: several records together fit into the limit that [`Transactions::insert`] gets.

use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_model::Message;
use parking_lot::Mutex;

use crate::driver::chunks::ChunkKey;

/// A smaller record costs little more to read than a batch of its messages.
pub(super) const RECORD_BYTES_MIN: usize = 1 << 20;

/// A record is dropped when it has not been used for this long.
pub(super) const IDLE_TIME_MAX: Duration = Duration::from_secs(2);

/// The message of each fact in a record, if it has one.
pub(super) type Parts = Arc<[Option<Arc<Message>>]>;

#[derive(Default)]
pub(super) struct Transactions(Mutex<Vec<Record>>);

struct Record {
    key: ChunkKey,
    parts: Parts,
    bytes: u64,
    used_at: Instant,
}

impl Transactions {
    /// Returns a record's messages. The record is dropped when the last of them is wanted.
    pub(super) fn get(&self, key: ChunkKey, part: u32) -> Option<Parts> {
        let mut records = self.0.lock();
        let position = records.iter().position(|record| record.key == key)?;
        let record = records.get_mut(position)?;
        record.used_at = Instant::now();
        let parts = Arc::clone(&record.parts);
        if parts.iter().rposition(Option::is_some) == Some(part as usize) {
            records.swap_remove(position);
        }
        Some(parts)
    }

    pub(super) fn insert(&self, key: ChunkKey, parts: Parts, bytes: u64, total_bytes_max: u64) {
        let mut records = self.0.lock();
        records.retain(|record| record.key != key);
        let used_bytes: u64 = records.iter().map(|record| record.bytes).sum();
        if records.is_empty() || used_bytes + bytes <= total_bytes_max {
            records.push(Record {
                key,
                parts,
                bytes,
                used_at: Instant::now(),
            });
        }
    }

    /// Drops the idle records, and returns whether any remain.
    pub(super) fn drop_idle(&self) -> bool {
        let mut records = self.0.lock();
        records.retain(|record| record.used_at.elapsed() < IDLE_TIME_MAX);
        !records.is_empty()
    }
}
