//! Turns committed messages into the rows of a collection, which is a table of JSON documents.
//!
//! A backlog is the queue in which a collection's messages wait, each as one entry. The sink is the
//! database that stores the rows, and its cursor names the last entry that it has stored.

use menzil_core::{EntryState, PeekedEntry, QueueSlice};
use menzil_documents::Error;
use menzil_documents::document::Row;
use menzil_documents::document::description::PayloadWarning;
use menzil_documents::sink::Cursor;
use menzil_model::{QueueId, Sequence};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::inspection::peek::{self, PeekedItem};

use crate::Ingest;
use crate::cluster::not_leader;
use crate::large_reads::Permit;
use crate::rules::{Entry, Rules};

/// The most entries that one read takes from a backlog.
const READ_ENTRIES_MAX: usize = 8192;

/// The most bytes of messages in one read, unless it has only one message.
const READ_BYTES_MAX: u64 = 3 << 20;

/// The reads of all virtual hosts share this fraction of the memory watermark, but each may have
/// `READ_BYTES_MIN`.
const WATERMARK_DIVISOR: u64 = 64;
const READ_BYTES_MIN: u64 = 128 << 10;

/// A batch normally consists of one read. If the collection has time series, a batch has up to this
/// many reads. Each transaction rewrites every series that it touches, so fewer transactions cost
/// less.
const SERIES_READS_MAX: usize = 4;

/// A batch ends with the message whose rows reach this size. An array that is split into one row
/// for each element can become far larger than its message.
const ROW_BYTES_MAX: usize = 12 << 20;

/// About what a row takes in addition to its message.
const ROW_OVERHEAD_BYTES: u64 = 200;

/// How many messages are held in memory at a time while they are turned into rows.
const LOADED_MESSAGES_MAX: usize = 512;

/// The unused capacity that the text of a document may keep.
const SPARE_BYTES_MAX: usize = 128;

/// Consecutive entries of a backlog, for one transaction.
pub(crate) struct Batch {
    /// The rows of the entries that are past the cursor.
    pub(crate) rows: Vec<Row>,
    /// The problems found in payloads, each with the index in `rows` of its message's first row.
    pub(crate) flaws: Vec<(PayloadWarning, usize)>,
    /// The memory that the rows occupy.
    bytes: usize,
    /// The size that the rows would have if no message were split.
    entry_bytes: u64,
    /// Entries whose message cannot be read.
    pub(crate) damaged: Vec<Sequence>,
    /// The cursor once the rows are stored.
    pub(crate) cursor: Cursor,
    /// The sequence number of the batch's last entry.
    pub(crate) last: Sequence,
    /// Whether the backlog has entries after `last`.
    pub(crate) has_more: bool,
    /// One for each message that exceeds the size of a read.
    permits: Vec<Permit>,
}

impl Batch {
    /// Reads the entries that follow `after`, for a sink that is at `cursor`. Returns `None` if
    /// there are none, or if a large message must wait for the writer's next turn.
    pub(crate) fn read(
        ingest: &Ingest,
        shard: &ShardDriver,
        backlog: QueueId,
        rules: &Rules,
        after: Sequence,
        cursor: Cursor,
    ) -> Result<Option<Self>, Error> {
        let mut batch = Self {
            rows: Vec::new(),
            flaws: Vec::new(),
            bytes: 0,
            entry_bytes: 0,
            damaged: Vec::new(),
            cursor,
            last: after,
            has_more: true,
            permits: Vec::new(),
        };
        let reads = if rules.has_series() {
            SERIES_READS_MAX
        } else {
            1
        };
        let mut first_arrival = None;
        for _ in 0..reads {
            if !batch.has_more || batch.is_full() {
                break;
            }
            let mut entries = peek_entries(shard, backlog, batch.last, read_bytes_max(ingest));
            let too_late = rules.silence_tolerance_ms().and_then(|tolerance| {
                entries.iter().position(|entry| {
                    let arrival = entry.receipt().received_at;
                    arrival > *first_arrival.get_or_insert(arrival) + tolerance
                })
            });
            match too_late {
                Some(0) => break,
                Some(count) => entries.truncate(count),
                None => {}
            }
            if !batch.reserve_memory(ingest, &entries) {
                break;
            }
            batch.extend(ingest, shard, rules, entries)?;
        }
        Ok((batch.last != after).then_some(batch))
    }

    pub(crate) fn row_bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Returns how much larger the rows are than estimated, as those of a split array can be.
    pub(crate) fn excess_bytes(&self) -> u64 {
        self.row_bytes().saturating_sub(self.entry_bytes)
    }

    /// Estimates the size of this batch's rows and those of all later entries, up to `bytes_max`.
    pub(crate) fn projected_bytes(
        &self,
        shard: &ShardDriver,
        backlog: QueueId,
        bytes_max: u64,
    ) -> u64 {
        let mut bytes = self.row_bytes();
        let mut after = self.last;
        // The batch may have been read long ago, while the previous one was being stored.
        let mut has_more = true;
        while has_more && bytes < bytes_max {
            has_more = false;
            for entry in peek_entries(shard, backlog, after, bytes_max) {
                bytes += entry.total_bytes() + ROW_OVERHEAD_BYTES;
                after = entry.sequence();
                has_more = entry.behind > 0;
            }
        }
        bytes.min(bytes_max)
    }

    /// Returns whether the entries may be loaded now.
    fn reserve_memory(&mut self, ingest: &Ingest, entries: &[PeekedEntry]) -> bool {
        let bytes = entries.first().map_or(0, PeekedEntry::total_bytes);
        if bytes <= read_bytes_max(ingest) {
            return true;
        }
        // Only at the first read of its turn is the writer certain to hold no permit.
        let may_wait = self.last == Sequence(0);
        let Some(permit) = ingest
            .large_reads
            .acquire(bytes, shared_bytes(ingest), may_wait)
        else {
            return false;
        };
        self.permits.push(permit);
        true
    }

    fn is_full(&self) -> bool {
        self.bytes >= ROW_BYTES_MAX
    }

    /// Loads the messages of `entries` and adds their rows, until the batch is full.
    fn extend(
        &mut self,
        ingest: &Ingest,
        shard: &ShardDriver,
        rules: &Rules,
        mut entries: Vec<PeekedEntry>,
    ) -> Result<(), Error> {
        let Some(last) = entries.last() else {
            self.has_more = false;
            return Ok(());
        };
        self.last = last.sequence();
        self.has_more = last.behind > 0;
        // After a restart, the backlog can have entries that the sink has already stored.
        entries.retain(|entry| entry.sequence().0 > self.cursor.sequence);
        self.rows.reserve(entries.len());

        ingest.with_journal(|| {
            // Only committed messages may reach the sink.
            ingest
                .node
                .log
                .sync_blocking(&shard.commit_progress)
                .map_err(|_| not_leader())?;
            for chunk in entries.chunks(LOADED_MESSAGES_MAX) {
                let messages = peek::read_all(&ingest.node, shard, chunk.to_vec());
                for peeked in messages.ok_or_else(|| unreadable_error(shard))? {
                    if self.is_full() {
                        // End the batch at the last entry that was added.
                        self.last = Sequence(self.cursor.sequence);
                        self.has_more = true;
                        return Ok(());
                    }
                    self.add(rules, peeked);
                }
            }
            Ok(())
        })?
    }

    fn add(&mut self, rules: &Rules, PeekedItem { entry, message }: PeekedItem) {
        self.cursor.sequence = entry.sequence().0;
        self.entry_bytes += entry.total_bytes() + ROW_OVERHEAD_BYTES;
        let Some(message) = message else {
            self.damaged.push(entry.sequence());
            return;
        };
        // The id is the entry's sequence, unless an earlier row has reached that number.
        let id = self.cursor.sequence.max(self.cursor.last_id + 1);
        let entry = Entry {
            receipt: entry.receipt(),
            splits_arrays: entry.is_split(),
            message: &message,
        };

        let first_row = self.rows.len();
        let mut flaws = Vec::new();
        rules.append_rows(id, entry, &mut self.rows, &mut flaws);
        self.flaws
            .extend(flaws.into_iter().map(|flaw| (flaw, first_row)));
        for row in self.rows.iter_mut().skip(first_row) {
            // The fields that the broker adds can double a document's capacity.
            if row.doc.capacity() > row.doc.len() + SPARE_BYTES_MAX {
                row.doc.shrink_to_fit();
            }
            self.bytes += size_of::<Row>() + row.topic.len() + row.doc.capacity();
            self.cursor.last_id = row.id;
        }
    }
}

fn unreadable_error(shard: &ShardDriver) -> Error {
    if shard.commit_progress.has_ended() {
        return not_leader();
    }
    Error::Unavailable(
        "a message is damaged on this node, and a node that may have it is unreachable".to_owned(),
    )
}

fn shared_bytes(ingest: &Ingest) -> u64 {
    ingest.node.alarms.usage().memory_limit / WATERMARK_DIVISOR
}

fn read_bytes_max(ingest: &Ingest) -> u64 {
    let feeder_count = ingest.feeders.lock().len().max(1) as u64;
    (shared_bytes(ingest) / feeder_count).clamp(READ_BYTES_MIN, READ_BYTES_MAX)
}

/// Returns the entries after `after` that fit into one read, without removing them.
fn peek_entries(
    shard: &ShardDriver,
    backlog: QueueId,
    after: Sequence,
    bytes_max: u64,
) -> Vec<PeekedEntry> {
    let first = Sequence(after.0 + 1);
    let slice =
        shard.inspect(|shard| shard.peek(backlog, EntryState::Ready, first, READ_ENTRIES_MAX));
    let mut entries = slice.map_or_default(QueueSlice::open);
    let mut bytes = 0;
    let fitting = entries.iter().take_while(|entry| {
        bytes += entry.total_bytes();
        bytes <= bytes_max
    });
    entries.truncate(fitting.count().max(1));
    entries
}
