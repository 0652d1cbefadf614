//! Restores, verifies or downloads a backup in a store.
//!
//! A *writer* is the backup of one node. It has *bases*, which are full copies, and a *log* of
//! later changes; a *generation* is a part of the log without a gap. A *mirror* is a downloaded
//! base with its log. For a cluster, one writer is restored whole, and *imports* add the Raft
//! groups for which other members have a better replica.
//!
//! Invariant: unless the caller accepts a partial restore, the result is the requested point or an
//! error.

mod bounds;
mod clocks;
mod gaps;
mod jumps;
mod members;
mod retrieval;
mod salvage;
mod selection;
mod verification;

use std::fmt;
use std::path::{Path, PathBuf};

use menzil_base::clock::system_ms;
use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::assembly::{PrepareFn, RestoreOutcome, StagedRestore};
use crate::error::Error;
use crate::format::format_time;
use crate::mirror::{Download, Mirror, Progress, directories_of};
use crate::survey::{Writer, restore_point_ms};
use crate::target::{RESTORE_MARKER, TargetDirectory};
use jumps::RestorePoint;
use salvage::RepairFn;
pub use selection::Selection;

/// The options of a restore.
pub struct Restore<'a> {
    pub archive: &'a Archive,
    pub until: Until,
    /// Whether to accept the last complete point of a damaged backup.
    pub allows_partial: bool,
    pub progress: &'a Progress,
    /// Receives lines for the user.
    pub on_message: &'a dyn Fn(RestoreMessage),
}

/// A line for the user about a running restore.
#[derive(Debug)]
pub enum RestoreMessage {
    Progress(String),
    Warning(String),
}

impl fmt::Display for RestoreMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Progress(text) => f.write_str(text),
            Self::Warning(text) => write!(f, "warning: {text}"),
        }
    }
}

impl Restore<'_> {
    /// Fills `data_dir`, which must be empty or hold an interrupted restore, whose download is then
    /// resumed.
    pub fn into_directory(
        &self,
        selection: &Selection,
        data_dir: &Path,
        prepare: PrepareFn<'_>,
    ) -> Result<RestoreOutcome, Error> {
        self.into_directory_with(selection, data_dir, prepare, None)
    }

    /// As [`Self::into_directory`]. With `repair`, a partial restore can salvage a damaged base.
    pub fn into_directory_with(
        &self,
        selection: &Selection,
        data_dir: &Path,
        prepare: PrepareFn<'_>,
        repair: Option<RepairFn<'_>>,
    ) -> Result<RestoreOutcome, Error> {
        self.check_record(selection)?;
        let point = self.restore_point(selection)?;
        let restore = Restore {
            until: point.until,
            ..*self
        };
        let target = TargetDirectory::acquire(data_dir, RESTORE_MARKER)?;
        // These files are links to the downloads, and would prevent their reuse.
        target
            .remove_earlier_files()
            .map_err(Error::with_path(data_dir))?;
        keep_only_mirrors(&target, selection)?;
        let assemble = || {
            let writer = selection.named_or_newest()?;
            let (staged, mirrors) = if writer.cluster().is_some() {
                restore.stage_cluster(selection, &target)?
            } else {
                restore.stage_server(writer, &target, repair)?
            };
            if let Some(jump) = &point.jump {
                self.warn(jump.describe_result(&mirrors, staged.outcome.time_ms));
            }
            restore.record_descent(selection, &mirrors, &staged)?;
            staged.install(prepare)
        };

        let restored = assemble();
        if restored.is_ok() {
            target.remove_download_dir()?;
        } else if keep_only_mirrors(&target, selection).unwrap_or_default() {
            self.inform(format!(
                "the download is kept in {}, and the next restore into that directory resumes it",
                data_dir.display()
            ));
        }
        restored
    }

    /// Downloads one node's backup into a new subdirectory of `parent`, and returns the
    /// subdirectory's path. The download starts from the newest base before the restore point.
    pub fn into_backup(&self, selection: &Selection, parent: &Path) -> Result<PathBuf, Error> {
        let writer = selection.named_or_newest()?;
        let until = self.restore_point(selection)?.until;
        let retrieved = self.retrieve(writer, until, Some(parent))?;
        Ok(self
            .accept(writer, retrieved)?
            .seal(parent)?
            .path()
            .to_owned())
    }

    /// Returns the staged directory of a single server, and the mirror that it was made from.
    fn stage_server<'t>(
        &self,
        writer: &Writer,
        target: &'t TargetDirectory,
        repair: Option<RepairFn<'_>>,
    ) -> Result<(StagedRestore<'t>, Vec<Mirror>), Error> {
        let retrieved = self.retrieve(writer, self.until, Some(&target.download_dir))?;
        if retrieved.mirror.is_none()
            && self.allows_partial
            && self.can_salvage(writer)
            && let Some(repair) = repair
            && let Some((staged, mirror)) = self.salvage(writer, target, repair)?
        {
            return Ok((staged, vec![mirror]));
        }
        let mirror = self.accept(writer, retrieved)?;
        Ok((
            StagedRestore::new(target, &mirror, self.until)?,
            vec![mirror],
        ))
    }

    /// Returns the staged directory of a cluster, and the mirrors that it was made from.
    fn stage_cluster<'t>(
        &self,
        selection: &Selection,
        target: &'t TargetDirectory,
    ) -> Result<(StagedRestore<'t>, Vec<Mirror>), Error> {
        let mut until = self.until;
        let (mut staged, sources) = if self.is_by_record() {
            let (staged, mirrors) =
                self.stage_server(selection.named_or_newest()?, target, None)?;
            // Each node numbers its own records, so the other members are restored to its time.
            until = Until::Time(u32::try_from(staged.outcome.time_ms / 1000).unwrap_or(u32::MAX));
            (
                staged,
                self.gather(selection, until, target, mirrors.first())?,
            )
        } else {
            let sources = self.gather(selection, until, target, None)?;
            (
                StagedRestore::new(target, &sources.primary, until)?,
                sources,
            )
        };
        let mut mirrors = vec![sources.primary];
        for (mirror, groups) in sources.imports {
            staged.import_replicas(StagedRestore::new(target, &mirror, until)?, &groups)?;
            mirrors.push(mirror);
        }
        Ok((staged, mirrors))
    }

    fn is_by_record(&self) -> bool {
        matches!(self.until, Until::Position(_) | Until::Before(_))
    }

    /// Fails if the restore point is a record to which this cluster cannot be restored.
    fn check_record(&self, selection: &Selection) -> Result<(), Error> {
        let is_writer_ambiguous = selection.named_index.is_none() && selection.writers.len() > 1;
        let reason = if selection.is_cluster() && matches!(self.until, Until::Position(_)) {
            "a cluster's backup cannot end at every record: use --before or --to-time"
        } else if self.is_by_record() && is_writer_ambiguous {
            "each node of a cluster numbers its own records: add `--from ID` with the backup that \
             you took the position from"
        } else {
            return Ok(());
        };
        Err(Error::Other(reason.to_owned()))
    }

    /// Replaces a time after a continuous backup's last write by the end. A time in the future is
    /// not replaced, because it is usually a mistake in the time zone.
    fn restore_point(&self, selection: &Selection) -> Result<RestorePoint, Error> {
        let jump = self.report_jump(selection)?;
        let mut until = self.until;
        let newest = selection.named_or_newest()?;
        let ends = selection
            .writers
            .iter()
            .map(|writer| writer.time_ms.max(writer.written_ms));
        let end_ms = ends.max().unwrap_or_default();
        if let Some(time_ms) = restore_point_ms(self.until)
            && (end_ms.next_multiple_of(1000) + 1..=system_ms()).contains(&time_ms)
            && newest.state.as_ref().is_ok_and(|state| !state.is_single)
            && (jump.is_none() || !self.is_before_jump(selection, time_ms)?)
        {
            let end = format_time(end_ms);
            let time = format_time(time_ms);
            self.warn(if jump.is_some() {
                format!(
                    "the backup's last write is dated {end}, before {time}, so its end is used. \
                     That includes all writes and deletions after the jump"
                )
            } else {
                format!(
                    "the backup has no write between {end} and {time}, so its end is used. The \
                     server was idle, stopped or unable to upload"
                )
            });
            until = Until::End;
        }
        Ok(RestorePoint { until, jump })
    }

    fn download_into<'d>(&'d self, root: Option<&'d Path>) -> Download<'d> {
        Download {
            archive: self.archive,
            root,
            progress: self.progress,
        }
    }

    pub(crate) fn inform(&self, text: String) {
        (self.on_message)(RestoreMessage::Progress(text));
    }

    pub(crate) fn warn(&self, text: String) {
        (self.on_message)(RestoreMessage::Warning(text));
    }
}

/// Deletes what an unfinished restore has left, except for the mirrors of the selected writers.
/// Returns whether there are any.
fn keep_only_mirrors(target: &TargetDirectory, selection: &Selection) -> Result<bool, Error> {
    let root = &target.download_dir;
    let mut mirrors = Vec::new();
    for writer in &selection.writers {
        // A writer without a base uses the mirror of an ancestor.
        let history = writer.unfinished.iter().flat_map(|state| &state.history);
        for id in history
            .flat_map(|history| history.others.keys())
            .chain([&writer.id])
        {
            mirrors.extend(directories_of(root, id).map_err(Error::with_path(root))?);
        }
    }
    target.clear_downloads(&mirrors)?;
    Ok(!mirrors.is_empty())
}
