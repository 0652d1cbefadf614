//! Stores published messages as the documents of one collection, which is a table in a database.
//!
//! Messages wait in a queue, the collection's *backlog*, where each entry has a sequence number.
//! The writer stores batches of entries in the database, the *sink*, and then *settles* the
//! entries, which removes them from the backlog. The sink's *cursor* identifies the last stored
//! entry.
//!
//! The writer also updates the collection's time series, and *trims* the collection: it deletes the
//! data that exceeds the retention limits. The collections of a virtual host share one thread, so
//! each call of [`Writer::write_batches`] does a limited amount of work.

mod space;

use std::time::{Duration, Instant};
use std::{panic, thread};

use menzil_base::log;
use menzil_core::BacklogView;
use menzil_documents::Error;
use menzil_documents::sink::{Cursor, Sink};
use menzil_model::{Map, QueueId, Sequence};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::ingest_rules;
use parking_lot::Mutex;

pub(crate) use self::space::SizeTotal;
use self::space::SpaceShare;
use crate::Ingest;
use crate::alerts::AlertStatuses;
use crate::applied_rules::{RuleRecorder, RulesInUse};
use crate::batch::Batch;
use crate::cluster::Leader;
use crate::corrections::Corrector;
use crate::flaws::Flaws;
use crate::restore_records::record_marks;
use crate::rules::Rules;
use crate::series::SeriesWriter;

/// The maximum number of batches that one call of `write_batches` stores.
const BATCHES_MAX: usize = 8;

/// The time after which that call reads no further batch.
const TURN_TIME_MAX: Duration = Duration::from_secs(1);

/// The time between two checks of the retention while nothing is written.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// How often the cursor is compared with PostgreSQL's, which may have been restored meanwhile.
const CURSOR_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum number of deletion statements in one trim. That many statements remove more than a
/// batch adds, without delaying the next batch for long.
const DELETIONS_PER_TRIM_MAX: usize = 16;

/// A collection, with the backlog that supplies its messages and the sink that stores them.
pub(crate) struct Target<'a> {
    pub(crate) ingest: &'a Ingest,
    pub(crate) shard: &'a ShardDriver,
    /// The replication state in a cluster, or `None` on a single node.
    pub(crate) leader: Option<&'a Leader>,
    pub(crate) sink: &'a dyn Sink,
    pub(crate) backlog: &'a BacklogView,
    pub(crate) rules: &'a Rules,
    /// The catalog from which the rules were read.
    pub(crate) catalog: &'a Catalog,
    /// The counts of problems in payloads, for all collections of the virtual host.
    pub(crate) flaws: &'a Mutex<Map<QueueId, Flaws>>,
    pub(crate) rules_in_use: &'a RulesInUse,
    pub(crate) alerts: &'a AlertStatuses,
}

#[derive(Default)]
pub(crate) struct Writer {
    /// The sink's cursor; `None` at first and after an error.
    cursor: Option<Cursor>,
    /// The last sequence that this process has sent to the sink.
    last_sent_sequence: u64,
    /// The last sequence that is known to be settled.
    last_settled_sequence: u64,
    /// When retention was last applied completely, or `None` if more may have to be deleted.
    trimmed_at: Option<Instant>,
    cursor_checked_at: Option<Instant>,
    series: SeriesWriter,
    space: SpaceShare,
    recorder: RuleRecorder,
    pub(crate) corrector: Corrector,
}

impl Writer {
    /// Stores some batches, if there are any. Returns whether more is to be done at once.
    pub(crate) fn write_batches(&mut self, target: &Target<'_>) -> Result<bool, Error> {
        let mut cursor = match self.cursor.take() {
            Some(cursor) if self.is_current(target, cursor)? => cursor,
            Some(_) | None => self.open(target)?,
        };
        let do_alerts_wait = !self.corrector.is_confirmed() && target.has_alerts();
        target.with_flaws(|flaws| {
            flaws.alerts_wait_since =
                do_alerts_wait.then(|| flaws.alerts_wait_since.unwrap_or_else(Instant::now));
        });
        if self.corrector.is_running() {
            self.space
                .track(target, || self.corrector.advance(target))?;
            // After the last step, the collection is opened again.
            self.cursor = self.corrector.is_running().then_some(cursor);
            return Ok(true);
        }
        if !self
            .corrector
            .confirm(target, cursor, self.series.counted_id())
        {
            self.cursor = Some(cursor);
            return Ok(true);
        }
        if self
            .recorder
            .record(target, cursor, self.corrector.last())?
        {
            // A restore assumes that recorded limits are applied at once.
            self.trimmed_at = None;
        }
        target.with_flaws(|flaws| flaws.set_rules(target.rules));
        self.series.configure(target)?;

        // Trim first, because on a full disk nothing can be stored until something is deleted.
        if self
            .trimmed_at
            .is_none_or(|at| at.elapsed() >= TRIM_INTERVAL)
        {
            self.trim(target)?;
        }
        self.series.configure_alerts(target, cursor)?;
        if self.series.backfill(target, cursor, self.freed_bytes())? {
            self.trim(target)?;
        }
        self.series.review_alerts(target, cursor)?;

        // A backfill computes the time series from documents that are already stored. Store few new
        // documents meanwhile, so that the backfill catches up.
        let batches_max = if self.series.is_backfilling(cursor) {
            1
        } else {
            BATCHES_MAX
        };
        let began = Instant::now();
        let must_wait =
            self.space.is_still_waiting(target)? || self.series.delays_batches(target, cursor);
        let mut next_batch = if must_wait {
            None
        } else {
            // Sequence 0 reads from the start of the backlog.
            target.read_batch(Sequence(0), cursor)?
        };
        let mut has_more = false;
        for number in 1..=batches_max {
            let Some(batch) = next_batch.take() else {
                break;
            };
            // The batch can have messages that were published after the change.
            if target.have_rules_changed() {
                has_more = true;
                break;
            }
            if let Some(first) = batch.rows.first() {
                self.series
                    .review_alerts_before(target, cursor, first.received_at)?;
            }
            let Some(_claim) = self.space.admit(target, &batch)? else {
                break;
            };
            if batch.has_more && number < batches_max && began.elapsed() < TURN_TIME_MAX {
                next_batch = self.store_and_read_next(target, &batch, cursor)?;
            } else {
                self.store(target, &batch, cursor)?;
            }
            cursor = batch.cursor;
            has_more = batch.has_more;
            if !has_more {
                self.space = SpaceShare::default();
            }
            if self.series.is_backfilling(cursor) {
                break;
            }
        }
        self.series.check_alerts(target, cursor)?;
        self.cursor = Some(cursor);
        let is_trim_unfinished = self.trimmed_at.is_none();
        if has_more || is_trim_unfinished || self.series.can_backfill(cursor) {
            return Ok(true);
        }
        self.space.check()?;
        Ok(false)
    }

    /// Whether the sink is still at the cursor. Only a write would show that otherwise.
    fn is_current(&mut self, target: &Target<'_>, cursor: Cursor) -> Result<bool, Error> {
        let checked_at = self.cursor_checked_at.get_or_insert_with(Instant::now);
        if target.ingest.store.is_sqlite() || checked_at.elapsed() < CURSOR_CHECK_INTERVAL {
            return Ok(true);
        }
        *checked_at = Instant::now();
        Ok(target.sink.open_collection(&target.backlog.collection)? == cursor)
    }

    /// Stores a batch while another thread reads and converts the next one.
    fn store_and_read_next(
        &mut self,
        target: &Target<'_>,
        batch: &Batch,
        cursor: Cursor,
    ) -> Result<Option<Batch>, Error> {
        thread::scope(|scope| {
            let reader = scope.spawn(|| target.read_batch(batch.last, batch.cursor));
            self.store(target, batch, cursor)?;
            reader
                .join()
                .unwrap_or_else(|payload| panic::resume_unwind(payload))
        })
    }

    /// Whether the last correction, if there is one, survives a failover and a restore.
    pub(crate) fn is_correction_durable(&self, ingest: &Ingest) -> bool {
        let is_recorded = self.recorder.correction_id == self.corrector.id();
        self.corrector.is_confirmed() && (is_recorded || !ingest.records_applied_rules())
    }

    /// Whether the series are counting the documents up to an id, and are not paused.
    pub(crate) fn is_counting(&self, last_id: u64) -> bool {
        self.series.can_backfill(Cursor {
            sequence: 0,
            last_id,
        })
    }

    /// Returns the id of the last document that the series have counted, or 0.
    pub(crate) fn counted_id(&self) -> u64 {
        self.series.counted_id()
    }

    /// Makes the next call of `write_batches` read the sink's cursor again.
    pub(crate) fn invalidate_cursor(&mut self) {
        self.cursor = None;
    }

    /// Brings the collection up to date with other nodes and with the journal, and returns its
    /// cursor.
    fn open(&mut self, target: &Target<'_>) -> Result<Cursor, Error> {
        let backlog = target.backlog;
        // `recovered` is the last sequence from before this process or leader started. If the
        // backlog is empty or begins after it, all entries up to that sequence have been settled.
        if backlog.head.is_none_or(|head| head > backlog.recovered) {
            self.last_settled_sequence = self.last_settled_sequence.max(backlog.recovered.0);
        }
        target.if_clustered(|leader| {
            leader.catch_up(
                backlog,
                self.last_settled_sequence,
                target.rules.has_series(),
            )
        })?;
        let cursor = self.reconcile(target)?;
        self.corrector.open(target)?;
        if self.corrector.is_running() {
            // This creates missing tables, but applies no retention.
            target.series()?.open()?;
        } else {
            self.series = SeriesWriter::open(target, &self.series)?;
        }
        target
            .if_clustered(|leader| leader.mark_opened(backlog, cursor, self.series.counted_id()))?;
        Ok(cursor)
    }

    /// Reads the sink's cursor, and reconciles it with a journal or sink that was restored.
    fn reconcile(&mut self, target: &Target<'_>) -> Result<Cursor, Error> {
        let Target { sink, backlog, .. } = target;
        let sink_cursor = sink.open_collection(&backlog.collection)?;
        let stored = target
            .shard
            .inspect(|shard| shard.last_stored_sequence(backlog.id));
        if sink_cursor.sequence < self.last_settled_sequence.max(stored.0) {
            target.warn(
                "the collection lacks documents that were stored earlier: its database was \
                 restored, replaced or changed by ingest_url",
            );
            if !target.ingest.store.is_sqlite() {
                target.with_flaws(|flaws| flaws.lost_documents_at = Some(Instant::now()));
            }
            self.last_settled_sequence = sink_cursor.sequence;
        }

        // This is the highest sequence that the sink can have received from this journal.
        let sequence = self.last_sent_sequence.max(backlog.recovered.0);
        if sink_cursor.sequence <= sequence {
            return Ok(sink_cursor);
        }
        // Either a newer leader has advanced the cursor, or the journal was restored from a backup.
        // Rule out the first cause by confirming that this node is still the leader.
        target.if_clustered(Leader::sync)?;
        // The journal was restored and will reuse these sequences for new messages. Move the cursor
        // back with an append of no rows, so that those messages are not skipped.
        let rewound = Cursor {
            sequence,
            ..sink_cursor
        };
        sink.append(&backlog.collection, &[], sink_cursor, rewound)?;
        target.warn("the collection is newer than the journal; its documents are kept only within the restored limits");
        Ok(rewound)
    }

    /// Stores a batch in a sink that is at `cursor`, and settles its entries.
    fn store(&mut self, target: &Target<'_>, batch: &Batch, cursor: Cursor) -> Result<(), Error> {
        let Target {
            ingest, backlog, ..
        } = target;
        let mut marked_ids = Vec::new();
        if batch.cursor != cursor {
            self.last_sent_sequence = self.last_sent_sequence.max(batch.cursor.sequence);
            marked_ids = self.space.track(target, || {
                self.series
                    .append(target, &batch.rows, cursor, batch.cursor)
            })?;
            let flaws = batch
                .flaws
                .iter()
                .filter_map(|(flaw, row)| Some((*flaw, &*batch.rows.get(*row)?.topic)));
            target.with_flaws(|totals| totals.add(batch.rows.len(), flaws));
            target.with_flaws(|totals| totals.examine(target.rules, &batch.rows));
        }
        if !batch.damaged.is_empty() {
            target.warn("messages for the collection cannot be read and are dropped");
        }

        // Trim before settling, so that a query that waits for these entries sees the retention
        // applied.
        self.trim(target)?;
        // Near a limit, the file's growth must count before these entries stop counting.
        if target.shard.needs_backlog_review()
            && let Some(file) = ingest.file(&target.shard.name)
        {
            target.shard.set_database_bytes(file.disk_bytes());
        }
        target.if_clustered(|leader| leader.replicate(backlog, batch.cursor.sequence))?;
        // Until a majority has the rows, the next leader could store them without marks.
        record_marks(target, &marked_ids)?;
        ingest.with_journal(|| {
            target
                .shard
                .settle_backlog(&ingest.node, backlog.id, batch.last, &batch.damaged);
        })?;
        self.last_settled_sequence = batch.last.0;
        ingest.progress.notify_waiters();
        Ok(())
    }

    /// Deletes documents and time series aggregates that exceed the retention.
    fn trim(&mut self, target: &Target<'_>) -> Result<(), Error> {
        let retention = target.rules.retention(target.now_ms());
        self.trimmed_at = None;
        let mut was_trimmed = false;
        for _ in 0..DELETIONS_PER_TRIM_MAX {
            let has_deleted = self
                .space
                .track(target, || self.series.trim(target, retention))?;
            if !has_deleted {
                self.trimmed_at = Some(Instant::now());
                break;
            }
            was_trimmed = true;
        }
        space::report_size(target, was_trimmed);
        Ok(())
    }
}

impl Target<'_> {
    /// Runs `work` in a cluster, and does nothing on a single node.
    fn if_clustered(&self, work: impl FnOnce(&Leader) -> Result<(), Error>) -> Result<(), Error> {
        self.leader.map_or(Ok(()), work)
    }

    fn have_rules_changed(&self) -> bool {
        let node = &self.ingest.node;
        let rules_in = |catalog: &Catalog| {
            let mut rules = ingest_rules::applicable(&node.settings, catalog, &self.shard.name);
            rules.retain(|rule| rule.collection == self.backlog.collection.as_str());
            rules
        };
        let current = node.catalog.read();
        !std::ptr::eq(current.as_ref(), self.catalog)
            && rules_in(&current) != rules_in(self.catalog)
    }

    fn read_batch(&self, after: Sequence, cursor: Cursor) -> Result<Option<Batch>, Error> {
        if self.backlog.messages == 0 {
            return Ok(None);
        }
        Batch::read(
            self.ingest,
            self.shard,
            self.backlog.id,
            self.rules,
            after,
            cursor,
        )
    }

    /// Starts replicating the collection's changes to the other members of a cluster.
    pub(crate) fn start_replication(&self) {
        if let Some(leader) = self.leader {
            leader.notify_changed(&self.backlog.collection);
        }
    }

    pub(crate) fn has_alerts(&self) -> bool {
        self.rules.iter().any(|rule| {
            rule.alerts
                .as_ref()
                .is_some_and(|alerts| !alerts.is_empty())
        })
    }

    pub(crate) fn with_flaws(&self, change: impl FnOnce(&mut Flaws)) {
        change(self.flaws.lock().entry(self.backlog.id).or_default());
    }

    /// Returns the time in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        let node = &self.ingest.node;
        match self.shard.commit_progress.leadership() {
            Some(leadership) => self
                .shard
                .now_ms(node)
                .saturating_sub(leadership.clock_ahead_ms),
            None => node.clock.to_calendar_ms(node.clock.now_ms()),
        }
    }

    pub(crate) fn warn(&self, message: &str) {
        let vhost = &self.shard.name;
        let collection = &self.backlog.collection.as_str();
        log::warn(
            message,
            &[("virtual_host", vhost), ("collection", collection)],
        );
    }
}
