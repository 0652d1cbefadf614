//! Builds a data directory from mirrors: one is restored whole, and others add their replicas.
//!
//! Invariant: the mirrors stay valid until the result is installed, so a failure can be retried.

use std::path::{Path, PathBuf};

use menzil_cluster::{GroupId, Offline, Recovery};
use menzil_core::ShardSettings;
use menzil_ingest::backup::{self as collections, Saved};
use menzil_journal::backup::{self, BackupError, Until};
use menzil_journal::{Journal, Options, OsDisk};

use crate::error::Error;
use crate::mirror::Mirror;
use crate::survey::limit_ms;
use crate::target::{Target, remove_directory};

/// Completes the restored directory of a cluster member, before it is installed.
pub type Prepare<'a> = &'a dyn Fn(&Path) -> Result<(), String>;

#[derive(Debug, Default)]
pub struct Restored {
    /// The time of the restored state, in milliseconds since 1970.
    pub time_ms: u64,
    pub is_member: bool,
    pub warnings: Vec<String>,
}

pub(crate) struct Assembly<'a> {
    target: &'a Target,
    pub(crate) directory: PathBuf,
    pub(crate) restored: Restored,
    /// Open once something has been imported.
    replicas: Option<(Journal<OsDisk>, Offline)>,
}

impl<'a> Assembly<'a> {
    pub(crate) fn new(target: &'a Target, mirror: &Mirror, until: Until) -> Result<Self, Error> {
        let directory = mirror.directory(&target.work).with_extension("restored");
        remove_directory(&directory).map_err(Error::at(&directory))?;
        let source = mirror.seal(&target.work)?;
        let disk = OsDisk::new(&directory).map_err(Error::at(&directory))?;
        let mut warnings = Vec::new();
        let mut complete = || {
            if mirror.state.has_collections {
                let saved = Saved::open(source.path()).map_err(std::io::Error::other)?;
                warnings = collections::restore(&source, saved.as_ref(), &disk)?;
            }
            Ok(())
        };
        let cut = (until != Until::End)
            .then(|| backup::restore_with(&source, &disk, until, &mut complete));
        let seconds = match cut {
            // Nothing was written from that time on.
            Some(Err(BackupError::Outside(_))) if Some(mirror.base.time_ms) < limit_ms(until) => {
                None
            }
            Some(Err(BackupError::Outside(_))) => return Err(Error::Outside),
            Some(cut) => Some(cut.map_err(Error::at(&directory))?.unwrap_or_default()),
            None => None,
        };
        if seconds.is_none() {
            backup::restore_whole(&source, &disk, &mirror.state.mark, &mut complete)
                .map_err(Error::at(&directory))?;
        }
        let end_ms = mirror
            .state
            .time_ms
            .min(limit_ms(until).unwrap_or(u64::MAX));
        let restored = Restored {
            time_ms: seconds.map_or(end_ms, |seconds| u64::from(seconds) * 1000),
            is_member: mirror.state.is_member,
            warnings,
        };
        Ok(Self {
            target,
            directory,
            restored,
            replicas: None,
        })
    }

    /// Takes the replicas of these groups, with their collections, from another member's mirror.
    pub(crate) fn import(
        &mut self,
        mirror: &Mirror,
        until: Until,
        groups: &[u64],
    ) -> Result<(), Error> {
        let mut other = Self::new(self.target, mirror, until)?;
        let (other_journal, other_replicas) = open(&other.directory)?;
        let (journal, replicas) = match &mut self.replicas {
            Some(replicas) => replicas,
            none => none.insert(open(&self.directory)?),
        };
        for group in groups {
            let vhost = replicas
                .import(journal, (&other_replicas, &other_journal), GroupId(*group))
                .map_err(|why| Error::Other(format!("backup {}: {why}", mirror.id)))?;
            if let Some(vhost) = vhost {
                collections::move_file(&other.directory, &self.directory, &vhost)
                    .map_err(Error::at(&self.directory))?;
            }
        }
        other
            .restored
            .warnings
            .retain(|one| !self.restored.warnings.contains(one));
        self.restored.warnings.append(&mut other.restored.warnings);
        self.restored.time_ms = self.restored.time_ms.max(other.restored.time_ms);
        remove_directory(&other.directory).map_err(Error::at(&other.directory))
    }

    pub(crate) fn install(mut self, prepare: Prepare<'_>) -> Result<Restored, Error> {
        if let Some((journal, _)) = self.replicas.take() {
            journal.finish().map_err(Error::at(&self.directory))?;
        }
        if self.restored.is_member {
            prepare(&self.directory).map_err(Error::Other)?;
        }
        self.target.install(&self.directory)?;
        Ok(self.restored)
    }
}

fn open(directory: &Path) -> Result<(Journal<OsDisk>, Offline), Error> {
    let disk = OsDisk::new(directory).map_err(Error::at(directory))?;
    let options = Options {
        record_bytes_max: u64::MAX,
        ..Options::default()
    };
    let mut recovery = Recovery::new(ShardSettings::default());
    let journal = Journal::open(disk, options, &mut recovery).map_err(Error::at(directory))?;
    let replicas = Offline::new(recovery.finish()).map_err(Error::at(directory))?;
    Ok((journal, replicas))
}
