//! Warnings about messages that the broker discarded (see [`menzil_core::DiscardReason`]).
//!
//! Discards are added up by virtual host, source and reason, and one task writes the lines. A line
//! has the count since the previous one, so the rate limit delays counts but does not lose them.

use std::collections::HashMap;
use std::time::Duration;

use menzil_base::clock::Clock;
use menzil_base::log;
use menzil_core::{Discard, DiscardReason, DiscardSource, Warning};
use menzil_model::{Escaped, Name};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::monitoring::warnings::Warnings;

/// The least time between two lines with the same source and reason.
const REPEAT_AFTER_MS: u64 = 10_000;
const LINES_PER_SECOND_MAX: usize = 10;
/// Sources that are tracked by name. Further ones are added up as [`DiscardSource::Others`].
const SOURCES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 256;

/// Discards that are not logged yet.
#[derive(Default)]
pub struct DiscardLog {
    unlogged: Mutex<HashMap<DiscardKey, UnloggedCount>>,
    /// Other warnings of shards, which the same task writes.
    warnings: Warnings,
    added: Notify,
    /// The counts since the last [`DiscardLog::take_counts`], independent of logging.
    counts: Mutex<HashMap<DiscardKey, u64>>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct DiscardKey {
    pub virtual_host: Name,
    pub source: DiscardSource,
    pub reason: DiscardReason,
}

/// The discards of one key since its last log line, and the earliest time for the next line.
#[derive(Default)]
struct UnloggedCount {
    count: u64,
    due_at_ms: u64,
}

impl DiscardLog {
    /// Counts discards without writing to the log, so the caller may hold a shard's lock.
    pub(crate) fn add(&self, virtual_host: &Name, discards: impl IntoIterator<Item = Discard>) {
        let mut unlogged = self.unlogged.lock();
        let mut counts = self.counts.lock();
        for discard in discards {
            let key = DiscardKey {
                virtual_host: virtual_host.clone(),
                source: discard.source,
                reason: discard.reason,
            };
            *entry_or_overflow(&mut counts, key.clone()) += discard.count;
            entry_or_overflow(&mut unlogged, key).count += discard.count;
        }
        self.added.notify_one();
    }

    /// Queues warnings without writing to the log.
    pub(crate) fn queue_warnings(&self, virtual_host: &Name, warnings: Vec<Warning>) {
        self.warnings.add(virtual_host, warnings);
        self.added.notify_one();
    }

    /// The messages discarded since the last call, whether or not they have been logged.
    pub fn take_counts(&self) -> HashMap<DiscardKey, u64> {
        std::mem::take(&mut self.counts.lock())
    }

    /// Writes the lines that are due, the most overdue first. Returns whether to call it again
    /// in a second.
    fn write_due(&self, now_ms: u64, lines_max: usize) -> bool {
        let mut unlogged = self.unlogged.lock();
        // An empty entry is kept until it is due, because it still enforces the rate limit.
        unlogged.retain(|_, entry| entry.count > 0 || entry.due_at_ms > now_ms);
        let has_entries = !unlogged.is_empty();
        let mut due: Vec<_> = unlogged
            .iter_mut()
            .filter(|(_, entry)| entry.due_at_ms <= now_ms)
            .collect();
        due.sort_unstable_by_key(|(_, entry)| entry.due_at_ms);
        let mut lines = Vec::new();
        for (key, entry) in due.into_iter().take(lines_max) {
            entry.due_at_ms = now_ms.saturating_add(REPEAT_AFTER_MS);
            lines.push((key.clone(), std::mem::take(&mut entry.count)));
        }
        drop(unlogged);

        for (key, count) in lines {
            log_discards(&key, count);
        }
        let had_warnings = self.warnings.write();
        had_warnings || has_entries
    }

    /// Writes the warnings as they become due. Never returns.
    pub(crate) async fn write_loop(&self, clock: &Clock) {
        loop {
            self.added.notified().await;
            while self.write_due(clock.uptime_ms(), LINES_PER_SECOND_MAX) {
                clock.sleep(Duration::from_secs(1)).await;
            }
        }
    }

    /// Writes all remaining lines, when the server stops.
    pub fn flush(&self) {
        // At the latest possible time, every line is due.
        let now_ms = u64::MAX;
        let lines_max = usize::MAX;
        self.write_due(now_ms, lines_max);
    }
}

/// The entry for a key, or for the other sources of its virtual host if the table is full.
pub fn entry_or_overflow<T: Default>(
    table: &mut HashMap<DiscardKey, T, impl std::hash::BuildHasher>,
    mut key: DiscardKey,
) -> &mut T {
    if table.len() >= SOURCES_MAX && !table.contains_key(&key) {
        key.source = DiscardSource::Others;
    }
    table.entry(key).or_default()
}

fn log_discards(key: &DiscardKey, count: u64) {
    let (field, name): (&str, &[u8]) = match &key.source {
        DiscardSource::Session(client_id) => ("client_id", client_id),
        DiscardSource::Queue(queue) => ("queue", queue.as_bytes()),
        DiscardSource::Exchange(exchange) => ("exchange", exchange.as_bytes()),
        DiscardSource::Topic(topic) => ("topic", topic),
        DiscardSource::Collection(name) => ("collection", name.as_bytes()),
        DiscardSource::Others => ("source", b"others"),
    };

    let name = Escaped(name.get(..NAME_BYTES_MAX).unwrap_or(name));
    let (reason, setting) = key.reason.describe();
    let mut fields: Vec<log::Field<'_>> = vec![
        ("virtual_host", &key.virtual_host),
        (field, &name),
        ("count", &count),
    ];
    if let Some(setting) = &setting {
        fields.push(("setting", setting));
    }
    log::warn(&format!("messages discarded: {reason}"), &fields);
}
