//! Writes one collection: moves batches from its backlog to the sink, and enforces its retention.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use menzil_base::config::IngestRule;
use menzil_base::log;
use menzil_core::{BacklogView, EntryState, QueueSlice, Receipt, TopicNotes};
use menzil_documents::Error;
use menzil_documents::document::{Row, Source};
use menzil_documents::sink::{Cursor, Retention, Sink};
use menzil_model::{Message, Sequence};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::peek::{self, Peeked};

use crate::Ingest;

const BATCH_MESSAGES_MAX: usize = 8192;

/// Unless the batch has only one message.
const BATCH_BYTES_MAX: u64 = 3 << 20;

/// The time between two checks of the retention while nothing is written.
const TRIM_EVERY: Duration = Duration::from_secs(1);

/// Deletions per turn: enough to outrun a batch, and few enough not to stall the next.
const TRIMS_MAX: usize = 16;

/// A collection, with where its messages come from and go to.
pub(crate) struct Target<'a> {
    pub(crate) ingest: &'a Ingest,
    pub(crate) shard: &'a ShardDriver,
    pub(crate) sink: &'a dyn Sink,
    pub(crate) backlog: &'a BacklogView,
    /// Of the whole virtual host.
    pub(crate) rules: &'a [IngestRule],
}

#[derive(Default)]
pub(crate) struct Writer {
    /// The sink's cursor; `None` at first and after an error.
    cursor: Option<Cursor>,
    /// The last sequence that this process has sent to the sink.
    sent: u64,
    /// The last sequence that is known to be settled.
    settled: u64,
    trimmed_at: Option<Instant>,
}

impl Writer {
    /// Stores one batch, if there is one. Returns whether more is to be done at once.
    pub(crate) fn turn(&mut self, target: &Target<'_>) -> Result<bool, Error> {
        let mut cursor = match self.cursor.take() {
            Some(cursor) => cursor,
            None => self.open(target)?,
        };
        let (batch, mut has_more) = target.read()?;
        let last = batch.last().map(|one| one.entry.sequence());
        let damaged = self.store(target, batch, &mut cursor)?;
        if last.is_some() || self.trimmed_at.is_none_or(|at| at.elapsed() >= TRIM_EVERY) {
            let is_over = target.trim()?;
            self.trimmed_at = (!is_over).then(Instant::now);
            has_more |= is_over;
        }
        if let Some(last) = last {
            let (node, stored) = (&target.ingest.node, (target.backlog.id, last));
            (target.ingest).with_journal(|| target.shard.settle_backlog(node, stored, &damaged))?;
            self.settled = last.0;
        }
        self.cursor = Some(cursor);
        Ok(has_more)
    }

    /// Reads the sink's cursor, and reconciles it with a journal or sink that was restored.
    fn open(&mut self, target: &Target<'_>) -> Result<Cursor, Error> {
        let Target { sink, backlog, .. } = target;
        let found = sink.open_collection(&backlog.collection)?;
        if backlog.head.is_none_or(|head| head > backlog.recovered) {
            self.settled = self.settled.max(backlog.recovered.0);
        }
        if found.sequence < self.settled {
            target.warn(
                "the collection lacks documents that were stored earlier: its database was \
                 restored, replaced or changed by ingest_url",
            );
            self.settled = found.sequence;
        }
        let sequence = self.sent.max(backlog.recovered.0);
        if found.sequence <= sequence {
            return Ok(found);
        }
        // Later sequences of this journal name other messages than those that the sink has.
        let rewound = Cursor { sequence, ..found };
        sink.append(&backlog.collection, &[], found, rewound)?;
        target.warn("the collection is newer than the journal; its documents are kept");
        Ok(rewound)
    }

    /// Stores the messages that are past the cursor. Returns those that could not be read.
    fn store(
        &mut self,
        target: &Target<'_>,
        batch: Vec<Peeked>,
        cursor: &mut Cursor,
    ) -> Result<Vec<Sequence>, Error> {
        let (mut rows, mut damaged, mut next) = (Vec::new(), Vec::new(), *cursor);
        for Peeked { entry, message } in batch {
            if entry.sequence().0 <= cursor.sequence {
                continue;
            }
            next.sequence = entry.sequence().0;
            let Some(message) = message else {
                damaged.push(entry.sequence());
                continue;
            };
            next.last_id = next.sequence.max(next.last_id + 1);
            rows.push(row_of(next.last_id, entry.receipt(), &message));
        }
        if next != *cursor {
            self.sent = self.sent.max(next.sequence);
            (target.sink).append(&target.backlog.collection, &rows, *cursor, next)?;
            *cursor = next;
        }
        if !damaged.is_empty() {
            target.warn("messages for the collection cannot be read and are dropped");
        }
        Ok(damaged)
    }
}

impl Target<'_> {
    /// The committed messages at the head of the backlog, and whether more follow.
    fn read(&self) -> Result<(Vec<Peeked>, bool), Error> {
        let (node, id) = (&self.ingest.node, self.backlog.id);
        if self.backlog.messages == 0 {
            return Ok((Vec::new(), false));
        }
        let slice = (self.shard)
            .look(|shard| shard.peek(id, EntryState::Ready, Sequence(0), BATCH_MESSAGES_MAX));
        let mut entries = slice.map(QueueSlice::open).unwrap_or_default();
        let mut bytes = 0;
        let fitting = entries.iter().take_while(|entry| {
            bytes += entry.total_bytes();
            bytes <= BATCH_BYTES_MAX
        });
        entries.truncate(fitting.count().max(1));
        let has_more = entries.last().is_some_and(|last| last.behind > 0);
        self.ingest.with_journal(|| {
            node.log.sync_blocking(self.shard.id);
            (peek::read(node, self.shard, entries, u64::MAX), has_more)
        })
    }

    /// Deletes documents that exceed the retention. Returns whether some may be left.
    fn trim(&self) -> Result<bool, Error> {
        let retention = self.retention();
        if retention == Retention::default() {
            return Ok(false);
        }
        for _ in 0..TRIMS_MAX {
            if self.sink.trim(&self.backlog.collection, retention)? == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn retention(&self) -> Retention {
        let node = &self.ingest.node;
        let name = self.backlog.collection.as_str();
        let rules = || self.rules.iter().filter(|rule| rule.collection == name);
        let now = node.clock.by_calendar(node.clock.now_ms());
        let age = rules().find_map(|rule| rule.max_age_seconds);
        Retention {
            received_at_min: age.map(|seconds| now.saturating_sub(seconds.saturating_mul(1000))),
            documents_max: rules().find_map(|rule| rule.max_documents),
            bytes_max: rules().find_map(|rule| rule.max_bytes),
        }
    }

    fn warn(&self, message: &str) {
        let (vhost, collection) = (&self.shard.name, &self.backlog.collection.as_str());
        log::warn(
            message,
            &[("virtual_host", vhost), ("collection", collection)],
        );
    }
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
    Row::new(id, receipt.received_at, source, &payload)
}
