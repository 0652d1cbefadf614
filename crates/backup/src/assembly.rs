//! Builds a data directory from *mirrors*, which are the downloaded backups of single nodes. One
//! mirror is restored completely. For a cluster, replicas can then be imported from the mirrors of
//! other members.
//!
//! Invariant: the mirrors stay valid until the result is installed, so a failure can be retried.

use std::path::{Path, PathBuf};

use menzil_cluster::{GroupId, OfflineReplicas, Recovery};
use menzil_core::ShardSettings;
use menzil_ingest::backup::{self as collections, Saved};
use menzil_journal::backup::{self, BackupError, Until};
use menzil_journal::{Journal, Options, OsDisk};

use crate::error::Error;
use crate::mirror::Mirror;
use crate::survey::restore_point_ms;
use crate::target::{TargetDirectory, remove_directory};

/// Completes the restored directory of a cluster member, before it is installed.
pub type PrepareMemberFn<'a> = &'a dyn Fn(&Path) -> Result<(), String>;

/// The result of a restore or a promotion.
#[derive(Debug, Default)]
pub struct RestoreOutcome {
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
}

impl<'a> StagedRestore<'a> {
    /// Restores `mirror` up to `until` into a staging directory.
    pub(crate) fn new(
        target: &'a TargetDirectory,
        mirror: &Mirror,
        until: Until,
    ) -> Result<Self, Error> {
        let directory = mirror
            .directory(&target.download_dir)
            .with_extension("restored");
        remove_directory(&directory).map_err(Error::with_path(&directory))?;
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

        // The time at which the journal was cut, or `None` if all of it is needed.
        let cut_seconds = if until == Until::End {
            None
        } else {
            match backup::restore_with(&source, &disk, until, &mut restore_collections) {
                Ok(cut_seconds) => Some(cut_seconds.unwrap_or_default()),
                // The requested time is after the last record, so the whole journal is needed.
                Err(BackupError::Outside(_))
                    if Some(mirror.base.time_ms) < restore_point_ms(until) =>
                {
                    None
                }
                Err(BackupError::Outside(_)) => return Err(Error::PointNotCovered),
                Err(error) => return Err(Error::with_path(&directory)(error)),
            }
        };
        if cut_seconds.is_none() {
            backup::restore_downloaded(
                &source,
                &disk,
                &mirror.state.mark,
                &mut restore_collections,
            )
            .map_err(Error::with_path(&directory))?;
        }

        let end_ms = mirror
            .state
            .time_ms
            .min(restore_point_ms(until).unwrap_or(u64::MAX));
        let restored = RestoreOutcome {
            time_ms: cut_seconds.map_or(end_ms, |cut_seconds| u64::from(cut_seconds) * 1000),
            is_member: mirror.state.is_member,
            warnings,
        };
        Ok(Self {
            target,
            directory,
            outcome: restored,
            replicas: None,
        })
    }

    /// Takes the replicas of these groups, with their collections, from another member's mirror.
    pub(crate) fn import_replicas(
        &mut self,
        mirror: &Mirror,
        until: Until,
        groups: &[u64],
    ) -> Result<(), Error> {
        // Replicas are read from a journal, so the other mirror is first restored separately.
        let mut other = Self::new(self.target, mirror, until)?;
        let (other_journal, other_replicas) = open(&other.directory)?;
        let (journal, replicas) = match &mut self.replicas {
            Some(replicas) => replicas,
            none => none.insert(open(&self.directory)?),
        };
        for group in groups {
            let vhost = replicas
                .import(journal, &other_replicas, &other_journal, GroupId(*group))
                .map_err(|error| Error::Other(format!("backup {}: {error}", mirror.id)))?;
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
    pub(crate) fn install(mut self, prepare: PrepareMemberFn<'_>) -> Result<RestoreOutcome, Error> {
        if let Some((journal, _)) = self.replicas.take() {
            journal
                .finish()
                .map_err(Error::with_path(&self.directory))?;
        }
        if self.outcome.is_member {
            prepare(&self.directory).map_err(Error::Other)?;
        }
        self.target.install(&self.directory)?;
        Ok(self.outcome)
    }
}

/// Opens and recovers the journal of a restored directory. Returns it with the replicas that it
/// holds, which can be read and changed without a running cluster.
fn open(directory: &Path) -> Result<(Journal<OsDisk>, OfflineReplicas), Error> {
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
