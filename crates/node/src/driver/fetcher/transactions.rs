//! Keeps the messages of large transactions that are being read.
//!
//! A transaction is one journal record, and a queue reads a few of its messages at a time. Each of those
//! reads would otherwise read and decode the whole record.
//!
//! Invariant: apart from the newest, the records fit into the limit that [`Transactions::insert`] gets.

use std::collections::VecDeque;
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

/// The record that was used last is at the back.
#[derive(Default)]
pub(super) struct Transactions(Mutex<VecDeque<Record>>);

struct Record {
    key: ChunkKey,
    parts: Parts,
    bytes: u64,
    used_at: Instant,
}

impl Transactions {
    pub(super) fn get(&self, key: ChunkKey) -> Option<Parts> {
        let mut records = self.0.lock();
        let position = records.iter().position(|record| record.key == key)?;
        let mut record = records.remove(position)?;
        record.used_at = Instant::now();
        let parts = Arc::clone(&record.parts);
        records.push_back(record);
        Some(parts)
    }

    pub(super) fn insert(&self, key: ChunkKey, parts: Parts, bytes: u64, total_bytes_max: u64) {
        let mut records = self.0.lock();
        records.retain(|record| record.key != key);
        let mut total_bytes = bytes + records.iter().map(|record| record.bytes).sum::<u64>();
        while total_bytes > total_bytes_max
            && let Some(oldest) = records.pop_front()
        {
            total_bytes -= oldest.bytes;
        }
        records.push_back(Record {
            key,
            parts,
            bytes,
            used_at: Instant::now(),
        });
    }

    /// Drops the idle records, and returns whether any remain.
    pub(super) fn drop_idle(&self) -> bool {
        let mut records = self.0.lock();
        records.retain(|record| record.used_at.elapsed() < IDLE_TIME_MAX);
        !records.is_empty()
    }
}
