//! Builds a data directory from *mirrors*, which are the downloaded backups of single nodes. One
//! mirror is restored completely. For a cluster, replicas can then be imported from the mirrors of
//! other members. A mirror holds the node's journal and its *collections*, which are the database
//! tables in which messages are stored as documents.
//!
//! Invariant: the mirrors stay valid until the result is installed, so a failure can be retried.

use std::path::{Path, PathBuf};

use menzil_cluster::{GroupId, OfflineReplicas, Recovery};
use menzil_core::ShardSettings;
use menzil_ingest::backup::{self as collections, Saved};
use menzil_journal::backup::{self, BackupError, Until};
use menzil_journal::{Journal, Options, OsDisk};

use crate::error::Error;
use crate::format::{ClusterState, Continuation};
use crate::history::HistoryFile;
use crate::mirror::Mirror;
use crate::survey::restore_point_ms;
use crate::target::{TargetDirectory, remove_directory};

/// Completes the restored directory, before it is installed.
pub type PrepareFn<'a> = &'a dyn Fn(&Path, &RestoreOutcome) -> Result<(), Error>;

/// The result of a restore or a promotion.
#[derive(Debug, Default)]
pub struct RestoreOutcome {
    /// The ID of the backup. It is empty for a plain directory.
    pub backup: String,
    /// The time of the restored state, in milliseconds since 1970.
    pub time_ms: u64,
    /// Whether the backup was taken of a cluster member.
    pub is_member: bool,
    pub warnings: Vec<String>,
}

/// A restored data directory that has not been moved into place yet.
pub(crate) struct StagedRestore<'a> {
    target: &'a TargetDirectory,
    pub(crate) directory: PathBuf,
    pub(crate) outcome: RestoreOutcome,
    /// The directory's journal and replicas, which the first import opens.
    replicas: Option<(Journal<OsDisk>, OfflineReplicas)>,
    /// The point of the backup at which the restored server's log can begin.
    continuation: Option<Continuation>,
}

impl<'a> StagedRestore<'a> {
    /// Restores `mirror` up to `until` into a staging directory.
    pub(crate) fn new(
        target: &'a TargetDirectory,
        mirror: &Mirror,
        until: Until,
    ) -> Result<Self, Error> {
        let mut staged = Self::empty(target, mirror)?;
        let directory = staged.directory.clone();
        // Sealing turns the downloaded files into a backup that the journal can restore.
        let source = mirror.seal(&target.download_dir)?;
        let disk = OsDisk::new(&directory).map_err(Error::with_path(&directory))?;
        let mut warnings = Vec::new();
        let mut restore_collections = || {
            if mirror.state.has_collections {
                let saved = Saved::open(source.path()).map_err(std::io::Error::other)?;
                warnings = collections::restore(&source, saved.as_ref(), &disk)?;
            }
            Ok(())
        };

        let truncated_at_seconds =
            restore_truncated(mirror, &source, &disk, until, &mut restore_collections)?;
        let needs_whole_journal = truncated_at_seconds.is_none();
        if needs_whole_journal {
            staged.continuation = mirror.continuation();
            let journal_end = &mirror.state.mark;
            backup::restore_downloaded(&source, &disk, journal_end, &mut restore_collections)
                .map_err(Error::with_path(&directory))?;
        }

        let end_ms = mirror
            .state
            .time_ms
            .min(restore_point_ms(until).unwrap_or(u64::MAX));
        staged.outcome.time_ms =
            truncated_at_seconds.map_or(end_ms, |seconds| u64::from(seconds) * 1000);
        staged.outcome.warnings = warnings;
        Ok(staged)
    }

    /// Chooses the staging directory for `mirror`, which the caller then creates and fills.
    pub(crate) fn empty(target: &'a TargetDirectory, mirror: &Mirror) -> Result<Self, Error> {
        let directory = mirror
            .directory(&target.download_dir)
            .with_extension("restored");
        remove_directory(&directory).map_err(Error::with_path(&directory))?;
        let outcome = RestoreOutcome {
            backup: mirror.id.clone(),
            time_ms: mirror.state.time_ms,
            is_member: mirror.state.is_member,
            warnings: Vec::new(),
        };
        Ok(Self {
            target,
            directory,
            outcome,
            replicas: None,
            continuation: None,
        })
    }

    /// Takes the replicas of these Raft groups, with their collections, from another member's
    /// backup. Replicas are read from a journal, so that backup is first restored separately.
    pub(crate) fn import_replicas(&mut self, mut other: Self, groups: &[u64]) -> Result<(), Error> {
        let (other_journal, other_replicas) = open_replicas(&other.directory)?;
        let (journal, replicas) = match &mut self.replicas {
            Some(replicas) => replicas,
            none => none.insert(open_replicas(&self.directory)?),
        };
        for group in groups {
            let vhost = replicas
                .import(journal, &other_replicas, &other_journal, GroupId(*group))
                .map_err(|error| {
                    Error::Other(format!("backup {}: {error}", other.outcome.backup))
                })?;
            if let Some(vhost) = vhost {
                collections::move_file(&other.directory, &self.directory, &vhost)
                    .map_err(Error::with_path(&self.directory))?;
            }
        }

        other
            .outcome
            .warnings
            .retain(|warning| !self.outcome.warnings.contains(warning));
        self.outcome.warnings.append(&mut other.outcome.warnings);
        self.outcome.time_ms = self.outcome.time_ms.max(other.outcome.time_ms);
        remove_directory(&other.directory).map_err(Error::with_path(&other.directory))
    }

    /// Completes the staging directory and moves its files into the data directory.
    pub(crate) fn install(mut self, prepare: PrepareFn<'_>) -> Result<RestoreOutcome, Error> {
        if let Some((journal, _)) = self.replicas.take() {
            journal
                .finish()
                .map_err(Error::with_path(&self.directory))?;
        }
        if let Some(mut file) = HistoryFile::load(&self.directory) {
            file.state.continues = self.continuation;
            file.store(&self.directory)?;
        }
        prepare(&self.directory, &self.outcome)?;
        self.target.install(&self.directory)?;
        Ok(self.outcome)
    }
}

/// Sets each replica in `state` to the end that it has if `mirror` is restored to `until`.
pub(crate) fn read_replica_ends(
    target: &TargetDirectory,
    mirror: &Mirror,
    until: Until,
    state: &mut ClusterState,
) -> Result<(), Error> {
    let directory = StagedRestore::empty(target, mirror)?.directory;
    let source = mirror.seal(&target.download_dir)?;
    let disk = OsDisk::new(&directory).map_err(Error::with_path(&directory))?;
    // If no record is cut off, the mirror's last state is already exact.
    if restore_truncated(mirror, &source, &disk, until, &mut || Ok(()))?.is_some() {
        let (journal, replicas) = open_replicas(&directory)?;
        for (group, end) in &mut state.replicas {
            *end = replicas.log_end(GroupId(*group)).unwrap_or_default();
        }
        journal.finish().map_err(Error::with_path(&directory))?;
    }
    remove_directory(&directory).map_err(Error::with_path(&directory))
}

/// Restores the journal up to `until`, and returns the time at which it then ends, in seconds since
/// 1970. Returns `None` if the caller must restore the whole journal instead.
fn restore_truncated(
    mirror: &Mirror,
    source: &OsDisk,
    disk: &OsDisk,
    until: Until,
    restore_collections: &mut dyn FnMut() -> std::io::Result<()>,
) -> Result<Option<u32>, Error> {
    if until == Until::End {
        return Ok(None);
    }

    let is_after_start =
        restore_point_ms(until).is_some_and(|time_ms| time_ms > mirror.base.time_ms);
    match backup::restore_with(source, disk, until, restore_collections) {
        Ok(seconds) => Ok(Some(seconds.unwrap_or_default())),
        // A time that is outside the journal but after its start is after the last record.
        Err(BackupError::Outside(_)) if is_after_start => Ok(None),
        Err(BackupError::Outside(_)) => Err(Error::PointNotCovered),
        Err(error) => Err(Error::with_path(disk.path())(error)),
    }
}

/// Opens and recovers the journal of a restored directory. Returns it with the replicas that it
/// holds, which can be read and changed without a running cluster.
fn open_replicas(directory: &Path) -> Result<(Journal<OsDisk>, OfflineReplicas), Error> {
    let disk = OsDisk::new(directory).map_err(Error::with_path(directory))?;
    let options = Options {
        record_bytes_max: u64::MAX,
        ..Options::default()
    };
    let mut recovery = Recovery::new(ShardSettings::default());
    let journal =
        Journal::open(disk, options, &mut recovery).map_err(Error::with_path(directory))?;
    let replicas = OfflineReplicas::new(recovery.finish()).map_err(Error::with_path(directory))?;
    Ok((journal, replicas))
}
