//! Counts clients' writes in the journal bytes that the backup reads.

use std::time::Duration;

use menzil_journal::OsFile;
use menzil_journal::backup::{BackupError, Extent, RecordSplitter, TailPosition};
use menzil_node::driver::Node;

use crate::history::facts::{Change, classify};
use crate::history::{History, Origin, Start};

/// For this long after its first start, a member receives the definitions that its cluster creates
/// from the settings, and snapshots of what other members have counted.
const FOUNDING_PERIOD: Duration = Duration::from_mins(1);
const READ_BYTES: usize = 1 << 20;

pub(super) struct WriteCounter {
    pub(super) history: History,
    /// The position up to which the journal was examined.
    pub(super) mark: TailPosition,
    start: Start,
    splitter: RecordSplitter,
}

impl WriteCounter {
    pub(super) fn new(history: History, mark: TailPosition, start: Start) -> Self {
        Self {
            history,
            mark,
            start,
            splitter: RecordSplitter::default(),
        }
    }

    fn is_founding(&self) -> bool {
        matches!(self.history.origin, Origin::Empty | Origin::Join)
            && self.history.writes.count == 0
            && self
                .start
                .new_member_at
                .is_some_and(|at| at.elapsed() < FOUNDING_PERIOD)
    }

    /// Examines the next bytes of an extent, which begin at the file offset `offset`.
    pub(super) fn scan(&mut self, extent: &Extent<OsFile>, offset: u64, bytes: &[u8]) {
        self.scan_through(u64::MAX, extent, offset, bytes);
    }

    fn scan_through(
        &mut self,
        last_batch: u64,
        extent: &Extent<OsFile>,
        offset: u64,
        bytes: &[u8],
    ) {
        if offset == extent.range.start {
            self.splitter = RecordSplitter::new(extent);
        }
        let is_founding = self.is_founding();
        let writes = &mut self.history.writes;
        self.splitter.split(offset, bytes, &mut |record| {
            if record.batch > last_batch || self.start.has_written(record.batch, record.batch) {
                return;
            }
            let time_ms = u64::from(record.seconds) * 1000;
            let Some(payload) = record.payload else {
                // A large record is usually a chunk of a message that a later record publishes.
                writes.add(u64::from(writes.count == 0), record.batch, time_ms);
                return;
            };
            match classify(payload) {
                Change::Internal => {}
                Change::Messages(count) => writes.add(count, record.batch, time_ms),
                Change::Definition if !is_founding || writes.count > 0 => {
                    writes.add(1, record.batch, time_ms);
                }
                Change::Definition | Change::Minor => writes.minor_batch = record.batch,
            }
        });
    }

    /// Records that everything up to `mark` was passed to [`Self::scan`].
    pub(super) fn advance(&mut self, mark: &TailPosition) {
        if std::mem::take(&mut self.splitter).is_damaged() {
            self.history.assume_write(mark.last_batch);
        }
        self.history.counted_batch = mark.last_batch;
        self.mark.clone_from(mark);
    }

    /// Examines the journal up to `end`, for a part that the log of the backup leaves out.
    pub(super) fn catch_up(&mut self, node: &Node, end: &TailPosition) {
        let is_joining = self.history.origin == Origin::Join && self.is_founding();
        let is_examined = self.mark.last_batch <= end.last_batch
            && self.read_through(node, end.last_batch).is_ok();
        let lacks_only_start = self
            .start
            .has_written(self.mark.last_batch + 1, end.last_batch);
        if !is_examined && !is_joining && !lacks_only_start {
            self.history.assume_write(end.last_batch);
        }
        self.advance(end);
    }

    fn read_through(&mut self, node: &Node, last_batch: u64) -> Result<(), BackupError> {
        let mut tail = node.journal.tail();
        // Counting must not keep segments from being reclaimed.
        tail.set_retained_bytes_max(0);
        let mut bytes = Vec::new();
        while self.mark.last_batch < last_batch {
            tail.advance(self.mark.clone());
            let step = tail.next_step()?.ok_or(BackupError::Overtaken)?;
            let extent = &step.extent;
            for offset in extent.range.clone().step_by(READ_BYTES) {
                bytes.clear();
                let end = extent.range.end.min(offset + READ_BYTES as u64);
                tail.read(extent, offset..end, &mut bytes)?;
                self.scan_through(last_batch, extent, offset, &bytes);
            }
            self.advance(&step.end_position);
        }
        Ok(())
    }
}
