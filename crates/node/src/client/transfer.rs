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

/// How long one call works before it returns its position.
const WORK_TIME_MAX: Duration = Duration::from_millis(500);

/// How long the shard is locked before a waiting thread gets it.
const HOLD_TIME_MAX: Duration = Duration::from_micros(250);

/// Bytes that are written before the next wait for a commit.
const UNCOMMITTED_BYTES_MAX: u64 = 256 << 10;

/// What a message's record takes beside the message, approximately.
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
    /// See [`ScanBatch::has_unverified`].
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
    pub async fn transfer(&mut self, mut work: Transfer) -> Result<TransferReport, ClientError> {
        // The closure is empty, because only the permission check is needed here.
        self.if_all_permitted(work.requests(), |_, _, _| ()).await?;
        let mut deadline = None;
        let mut progress = TransferReport {
            next_position: Some(work.selection.cursor.after),
            totals: work.totals,
            ..TransferReport::default()
        };

        while let Some(after) = progress.next_position
            && progress.affected < work.count_max
            && deadline.is_none_or(|deadline| Instant::now() < deadline)
        {
            work.selection.cursor.after = after;
            if let Err(stop) = self.transfer_run(&work, &mut deadline, &mut progress).await {
                progress.next_position = None;
                progress.stop_reason = Some(stop);
            }
        }
        Ok(progress)
    }

    /// Reads the next run of selected messages, and acts on them until the deadline.
    async fn transfer_run(
        &mut self,
        work: &Transfer,
        deadline: &mut Option<Instant>,
        progress: &mut TransferReport,
    ) -> Result<(), TransferStop> {
        // Wait for the readers' memory budget. `keep` then reserves what the run occupies.
        self.acquire_read_permit()
            .await
            .map_err(TransferStop::Failed)?;
        let mut run = read_run(work.selection.clone(), self.reader.clone()).await?;
        self.finish_read(run.memory_bytes());
        progress.first_unreadable = progress.first_unreadable.or(run.first_unreadable);
        progress.has_unverified |= run.has_unverified;
        if progress.removed_offsets.is_none() {
            progress.removed_offsets = run.removed_offsets.take();
        }

        let denial = self.keep_permitted(work, &mut run.selected).await;
        // The first read does not count, because the next call may have to repeat it.
        let deadline = deadline.get_or_insert_with(|| Instant::now() + WORK_TIME_MAX);
        // The counts in `SelectedMessage` are running totals within the run. `scanned` is the total before
        // the run, and `skipped` is the part of the run's total that is already counted.
        let scanned = progress.scanned;
        let mut skipped = 0;
        let mut rest = run.selected.as_slice();
        let mut has_begun = false;
        let mut waits = 0;
        while !rest.is_empty() {
            let is_late = has_begun && Instant::now() >= *deadline;
            if is_late
                || progress.affected >= work.count_max
                || !self.wait_until_unblocked(work, *deadline).await?
            {
                return Ok(());
            }
            let (count, stop) = self
                .if_all_permitted(work.requests(), |_, batch, touched| {
                    work.apply(batch, touched, rest, progress)
                })
                .await
                .map_err(TransferStop::Failed)?;
            let (handled, later) = rest.split_at(count);
            if let Some(last) = handled.last() {
                progress.next_position = Some(last.position);
                progress.scanned = scanned + last.scanned;
                progress.skipped += last.skipped - skipped;
                skipped = last.skipped;
            }
            if count > 0 {
                has_begun = true;
                waits = 0;
            }
            match stop {
                Some(TransferStop::Refused(error)) => {
                    let should_retry = self.wait_for_consumers(error, &mut waits).await;
                    if !should_retry {
                        let may_discard = waits >= WAITS_MAX
                            && work.allows_discard()
                            && !progress.has_wait_timed_out;
                        if !may_discard {
                            return Err(TransferStop::Refused(error));
                        }
                        progress.has_wait_timed_out = true;
                        // The next call waits again, so this one must make progress.
                        *deadline = Instant::now() + WORK_TIME_MAX;
                    }
                }
                Some(stop) => return Err(stop),
                None => {}
            }
            rest = later;
            self.pace(progress).await?;
        }

        // A denied message matters only if the requested count was not reached before it.
        match denial {
            Some(_) if progress.affected >= work.count_max => return Ok(()),
            Some(failure) => return Err(TransferStop::Failed(failure)),
            None => {}
        }
        progress.next_position = run.next_position;
        progress.scanned = scanned + run.scanned;
        progress.skipped += run.skipped - skipped;
        Ok(())
    }

    /// Removes the first message that the user may not send, and all later ones. Returns the reason.
    async fn keep_permitted(
        &mut self,
        work: &Transfer,
        selected: &mut Vec<SelectedMessage>,
    ) -> Option<ClientError> {
        for (index, candidate) in selected.iter().enumerate() {
            let checked = match work.action {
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

    /// Waits until a publisher could publish. Returns false at the deadline.
    async fn wait_until_unblocked(
        &self,
        work: &Transfer,
        deadline: Instant,
    ) -> Result<bool, TransferStop> {
        if work.is_dry_run || work.action.destination().is_none() {
            return Ok(true);
        }
        let blocked = |reason| TransferStop::Failed(ClientError::Unavailable(reason));
        while self.publish_credit().map_err(blocked)? == 0 {
            if Instant::now() >= deadline || !self.node.sleep(RETRY_AFTER).await {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Gives the consumers of a busy destination time to acknowledge. Returns whether to try again.
    pub(super) async fn wait_for_consumers(&self, error: TransferError, waits: &mut u32) -> bool {
        if !error.is_busy() || *waits >= WAITS_MAX {
            return false;
        }
        *waits += 1;
        // Consumers receive a moved message only after its commit.
        if *waits == 1
            && self
                .node
                .log
                .sync(&self.shard.commit_progress)
                .await
                .is_err()
        {
            return false;
        }
        self.node.sleep(RETRY_AFTER).await
    }

    /// Lets other tasks run, and waits for a commit if enough has been written.
    async fn pace(&self, progress: &mut TransferReport) -> Result<(), TransferStop> {
        if progress.uncommitted_bytes >= UNCOMMITTED_BYTES_MAX {
            progress.uncommitted_bytes = 0;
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
    fn count(&mut self, entry: Sequence) {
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
    fn requests(&self) -> Vec<Request> {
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
        touched: &mut FlushList,
        messages: &[SelectedMessage],
        progress: &mut TransferReport,
    ) -> (usize, Option<TransferStop>) {
        let source = self.selection.cursor.queue;
        let left = usize::try_from(self.count_max - progress.affected).unwrap_or(usize::MAX);
        let messages = messages.get(..left).unwrap_or(messages);
        if self.is_dry_run && self.action.destination().is_none() {
            for selected in messages {
                progress.count(selected.position);
            }
            return (messages.len(), None);
        }

        let Some(destination) = self.action.destination() else {
            let sequences = messages.iter().map(|selected| selected.position).collect();
            let deleted = batch.delete_messages(source, sequences, touched);
            progress.affected += deleted as u64;
            progress.skipped += (messages.len() - deleted) as u64;
            return (messages.len(), None);
        };

        let locked_at = Instant::now();
        for (index, selected) in messages.iter().enumerate() {
            let is_long = locked_at.elapsed() >= HOLD_TIME_MAX;
            if index > 0 && (is_long || progress.uncommitted_bytes >= UNCOMMITTED_BYTES_MAX) {
                return (index, None);
            }
            match self.send(batch, touched, selected, destination, progress) {
                Ok(()) if self.is_dry_run => progress.affected += 1,
                Ok(()) => {
                    progress.affected += 1;
                    progress.uncommitted_bytes +=
                        selected.message.total_bytes() + RECORD_OVERHEAD_BYTES;
                }
                Err(TransferError::NotReady) => progress.skipped += 1,
                Err(TransferError::TooLarge) => {
                    progress.skipped += 1;
                    progress.has_oversized = true;
                }
                Err(error) => return (index, Some(TransferStop::Refused(error))),
            }
        }
        (messages.len(), None)
    }

    /// Moves or copies one message. A dry run only checks that the destination would accept it.
    fn send(
        &self,
        batch: &mut Batch<'_>,
        touched: &mut FlushList,
        selected: &SelectedMessage,
        destination: &Destination,
        progress: &mut TransferReport,
    ) -> Result<(), TransferError> {
        let source = TransferSource {
            queue: self.selection.cursor.queue,
            sequence: selected.position,
            message: &selected.message,
            is_durable: selected.is_durable,
        };
        let target = TransferTarget {
            has_waited_for_consumers: progress.has_wait_timed_out,
            ..destination.target
        };
        if self.is_dry_run {
            let missed = batch.check_transfer(source, target, &mut progress.totals, touched)?;
            progress.missed.record(&missed);
            return Ok(());
        }

        let outcome = if matches!(self.action, Action::Move(_)) {
            batch.move_message(source, target, touched)?
        } else {
            batch.copy_message(source, target, touched)?
        };
        progress.totals.bytes += outcome.bytes;
        progress.missed.record(&outcome.lossy_targets);
        Ok(())
    }
}
