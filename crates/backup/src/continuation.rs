//! Makes the writes of a restored or promoted server restorable before its first base is complete.
//!
//! After a single server's restore to the end, its journal is identical to the backup. The new
//! writer's log therefore begins exactly there, and records that point. A restore repeats the
//! earlier download, and then adds the new log.
//!
//! ```text
//! predecessor   base ─ log ─ log ─┬─ (later objects are not used)
//! successor                       └─ log ─ log
//! ```
//!
//! Invariant: a log is added only to a mirror that ends at the batch and checksum that it records.

use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Continuation, LogEntry, Manifest, Piece, segment_name};
use crate::history::History;
use crate::mirror::{Download, Mirror};
use crate::names::{BaseName, LOG_START};
use crate::survey::{Logs, Writer, list_log_from};

/// The maximum number of predecessors whose logs one restore joins.
const PREDECESSORS_MAX: usize = 64;

/// The objects of its predecessors that a writer without a base needs.
pub(crate) struct Ancestry {
    base_writer: String,
    base: BaseName,
    manifest: Manifest,
    /// The log of each predecessor with its end, newest first.
    logs: Vec<(Continuation, Logs)>,
}

/// Gives a state and a time to each writer without a base that clients have used, if the store
/// still has the backup that it continues. It then counts as complete.
pub(crate) fn admit_successors(archive: &Archive, writers: &mut [Writer]) -> Result<(), Error> {
    for writer in writers {
        if let Some(state) = &writer.unfinished
            && let Some(continuation) = &state.continues
            && let writes = History::of(state).writes
            && writes.last_batch.max(writes.minor_batch) > 0
        {
            match Ancestry::read(archive, continuation) {
                Err(Error::Damaged { .. } | Error::Unreadable(_)) => {}
                Err(error) if !error.is_object_inaccessible() => return Err(error),
                // An inaccessible object still exists, and a restore that needs it says so.
                Ok(_) | Err(_) => {
                    writer.time_ms = writer.written_ms;
                    writer.state = Ok(state.clone());
                }
            }
        }
    }
    Ok(())
}

impl Writer {
    /// Returns the point at which the log begins, if the writer has no base of its own.
    pub(crate) fn continuation(&self) -> Option<&Continuation> {
        self.unfinished.as_ref()?.continues.as_ref()
    }
}

impl Continuation {
    /// Lists the log up to this point, and reads its last object.
    fn read_log(&self, archive: &Archive) -> Result<(Logs, Option<LogEntry>), Error> {
        let start = self.base.map_or(LOG_START, |base| base.log_start());
        let mut logs = list_log_from(archive, &self.id, start, Until::End)?;
        logs.retain(|(log, _)| log.number < self.next_log);
        if start.number + logs.len() as u64 != self.next_log {
            return Err(self.mismatch_error());
        }
        // The last objects may have a part of a batch, which the successor never got.
        let is_later = |piece: &Piece| {
            piece.file != segment_name(&self.mark) || piece.end() > self.mark.offset
        };
        while let Some((log, _)) = logs.last() {
            let entry = archive.get_log(&self.id, log, &mut Vec::new())?;
            if entry.state.mark.last_batch < self.mark.last_batch
                || !entry.pieces.iter().any(is_later)
            {
                return Ok((logs, Some(entry)));
            }
            logs.pop();
        }
        Ok((logs, None))
    }

    fn mismatch_error(&self) -> Error {
        Error::Damaged {
            key: format!("{}/log/*", self.id),
            what: "does not lead to the point at which its successor begins",
        }
    }
}

impl Ancestry {
    pub(crate) fn read(archive: &Archive, last: &Continuation) -> Result<Self, Error> {
        let mut logs = Vec::new();
        let mut point = last.clone();
        for _ in 0..PREDECESSORS_MAX {
            let (log, entry) = point.read_log(archive)?;
            logs.push((point.clone(), log));
            if let Some(base) = point.base {
                let manifest = archive.get_manifest(&point.id, &base)?;
                return Ok(Self {
                    base_writer: point.id,
                    base,
                    manifest,
                    logs,
                });
            }
            point = entry
                .and_then(|entry| entry.state.continues)
                .ok_or_else(|| point.mismatch_error())?;
        }
        Err(last.mismatch_error())
    }

    /// Downloads the objects, and returns a mirror that expects the first log object of writer `id`.
    pub(crate) fn fetch(mut self, download: &Download<'_>, id: &str) -> Result<Mirror, Error> {
        let mut mirror =
            download.fetch_base(&self.base_writer, &self.base, &self.manifest, None)?;
        while let Some((end, logs)) = self.logs.pop() {
            download.add_to_total(logs.iter().map(|(_, bytes)| *bytes));
            download.fetch_log(&mut mirror, &logs, Until::End)?;
            let mark = &mirror.state.mark;
            if (mark.last_batch, mark.checksum) != (end.mark.last_batch, end.mark.checksum) {
                return Err(end.mismatch_error());
            }
            if let Some(root) = download.root {
                mirror
                    .erase_after_state(root)
                    .map_err(Error::with_path(root))?;
            }
            mirror.pass_to(self.logs.last().map_or(id, |(next, _)| &next.id));
        }
        Ok(mirror)
    }
}
