//! Writes one collection: moves batches from its backlog to the sink, and enforces its retention.

use std::time::{Duration, Instant};
use std::{panic, thread};

use menzil_base::config::IngestRule;
use menzil_base::log;
use menzil_core::BacklogView;
use menzil_documents::Error;
use menzil_documents::sink::{Cursor, Retention, Sink};
use menzil_model::Sequence;
use menzil_node::driver::shard_driver::ShardDriver;

use crate::Ingest;
use crate::batch::Batch;
use crate::cluster::Leader;

/// Batches per turn, after which the other collections have theirs.
const BATCHES_MAX: usize = 8;

/// The time between two checks of the retention while nothing is written.
const TRIM_EVERY: Duration = Duration::from_secs(1);

/// Deletions per turn: enough to outrun a batch, and few enough not to stall the next.
const TRIMS_MAX: usize = 16;

/// A collection, with where its messages come from and go to.
pub(crate) struct Target<'a> {
    pub(crate) ingest: &'a Ingest,
    pub(crate) shard: &'a ShardDriver,
    /// `None` on a single node.
    pub(crate) leader: Option<&'a Leader>,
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
    /// `None` while documents may exceed the retention.
    trimmed_at: Option<Instant>,
}

impl Writer {
    /// Stores some batches, if there are any. Returns whether more is to be done at once.
    pub(crate) fn turn(&mut self, target: &Target<'_>) -> Result<bool, Error> {
        let mut cursor = match self.cursor.take() {
            Some(cursor) => cursor,
            None => self.open(target)?,
        };
        // First, because on a full disk nothing can be stored until something is deleted.
        if self.trimmed_at.is_none_or(|at| at.elapsed() >= TRIM_EVERY) {
            self.trim(target)?;
        }
        let (mut next, mut has_more) = (target.read(Sequence(0), cursor)?, false);
        for left in (0..BATCHES_MAX).rev() {
            let Some(batch) = next.take() else { break };
            // The next batch is read and converted while the sink writes this one.
            next = thread::scope(|scope| {
                let read = || target.read(batch.last, batch.cursor);
                let reader = (batch.has_more && left > 0).then(|| scope.spawn(read));
                self.store(target, &batch, cursor)?;
                reader.map_or(Ok(None), |reader| {
                    reader
                        .join()
                        .unwrap_or_else(|why| panic::resume_unwind(why))
                })
            })?;
            (cursor, has_more) = (batch.cursor, batch.has_more);
        }
        self.cursor = Some(cursor);
        Ok(has_more || self.trimmed_at.is_none())
    }

    /// Makes the next turn read the sink's cursor again.
    pub(crate) fn reopen(&mut self) {
        self.cursor = None;
    }

    fn open(&mut self, target: &Target<'_>) -> Result<Cursor, Error> {
        let backlog = target.backlog;
        if backlog.head.is_none_or(|head| head > backlog.recovered) {
            self.settled = self.settled.max(backlog.recovered.0);
        }
        target.as_leader(|leader| leader.catch_up(backlog, self.settled))?;
        let cursor = self.reconcile(target)?;
        target.as_leader(|leader| leader.opened(backlog, cursor))?;
        Ok(cursor)
    }

    /// Reads the sink's cursor, and reconciles it with a journal or sink that was restored.
    fn reconcile(&mut self, target: &Target<'_>) -> Result<Cursor, Error> {
        let Target { sink, backlog, .. } = target;
        let found = sink.open_collection(&backlog.collection)?;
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
        // The cursor is also ahead if a later leader has moved it.
        target.as_leader(Leader::sync)?;
        // Later sequences of this journal name other messages than those that the sink has.
        let rewound = Cursor { sequence, ..found };
        sink.append(&backlog.collection, &[], found, rewound)?;
        target.warn("the collection is newer than the journal; its documents are kept");
        Ok(rewound)
    }

    /// Stores a batch in a sink that is at `cursor`, and settles its entries.
    fn store(&mut self, target: &Target<'_>, batch: &Batch, cursor: Cursor) -> Result<(), Error> {
        let Target {
            ingest, backlog, ..
        } = target;
        if batch.cursor != cursor {
            self.sent = self.sent.max(batch.cursor.sequence);
            (target.sink).append(&backlog.collection, &batch.rows, cursor, batch.cursor)?;
        }
        if !batch.damaged.is_empty() {
            target.warn("messages for the collection cannot be read and are dropped");
        }
        // First, so that a query that waits for these entries sees the retention applied.
        self.trim(target)?;
        target.as_leader(|leader| leader.replicate(backlog, batch.cursor.sequence))?;
        let stored = (backlog.id, batch.last);
        ingest
            .with_journal(|| (target.shard).settle_backlog(&ingest.node, stored, &batch.damaged))?;
        self.settled = batch.last.0;
        ingest.progress.notify_waiters();
        Ok(())
    }

    fn trim(&mut self, target: &Target<'_>) -> Result<(), Error> {
        let is_over = target.trim()?;
        self.trimmed_at = (!is_over).then(Instant::now);
        Ok(())
    }
}

impl Target<'_> {
    /// Does nothing on a single node.
    fn as_leader(&self, work: impl FnOnce(&Leader) -> Result<(), Error>) -> Result<(), Error> {
        self.leader.map_or(Ok(()), work)
    }

    fn read(&self, after: Sequence, cursor: Cursor) -> Result<Option<Batch>, Error> {
        if self.backlog.messages == 0 {
            return Ok(None);
        }
        Batch::read(self.ingest, (self.shard, self.backlog.id), after, cursor)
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
            if let Some(leader) = self.leader {
                leader.send(&self.backlog.collection);
            }
        }
        Ok(true)
    }

    fn retention(&self) -> Retention {
        let node = &self.ingest.node;
        let name = self.backlog.collection.as_str();
        let rules = || self.rules.iter().filter(|rule| rule.collection == name);
        let now = match self.shard.marks.leadership() {
            Some(one) => self.shard.now_ms(node).saturating_sub(one.clock_lead_ms),
            None => node.clock.by_calendar(node.clock.now_ms()),
        };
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
