//! The file `backup-writer`, which says which objects of the store belong to a data directory.
//!
//! A data directory uploads its objects under a *writer ID*. Each server process also has a random
//! number, its *run*, by which a later process recognises the objects of this directory.
//!
//! Invariants:
//! - The writer ID changes if the directory is copied, or its encryption key or member ID changes.
//! - A process records its run in the file before it writes an object.
//! - It records each log object and base before their upload. A snapshot of the volume has the
//!   same runs, so only this shows that it is outdated if the later objects cannot be read.

use std::fs;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use menzil_base::clock::system_ms;
use serde::{Deserialize, Serialize};

use crate::begun_uploads::BegunUploads;
use crate::error::Error;
use crate::history::HistoryFile;
use crate::names::{BaseName, LogPosition, is_writer_id, new_writer_id};
use crate::target::write_json;

const FILE: &str = "backup-writer";
const RUNS_MAX: usize = 8;

/// The contents of the file `backup-writer`.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) id: String,
    /// Identifies the directory, encryption key and cluster member for which the ID is valid.
    owner: String,
    /// The runs of the last processes that may have written objects, oldest first.
    runs: Vec<u64>,
    /// `None` if release 0.3.0 wrote the file.
    pub(crate) begun: Option<BegunUploads>,
    /// Whether a base (a full copy of the data) has been uploaded. If it has, and the store lists
    /// no base, the store has lost the backup.
    pub(crate) has_base: bool,
    /// When the backup fell behind. It is stored so that a restart does not hide the lag.
    pub(crate) behind_since_ms: Option<u64>,
    #[serde(skip)]
    path: PathBuf,
    /// The identity that this one replaces. It stays in the file until the first upload.
    #[serde(skip)]
    pub(crate) previous: Option<PreviousIdentity>,
}

/// A stored identity that belongs to another directory, encryption key or cluster member.
pub(crate) struct PreviousIdentity {
    pub(crate) id: String,
    pub(crate) is_same_directory: bool,
    pub(crate) is_encrypted: bool,
    pub(crate) runs: Vec<u64>,
    pub(crate) begun: Option<BegunUploads>,
}

/// Makes the next start begin a new backup, and keep the old one. Call it before a repair, after
/// which the journal no longer continues that backup.
pub fn reset_identity(data_dir: &Path) -> io::Result<()> {
    if let Some(identity) = Identity::read(data_dir) {
        let previous = identity.into_previous(data_dir);
        let file = HistoryFile {
            id: previous.id,
            is_encrypted: previous.is_encrypted,
            is_repaired: true,
            runs: previous.runs,
            begun: previous.begun,
            // The repaired journal may use their batch numbers again.
            starts: Vec::new(),
            ..HistoryFile::load(data_dir).unwrap_or_default()
        };
        // A full disk must not prevent the repair. The new backup then counts as a copy.
        let _ = file.store(data_dir);
    }
    match fs::remove_file(data_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| fs::File::open(data_dir)?.sync_all()),
    }
}

/// Whether the directory's last backup had a key.
pub(crate) fn was_encrypted(data_dir: &Path) -> bool {
    Identity::read(data_dir).is_some_and(|identity| identity.into_previous(data_dir).is_encrypted)
}

impl Identity {
    /// Reads the stored identity, or creates one in memory if the file is missing or was written
    /// for another directory, encryption key or cluster member.
    pub(crate) fn load(data_dir: &Path, key_and_member: &str) -> Self {
        let path = data_dir.join(FILE);
        let owner = format!("{}-{key_and_member}", directory_stamp(data_dir));
        let stored = fs::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        match stored.filter(|stored| is_writer_id(&stored.id)) {
            Some(stored) if stored.owner == owner => Self { path, ..stored },
            other => Self {
                previous: other.map(|stored| stored.into_previous(data_dir)),
                id: new_writer_id(),
                owner,
                path,
                ..Self::default()
            },
        }
    }

    /// Reads the stored identity without checking its owner.
    pub(crate) fn read(data_dir: &Path) -> Option<Self> {
        let path = Some(data_dir.join(FILE)).filter(|path| path.is_file())?;
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    fn into_previous(self, data_dir: &Path) -> PreviousIdentity {
        // The owner consists of the directory's stamp, the key's fingerprint and the member ID.
        let mut parts = self.owner.split('-');
        PreviousIdentity {
            is_same_directory: parts.next() == Some(&directory_stamp(data_dir).to_string()),
            is_encrypted: parts
                .next()
                .is_some_and(|fingerprint| !fingerprint.is_empty()),
            id: self.id,
            runs: self.runs,
            begun: self.begun,
        }
    }

    pub(crate) fn contains_run(&self, run: u64) -> bool {
        self.runs.contains(&run)
    }

    /// Takes a new ID, and leaves the objects of the old one untouched.
    pub(crate) fn assign_new_id(&mut self) {
        self.id = new_writer_id();
        self.runs = Vec::new();
        self.begun = None;
        self.has_base = false;
    }

    /// Whether a process other than `run` may have sent objects under this ID.
    pub(crate) fn has_other_runs(&self, run: u64) -> bool {
        self.runs.iter().any(|known| *known != run)
    }

    /// Adds this process's `run` to the file, and drops the oldest runs beyond the limit.
    /// `newest_object_run` is the run that wrote the newest object. It is always kept, so that the
    /// next start recognises that object.
    pub(crate) fn record_run(
        &mut self,
        run: u64,
        newest_object_run: Option<u64>,
    ) -> Result<(), Error> {
        self.runs
            .retain(|known| *known != run && Some(*known) != newest_object_run);
        self.runs.extend(newest_object_run.into_iter().chain([run]));
        self.runs.drain(..self.runs.len().saturating_sub(RUNS_MAX));
        self.previous = None;
        self.store()
    }

    /// Records that the store may have the log before `log_end`, `base`, and the journal up to
    /// `last_batch`. The run must have been recorded. If the write fails, the next start may begin
    /// a separate backup.
    pub(crate) fn record_begun(
        &mut self,
        log_end: LogPosition,
        base: Option<BaseName>,
        last_batch: u64,
    ) {
        let begun = self.begun.get_or_insert_default();
        begun.log_end = begun.log_end.max(log_end);
        begun.base = begun.base.max(base.map_or(0, |base| base.number));
        begun.last_batch = begun.last_batch.max(last_batch);
        begun.time_ms = system_ms();
        // A write in place needs one sync, and usually changes no metadata.
        let _ = self.overwrite().or_else(|_| self.store());
    }

    /// Replaces the file atomically, or overwrites it in place if that fails.
    pub(crate) fn store(&self) -> Result<(), Error> {
        if self.previous.is_some() {
            return Ok(());
        }
        write_json(&self.path, self).or_else(|error| self.overwrite().map_err(|_| error))
    }

    /// Rewrites the file in place, which needs no free block, so that the backup resumes on a full
    /// disk. The file fits into one sector; if it is torn nevertheless, the next start begins a new
    /// backup.
    fn overwrite(&self) -> io::Result<()> {
        let file = fs::File::options().write(true).open(&self.path)?;
        let mut json = serde_json::to_vec(self)?;
        let old_length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        // Spaces cover the rest of the old contents, and keep the file valid JSON.
        json.resize(json.len().max(old_length), b' ');
        file.write_all_at(&json, 0)?;
        file.sync_data()
    }
}

/// Returns a number that differs in a copy of the directory: the creation time of its lock file, or
/// else that file's inode number. Returns 0 if the file cannot be examined.
fn directory_stamp(data_dir: &Path) -> u128 {
    let Ok(metadata) = fs::metadata(data_dir.join("lock")) else {
        return 0;
    };
    let created = metadata
        .created()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    // Not every file system records the time.
    created
        .map(|time| time.as_nanos())
        .filter(|time| *time > 0)
        .unwrap_or_else(|| metadata.ino().into())
}
