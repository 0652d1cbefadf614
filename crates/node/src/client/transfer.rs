//! Moves, copies or deletes the messages of a [`Selection`] for a limited time.
//!
//! Messages are read in groups, called *runs*, and the shard is locked only briefly to act on them.
//! Other clients wait for at most one such lock, and for the commit of at most
//! [`UNCOMMITTED_BYTES_MAX`] and one message. A destination is *busy* if it is full but its
//! consumers may soon free space.

use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_core::{DryRunTotals, Request, TransferError, TransferSource, TransferTarget};
use menzil_model::fact::Range;
use menzil_model::{Message, Name, Sequence};

use super::replay::{MissedTargets, as_publish};
use super::{Client, ClientError, RETRY_AFTER, STOPPING};
use crate::driver::shard_driver::{Batch, FlushList};
use crate::inspection::reader::{Reader, spawn_blocking};
use crate::inspection::selection::{ScanBatch, SelectedMessage, Selection};
use crate::resources::alarms::IgnoredAlarm;

/// How long one call works before it returns its position.
const WORK_TIME_MAX: Duration = Duration::from_millis(500);

/// How long the shard is locked before a waiting thread gets it.
const LOCK_TIME_MAX: Duration = Duration::from_micros(250);

/// Bytes that are written before the next wait for a commit.
const UNCOMMITTED_BYTES_MAX: u64 = 256 << 10;

/// The approximate size of a journal record, excluding its message.
const RECORD_OVERHEAD_BYTES: u64 = 64;

/// How often an action waits for [`RETRY_AFTER`] before a busy destination counts as full.
/// A dry run assumes that this takes at least two seconds.
pub(super) const WAITS_MAX: u32 = 1000;

/// What to do with the selected messages.
pub enum Action {
    Move(Destination),
    Copy(Destination),
    Delete,
}

/// The queue that receives messages.
pub struct Destination {
    pub name: Name,
    pub target: TransferTarget,
}

/// The work of one call of [`Client::transfer`].
pub struct Transfer {
    pub selection: Selection,
    pub action: Action,
    /// The most messages to act on.
    pub count_max: u64,
    /// Only count the selected messages, and check that the destination would accept them.
    pub is_dry_run: bool,
    /// The totals of the earlier calls.
    pub totals: DryRunTotals,
}

/// The result of [`Client::transfer`].
#[derive(Default)]
pub struct TransferReport {
    /// Messages that were moved, copied or deleted.
    pub affected: u64,
    pub missed: MissedTargets,
    /// Whether a wait for the consumers of a busy destination has timed out.
    pub has_wait_timed_out: bool,
    pub scanned: u64,
    /// Messages that have expired, are no longer ready or cannot be read.
    pub skipped: u64,
    /// The ID or offset of the first message that cannot be read.
    pub first_unreadable: Option<u64>,
    /// Whether any run had [`ScanBatch::has_unverified`] set.
    pub has_unverified: bool,
    /// Whether a message was skipped because it can never fit into the destination.
    pub has_oversized: bool,
    /// The entries that the dry run of a deletion has counted in this call, in ascending order.
    pub dry_run_entries: Vec<Range>,
    /// The first offsets that a stream discarded before they were read.
    pub removed_offsets: Option<std::ops::Range<u64>>,
    /// Where to continue; `None` at the end of the selection, or if `stop_reason` is set.
    pub next_position: Option<Sequence>,
    pub stop_reason: Option<TransferStop>,
    /// The totals, including those of earlier calls.
    pub totals: DryRunTotals,
    /// Bytes that were written since the last wait for a commit.
    pub uncommitted_bytes: u64,
}

/// Why a transfer ended before its selection did. The message that caused it stays where it is.
pub enum TransferStop {
    SourceDeleted,
    Refused(TransferError),
    /// A permission is missing, publishers are blocked, or the node is stopping.
    Failed(ClientError),
}

impl Client {
    /// Moves, copies or deletes the selected messages for a limited time. It fails only if it
    /// changed nothing. The caller must sync the log before it reports the result.
    pub async fn transfer(
        &mut self,
        mut transfer: Transfer,
    ) -> Result<TransferReport, ClientError> {
        // The closure is empty, because only the permission check is needed here.
        self.if_all_permitted(transfer.equivalent_requests(), |_, _, _| ())
            .await?;
        let mut deadline = None;
        let mut report = TransferReport {
            next_position: Some(transfer.selection.cursor.after),
            totals: transfer.totals,
            ..TransferReport::default()
        };

        while let Some(after) = report.next_position
            && report.affected < transfer.count_max
            && deadline.is_none_or(|deadline| Instant::now() < deadline)
        {
            transfer.selection.cursor.after = after;
            if let Err(stop) = self
                .transfer_run(&transfer, &mut deadline, &mut report)
                .await
            {
                report.next_position = None;
                report.stop_reason = Some(stop);
            }
        }
        Ok(report)
    }

    /// Reads the next run of selected messages, and acts on them until the deadline.
    async fn transfer_run(
        &mut self,
        transfer: &Transfer,
        deadline: &mut Option<Instant>,
        report: &mut TransferReport,
    ) -> Result<(), TransferStop> {
        self.acquire_read_permit()
            .await
            .map_err(TransferStop::Failed)?;
        let mut run = read_run(transfer.selection.clone(), self.reader.clone()).await?;
        self.finish_read(run.memory_bytes());
        report.record_read_problems(&mut run);

        let denial = self.truncate_at_denial(transfer, &mut run.selected).await;
        // The time limit starts after the first read, which the next call may have to repeat.
        let deadline = deadline.get_or_insert_with(|| Instant::now() + WORK_TIME_MAX);
        // The counts in `SelectedMessage` are running totals within the run.
        let scanned_before_run = report.scanned;
        let mut skipped_counted = 0;
        let mut unhandled = run.selected.as_slice();
        let mut has_handled_any = false;
        let mut wait_count = 0;
        while !unhandled.is_empty() {
            let is_late = has_handled_any && Instant::now() >= *deadline;
            let is_done = is_late || report.affected >= transfer.count_max;
            if is_done || !self.wait_until_unblocked(transfer, *deadline).await? {
                return Ok(());
            }
            let (handled_count, stop) = self
                .if_all_permitted(transfer.equivalent_requests(), |_, batch, flush_list| {
                    transfer.apply(batch, flush_list, unhandled, report)
                })
                .await
                .map_err(TransferStop::Failed)?;
            let (handled, later) = unhandled.split_at(handled_count);
            if let Some(last) = handled.last() {
                report.next_position = Some(last.position);
                report.scanned = scanned_before_run + last.scanned;
                report.skipped += last.skipped - skipped_counted;
                skipped_counted = last.skipped;
            }
            if handled_count > 0 {
                has_handled_any = true;
                wait_count = 0;
            }
            match stop {
                Some(TransferStop::Refused(error)) => {
                    self.prepare_retry(transfer, error, &mut wait_count, deadline, report)
                        .await?;
                }
                Some(stop) => return Err(stop),
                None => {}
            }
            unhandled = later;
            self.pace(report).await?;
        }

        // A denied message matters only if the requested count was not reached before it.
        match denial {
            Some(_) if report.affected >= transfer.count_max => return Ok(()),
            Some(failure) => return Err(TransferStop::Failed(failure)),
            None => {}
        }
        report.next_position = run.next_position;
        report.scanned = scanned_before_run + run.scanned;
        report.skipped += run.skipped - skipped_counted;
        Ok(())
    }

    /// Waits after the destination has refused a message. Fails if there is to be no further
    /// attempt.
    async fn prepare_retry(
        &self,
        transfer: &Transfer,
        error: TransferError,
        wait_count: &mut u32,
        deadline: &mut Instant,
        report: &mut TransferReport,
    ) -> Result<(), TransferStop> {
        if self.wait_for_consumers(error, wait_count).await {
            return Ok(());
        }

        let is_first_timeout = *wait_count >= WAITS_MAX && !report.has_wait_timed_out;
        if !is_first_timeout || !transfer.allows_discard() {
            return Err(TransferStop::Refused(error));
        }

        // The destination may now discard messages. The next call of `transfer` would wait again,
        // so this call gets more time to make progress.
        report.has_wait_timed_out = true;
        *deadline = Instant::now() + WORK_TIME_MAX;
        Ok(())
    }

    /// Truncates the list at the first message that the user may not send, and returns the reason.
    async fn truncate_at_denial(
        &mut self,
        transfer: &Transfer,
        selected: &mut Vec<SelectedMessage>,
    ) -> Option<ClientError> {
        for (index, candidate) in selected.iter().enumerate() {
            let checked = match transfer.action {
                Action::Move(_) => self.check_provenance(&candidate.message).await,
                Action::Copy(_) => self.check_provenance_of_copy(&candidate.message).await,
                Action::Delete => return None,
            };
            if let Err(failure) = checked {
                selected.truncate(index);
                return Some(failure);
            }
        }
        None
    }

    /// Waits until the node accepts publishes. Returns false at the deadline.
    async fn wait_until_unblocked(
        &self,
        transfer: &Transfer,
        deadline: Instant,
    ) -> Result<bool, TransferStop> {
        if transfer.is_dry_run || transfer.action.destination().is_none() {
            return Ok(true);
        }
        self.check_destination_unblocked(transfer)?;
        if let Action::Move(destination) = &transfer.action {
            self.wait_for_space(transfer.selection.cursor.queue, destination.target.queue)
                .await
                .map_err(|reason| TransferStop::Failed(ClientError::Blocked(reason)))?;
        }
        let blocked = |reason| TransferStop::Failed(ClientError::Unavailable(reason));
        while self.publish_credit(IgnoredAlarm::None).map_err(blocked)? == 0 {
            if Instant::now() >= deadline || !self.node.sleep(RETRY_AFTER).await {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails if the destination is blocked. A move adds nothing to the virtual host, so it ignores
    /// the quota.
    fn check_destination_unblocked(&self, transfer: &Transfer) -> Result<(), TransferStop> {
        if self.shard.has_blocks()
            && let Some(destination) = transfer.action.destination()
            && let Some(block) = self
                .shard
                .inspect(|shard| shard.find_queue_block(destination.target.queue))
        {
            let is_exempt = matches!(transfer.action, Action::Move(_))
                && (block.is_quota || self.is_blocked_backlog(transfer.selection.cursor.queue));
            if !is_exempt {
                return Err(TransferStop::Failed(ClientError::Blocked(block.reason)));
            }
        }
        Ok(())
    }

    /// Gives the consumers of a busy destination time to acknowledge. Returns whether to try again.
    pub(super) async fn wait_for_consumers(
        &self,
        error: TransferError,
        wait_count: &mut u32,
    ) -> bool {
        if !error.is_busy() || *wait_count >= WAITS_MAX {
            return false;
        }
        *wait_count += 1;
        // Consumers receive a moved message only after its commit.
        let is_first_wait = *wait_count == 1;
        if is_first_wait {
            let synced = self.node.log.sync(&self.shard.commit_progress).await;
            if synced.is_err() {
                return false;
            }
        }
        self.node.sleep(RETRY_AFTER).await
    }

    /// Lets other tasks run, and waits for a commit if enough has been written.
    async fn pace(&self, report: &mut TransferReport) -> Result<(), TransferStop> {
        if report.uncommitted_bytes >= UNCOMMITTED_BYTES_MAX {
            report.uncommitted_bytes = 0;
            let synced = self.node.log.sync(&self.shard.commit_progress).await;
            synced.map_err(|lost| TransferStop::Failed(lost.into()))?;
        }
        tokio::task::yield_now().await;
        Ok(())
    }
}

async fn read_run(
    selection: Selection,
    reader: Option<Arc<Reader>>,
) -> Result<ScanBatch, TransferStop> {
    if *selection.cursor.node.stopping.borrow() {
        return Err(TransferStop::Failed(STOPPING));
    }
    spawn_blocking(reader, move || selection.read_batch())
        .await
        .map_err(|_| TransferStop::Failed(STOPPING))?
        .ok_or(TransferStop::SourceDeleted)
}

impl TransferReport {
    fn record_read_problems(&mut self, run: &mut ScanBatch) {
        self.first_unreadable = self.first_unreadable.or(run.first_unreadable);
        self.has_unverified |= run.has_unverified;
        if self.removed_offsets.is_none() {
            self.removed_offsets = run.removed_offsets.take();
        }
    }

    fn record_dry_run_entry(&mut self, entry: Sequence) {
        self.affected += 1;
        match self.dry_run_entries.last_mut() {
            Some(range) if range.last.0 + 1 == entry.0 => range.last = entry,
            Some(_) | None => self.dry_run_entries.push(Range {
                first: entry,
                last: entry,
            }),
        }
    }
}

impl Action {
    /// Returns the queue that receives the messages, or `None` for a deletion.
    pub fn destination(&self) -> Option<&Destination> {
        match self {
            Self::Move(destination) | Self::Copy(destination) => Some(destination),
            Self::Delete => None,
        }
    }
}

impl Transfer {
    fn allows_discard(&self) -> bool {
        self.action
            .destination()
            .is_some_and(|destination| destination.target.allows_discard)
    }

    /// Returns the AMQP requests that need the same permissions as this transfer.
    fn equivalent_requests(&self) -> Vec<Request> {
        let mut requests = vec![Request::Get {
            queue: self.selection.name.clone(),
            no_ack: false,
        }];
        if let Some(destination) = self.action.destination() {
            // This is an empty message for the default exchange, with the queue as its routing key.
            let message = Message::copied(b"", destination.name.as_bytes(), b"", b"");
            requests.push(as_publish(&message));
        }
        requests
    }

    /// Acts on as many of the messages as fit into one lock of the shard. Returns how many it
    /// handled, and the reason if the destination refused the next one.
    fn apply(
        &self,
        batch: &mut Batch<'_>,
        flush_list: &mut FlushList,
        messages: &[SelectedMessage],
        report: &mut TransferReport,
    ) -> (usize, Option<TransferStop>) {
        let source = self.selection.cursor.queue;
        let remaining_count =
            usize::try_from(self.count_max - report.affected).unwrap_or(usize::MAX);
        let messages = messages.get(..remaining_count).unwrap_or(messages);
        if self.is_dry_run && self.action.destination().is_none() {
            for selected in messages {
                report.record_dry_run_entry(selected.position);
            }
            return (messages.len(), None);
        }

        let Some(destination) = self.action.destination() else {
            let sequences = messages.iter().map(|selected| selected.position).collect();
            let deleted = batch.delete_messages(source, sequences, flush_list);
            report.affected += deleted as u64;
            report.skipped += (messages.len() - deleted) as u64;
            return (messages.len(), None);
        };

        let locked_at = Instant::now();
        for (index, selected) in messages.iter().enumerate() {
            let should_unlock = locked_at.elapsed() >= LOCK_TIME_MAX
                || report.uncommitted_bytes >= UNCOMMITTED_BYTES_MAX;
            if index > 0 && should_unlock {
                return (index, None);
            }
            match self.move_or_copy(batch, flush_list, selected, destination, report) {
                Ok(()) if self.is_dry_run => report.affected += 1,
                Ok(()) => {
                    report.affected += 1;
                    report.uncommitted_bytes +=
                        selected.message.total_bytes() + RECORD_OVERHEAD_BYTES;
                }
                Err(TransferError::NotReady) => report.skipped += 1,
                Err(TransferError::TooLarge) => {
                    report.skipped += 1;
                    report.has_oversized = true;
                }
                Err(error) => return (index, Some(TransferStop::Refused(error))),
            }
        }
        (messages.len(), None)
    }

    /// Moves or copies one message. A dry run only checks that the destination would accept it.
    fn move_or_copy(
        &self,
        batch: &mut Batch<'_>,
        flush_list: &mut FlushList,
        selected: &SelectedMessage,
        destination: &Destination,
        report: &mut TransferReport,
    ) -> Result<(), TransferError> {
        let source = TransferSource {
            queue: self.selection.cursor.queue,
            sequence: selected.position,
            message: &selected.message,
            is_durable: selected.is_durable,
        };
        let target = TransferTarget {
            has_waited_for_consumers: report.has_wait_timed_out,
            ..destination.target
        };
        if self.is_dry_run {
            let missed = batch.check_transfer(source, target, &mut report.totals, flush_list)?;
            report.missed.record(&missed);
            return Ok(());
        }

        let outcome = if matches!(self.action, Action::Move(_)) {
            batch.move_message(source, target, flush_list)?
        } else {
            batch.copy_message(source, target, flush_list)?
        };
        report.totals.bytes += outcome.bytes;
        report.missed.record(&outcome.lossy_targets);
        Ok(())
    }
}
