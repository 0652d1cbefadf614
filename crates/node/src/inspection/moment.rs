//! Distinguishes the messages that a queue had at one moment from later messages, so that an
//! operator's action never affects the wrong message.
//!
//! A *sequence* is an entry's position in its queue. A *shard driver* runs one virtual host, and is
//! replaced at every restart and every change of leader.
//!
//! A sequence is unique only while one shard driver runs, and across planned changes of leader. It
//! is used again after a crash has lost transient messages, after a restore, and in a queue or
//! virtual host that is created again.

use std::fmt;

use menzil_core::{ActionStep, PeekedEntry};
use menzil_model::QueueId;

use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;

/// Identifies a queue, its shard driver and the end of its log at one point in time.
#[derive(Clone, Copy)]
pub struct QueueVersion {
    queue_key: u64,
    driver_key: u64,
    /// The index of the last fact that had been appended to the log.
    last_fact: u64,
    time_ms: u64,
}

impl QueueVersion {
    pub fn current(node: &Node, shard: &ShardDriver, queue: QueueId) -> Self {
        Self {
            queue_key: queue_key(shard, queue),
            driver_key: driver_key(shard),
            last_fact: shard.commit_progress.appended(),
            time_ms: shard.now_ms(node),
        }
    }

    /// Rebuilds a version from the four hyphen-separated numbers of its text form.
    pub fn from_numbers([queue_key, driver_key, last_fact, time_ms]: [u64; 4]) -> Self {
        Self {
            queue_key,
            driver_key,
            last_fact,
            time_ms,
        }
    }

    /// Describes the next request of an operator's action that began at this version, such as
    /// moving messages. `sent_bytes` is an upper bound on the bytes that the action has sent so
    /// far. Only a new shard driver is told that number, because it has not seen the earlier
    /// requests.
    pub fn action_step(&self, shard: &ShardDriver, sent_bytes: u64) -> ActionStep {
        ActionStep {
            action_id: digest(&[
                self.queue_key,
                self.driver_key,
                self.last_fact,
                self.time_ms,
            ]),
            earlier_bytes: if self.has_same_driver(shard) {
                0
            } else {
                sent_bytes
            },
        }
    }

    /// Whether there was no restart or change of leader since this version was taken.
    pub fn has_same_driver(&self, shard: &ShardDriver) -> bool {
        self.driver_key == driver_key(shard)
    }

    /// Whether every change of leader since this version has kept the transient messages and their
    /// sequences, and there was no restart.
    pub fn has_same_messages(&self, shard: &ShardDriver) -> bool {
        let identity = shard.transient_identity;
        self.driver_key.wrapping_sub(identity.key) <= identity.move_count
    }

    /// Whether this version was taken for the given queue.
    pub fn is_for_queue(&self, shard: &ShardDriver, queue: QueueId) -> bool {
        self.queue_key == queue_key(shard, queue)
    }

    /// Whether it is certain that the entry's sequence belonged to no other message at this
    /// version.
    pub fn can_verify_entry(&self, shard: &ShardDriver, entry: &PeekedEntry) -> bool {
        if self.has_same_messages(shard) {
            return true;
        }
        // Otherwise, only a durable entry that was stored before this version qualifies.
        let stored = entry.stored();
        entry.is_durable()
            && stored.is_some_and(|stored| stored.origin.index <= self.last_fact)
            && arrival_ms(entry) <= self.time_ms
    }

    /// As [`QueueVersion::can_verify_entry`], for a message that a stream stored at this system
    /// time.
    pub(crate) fn can_verify_stream_time(
        &self,
        node: &Node,
        shard: &ShardDriver,
        time_ms: u64,
    ) -> bool {
        self.has_same_messages(shard) || time_ms <= shard.to_system_time(node, self.time_ms)
    }
}

impl fmt::Display for QueueVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.queue_key, self.driver_key)?;
        write!(f, "-{}-{}", self.last_fact, self.time_ms)
    }
}

/// Returns a key that differs between entries that have had the same sequence. For a durable entry
/// it is the same after a restart, and on every replica.
pub(crate) fn entry_key(shard: &ShardDriver, queue: QueueId, entry: &PeekedEntry) -> u64 {
    let source = match entry.stored() {
        Some(stored) if entry.is_durable() => digest(&[
            stored.origin.index,
            u64::from(stored.origin.part),
            entry.body_bytes(),
            arrival_ms(entry),
        ]),
        Some(_) | None => shard.transient_identity.key,
    };
    digest(&[queue_key(shard, queue), entry.sequence().0, source])
}

/// Returns a key that differs between queues and, for transient entries, after a crash or restart.
pub(crate) fn sequence_scramble_key(shard: &ShardDriver, queue: QueueId, is_durable: bool) -> u64 {
    let state_key = if is_durable {
        0
    } else {
        shard.transient_identity.key
    };
    digest(&[queue_key(shard, queue), state_key])
}

/// Returns the entry's arrival time, or 0 if the exact time is unknown.
fn arrival_ms(entry: &PeekedEntry) -> u64 {
    entry
        .arrival_time()
        .filter(|arrival| arrival.is_exact)
        .map_or(0, |arrival| arrival.at)
}

/// Returns a key for the queue and its virtual host that no later queue has. A cluster never reuses
/// a group number. A single node reuses shard numbers, but not the fact indexes that identify
/// queues.
fn queue_key(shard: &ShardDriver, queue: QueueId) -> u64 {
    let vhost = match shard.commit_progress.leadership() {
        Some(leadership) => leadership.group.0,
        None => u64::from(shard.id.0),
    };
    digest(&[vhost, queue.0])
}

/// Returns a key that changes with every restart and every change of leader.
fn driver_key(shard: &ShardDriver) -> u64 {
    let identity = shard.transient_identity;
    identity.key.wrapping_add(identity.move_count)
}

/// Mixes numbers with the finalizer of `SplitMix64`, which is the same in every release.
fn digest(numbers: &[u64]) -> u64 {
    numbers.iter().fold(0_u64, |state, number| {
        let mut mixed = state.wrapping_add(0x9E37_79B9_7F4A_7C15) ^ number;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    })
}
