//! Keeps the messages of the records that many reads need. Each of those reads would otherwise read and
//! decode the whole record. There are two kinds:
//!
//! - A large transaction is one record, and a queue reads a few of its messages at a time.
//! - A *broadcast* is a message whose record lists many queues or sessions, each of which reads it.
//!
//! A record in use is never replaced, because queues that read in turn would then all miss.
//!
//! Invariant: several records together fit into their share of the memory watermark.

use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_core::FetchRequest;
use menzil_model::{Map, Message};
use parking_lot::Mutex;

use crate::driver::chunks::ChunkKey;
use crate::driver::shard_driver::InstanceId;

/// A smaller transaction costs little more to read than a batch of its messages.
const TRANSACTION_BYTES_MIN: u64 = 1 << 20;
/// A broadcast's record is at least this much larger than its message. That is about 100 recipients.
const RECIPIENT_BYTES_MIN: u64 = 512;
/// The memory of a kept message, apart from its content.
const MESSAGE_OVERHEAD_BYTES: u64 = 256;

/// A transaction is kept while all records take less than the memory watermark divided by this.
const TRANSACTION_DIVISOR: u64 = 8;
/// The same for a broadcast.
const BROADCAST_DIVISOR: u64 = 32;
/// The limit of all records, whatever the watermark.
const BYTES_MAX: u64 = 1 << 30;

/// A record is dropped when it has not been used for one to two times this long.
pub(super) const IDLE_TIME_MAX: Duration = Duration::from_secs(2);

/// The message of each fact in a record, if it has one.
pub(super) type Part = Option<Arc<Message>>;

#[derive(Default)]
pub(super) struct KeptRecords(Mutex<Records>);

#[derive(Default)]
struct Records {
    by_key: Map<ChunkKey, Record>,
    bytes: u64,
    /// When the idle records were last dropped.
    swept_at: Option<Instant>,
}

struct Record {
    parts: Box<[Part]>,
    /// The part after which a transaction is dropped. A broadcast has none, because other queues follow.
    last_part: Option<usize>,
    bytes: u64,
    /// Whether the record has been used since the idle ones were last dropped.
    is_used: bool,
}

impl KeptRecords {
    /// Returns the kept message for each request, or `None` if no request has one.
    pub(super) fn find(&self, instance: InstanceId, wanted: &[FetchRequest]) -> Option<Vec<Part>> {
        let mut records = self.0.lock();
        if records.by_key.is_empty() {
            return None;
        }
        let found: Vec<_> = wanted
            .iter()
            .map(|request| records.find(instance, request))
            .collect();
        found.iter().any(Option::is_some).then_some(found)
    }

    /// Keeps the messages of a record if further reads will probably need them, and if there is room.
    /// `parts` may omit the last ones.
    #[inline]
    pub(super) fn offer(&self, key: ChunkKey, parts: &[Part], record_bytes: u64, watermark: u64) {
        let messages = parts.iter().flatten();
        let count = messages.clone().count() as u64;
        let message_bytes: u64 = messages.map(|message| message.total_bytes()).sum();
        let (last_part, divisor) = if count > 1 && record_bytes >= TRANSACTION_BYTES_MIN {
            let last_part = parts.iter().rposition(Option::is_some);
            (last_part, TRANSACTION_DIVISOR)
        } else if count > 0 && record_bytes >= message_bytes + count * RECIPIENT_BYTES_MIN {
            (None, BROADCAST_DIVISOR)
        } else {
            return;
        };
        let record = Record {
            parts: parts.into(),
            last_part,
            bytes: message_bytes + count * MESSAGE_OVERHEAD_BYTES,
            is_used: true,
        };
        let bytes_max = BYTES_MAX.min(watermark / divisor);
        self.0.lock().insert(key, record, bytes_max);
    }

    /// Drops the idle records, and returns whether any remain.
    pub(super) fn drop_idle(&self) -> bool {
        let mut records = self.0.lock();
        if records.by_key.is_empty() {
            return false;
        }
        if records
            .swept_at
            .is_none_or(|at| at.elapsed() >= IDLE_TIME_MAX)
        {
            records.sweep();
        }
        !records.by_key.is_empty()
    }
}

impl Records {
    fn find(&mut self, instance: InstanceId, request: &FetchRequest) -> Part {
        if request.chunks.count > 0 {
            return None;
        }
        let key = (instance, request.origin.index);
        let part = request.origin.part as usize;
        let record = self.by_key.get_mut(&key)?;
        record.is_used = true;
        let message = record.parts.get(part)?.clone();
        if record.last_part == Some(part) {
            self.remove(key);
        }
        message
    }

    fn insert(&mut self, key: ChunkKey, record: Record, bytes_max: u64) {
        self.remove(key);
        if self.by_key.is_empty() || self.bytes + record.bytes <= bytes_max {
            self.bytes += record.bytes;
            self.by_key.insert(key, record);
        }
    }

    fn remove(&mut self, key: ChunkKey) {
        if let Some(record) = self.by_key.remove(&key) {
            self.bytes -= record.bytes;
        }
    }

    fn sweep(&mut self) {
        self.swept_at = Some(Instant::now());
        self.by_key
            .retain(|_, record| std::mem::take(&mut record.is_used));
        self.by_key.shrink_to_fit();
        self.bytes = self.by_key.values().map(|record| record.bytes).sum();
    }
}
