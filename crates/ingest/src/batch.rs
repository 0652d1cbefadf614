//! Reads committed entries from a backlog and turns them into rows.

use std::borrow::Cow;

use menzil_core::{EntryState, PeekedEntry, QueueSlice, Receipt, TopicNotes};
use menzil_documents::Error;
use menzil_documents::document::{Row, Source};
use menzil_documents::sink::Cursor;
use menzil_model::{Message, QueueId, Sequence};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::peek::{self, Peeked};

use crate::Ingest;
use crate::cluster::not_leader;

const MESSAGES_MAX: usize = 8192;

/// Unless the batch has only one message.
const BYTES_MAX: u64 = 3 << 20;

/// Messages that are in memory beside the rows.
const READ_AT_ONCE: usize = 512;

/// Consecutive entries of a backlog, for one transaction.
pub(crate) struct Batch {
    /// Of the entries that are past the cursor.
    pub(crate) rows: Vec<Row>,
    /// Entries whose message cannot be read.
    pub(crate) damaged: Vec<Sequence>,
    /// The cursor once the rows are stored.
    pub(crate) cursor: Cursor,
    /// The last entry.
    pub(crate) last: Sequence,
    /// Whether the backlog has entries behind it.
    pub(crate) has_more: bool,
}

impl Batch {
    /// The entries behind `after`, for a sink that is at `cursor`; `None` if there are none.
    pub(crate) fn read(
        ingest: &Ingest,
        (shard, backlog): (&ShardDriver, QueueId),
        after: Sequence,
        cursor: Cursor,
    ) -> Result<Option<Self>, Error> {
        let mut entries = entries(shard, backlog, after);
        let Some(last) = entries.last() else {
            return Ok(None);
        };
        let mut batch = Self {
            rows: Vec::with_capacity(entries.len()),
            damaged: Vec::new(),
            cursor,
            last: last.sequence(),
            has_more: last.behind > 0,
        };
        entries.retain(|entry| entry.sequence().0 > cursor.sequence);
        ingest.with_journal(|| {
            (ingest.node.log.sync_blocking(&shard.marks)).map_err(|_| not_leader())?;
            for some in entries.chunks(READ_AT_ONCE) {
                let messages = peek::read_all(&ingest.node, shard, some.to_vec());
                for peeked in messages.ok_or_else(|| out_of_reach(shard))? {
                    batch.add(peeked);
                }
            }
            Ok(Some(batch))
        })?
    }

    fn add(&mut self, Peeked { entry, message }: Peeked) {
        let cursor = &mut self.cursor;
        cursor.sequence = entry.sequence().0;
        if let Some(message) = message {
            cursor.last_id = cursor.sequence.max(cursor.last_id + 1);
            (self.rows).push(row_of(cursor.last_id, entry.receipt(), &message));
        } else {
            self.damaged.push(entry.sequence());
        }
    }
}

fn out_of_reach(shard: &ShardDriver) -> Error {
    if shard.marks.is_over() {
        return not_leader();
    }
    Error::Unavailable(
        "a message is damaged on this node, and a node that may have it is unreachable".to_owned(),
    )
}

fn entries(shard: &ShardDriver, backlog: QueueId, after: Sequence) -> Vec<PeekedEntry> {
    let first = Sequence(after.0 + 1);
    let slice = shard.inspect(|shard| shard.peek(backlog, EntryState::Ready, first, MESSAGES_MAX));
    let mut entries = slice.map(QueueSlice::open).unwrap_or_default();
    let mut bytes = 0;
    let fitting = entries.iter().take_while(|entry| {
        bytes += entry.total_bytes();
        bytes <= BYTES_MAX
    });
    entries.truncate(fitting.count().max(1));
    entries
}

pub(crate) fn row_of(id: u64, receipt: Receipt, message: &Message) -> Row {
    let notes = TopicNotes::read(message.notes()).filter(|_| receipt.is_by_topic);
    let source = match notes {
        Some(notes) => Source::Topic(notes.topic),
        None => Source::Exchange {
            exchange: message.exchange(),
            routing_key: message.routing_key(),
        },
    };
    let payload = match message.chunks() {
        [] => Cow::Borrowed(message.inline_body()),
        chunks => Cow::Owned(chunks.concat()),
    };
    Row::new(
        id,
        receipt.received_at,
        source,
        menzil_core::plain_body(message.properties(), &payload),
    )
}
