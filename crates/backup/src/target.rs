//! The data directory that a restore or a standby fills.
//!
//! A *standby* downloads a backup continuously, until a *promotion* makes it a normal server.
//!
//! The files are prepared in a subdirectory and then moved into place. Until then, a *marker* file
//! keeps servers from starting: it has the name [`MANIFEST`], so a server takes the directory for a
//! backup and refuses it. Invariant: only a directory with the marker is ever cleared.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use menzil_journal::OsDisk;
use menzil_journal::backup::{BackupError, MANIFEST};
use serde::Serialize;

use crate::error::Error;

/// The contents of the marker during a restore.
pub(crate) const RESTORE_MARKER: &str = "unfinished restore\n";
/// The contents of the marker in a standby's directory.
pub(crate) const STANDBY_MARKER: &str = "standby\n";
/// The name of the file that records a promotion.
pub(crate) const PROMOTION_FILE: &str = "standby-promoted";
const DOWNLOAD_DIR: &str = ".restore";
const LOCK: &str = "lock";

pub(crate) struct TargetDirectory {
    path: PathBuf,
    /// The subdirectory for downloads.
    pub(crate) download_dir: PathBuf,
    _lock: File,
}

/// Whether a data directory has no journal, or only part of one from an interrupted restore.
pub fn needs_restore(data_dir: &Path) -> bool {
    match fs::read(data_dir.join(MANIFEST)) {
        Ok(marker) => marker == RESTORE_MARKER.as_bytes(),
        // Every journal has a file with the name `format`.
        Err(_) => !data_dir.join("format").exists(),
    }
}

/// Whether a standby has become a normal server in this directory.
pub fn is_promoted(data_dir: &Path) -> bool {
    data_dir.join(PROMOTION_FILE).exists() && !data_dir.join(MANIFEST).exists()
}

/// Deletes the downloads of a promoted standby. Does nothing in any other directory.
pub fn delete_downloads(data_dir: &Path) {
    if is_promoted(data_dir) {
        // A failure only wastes disk space.
        let _ = remove_directory(&data_dir.join(DOWNLOAD_DIR));
    }
}

impl TargetDirectory {
    /// Locks the directory for this process and writes `marker` into it. The directory must be
    /// empty or already have the same marker.
    pub(crate) fn acquire(path: &Path, marker: &str) -> Result<Self, Error> {
        check_empty_or_marked(path, marker)?;
        let download_dir = path.join(DOWNLOAD_DIR);
        // Opening the disk creates the data directory if it is missing.
        let lock = OsDisk::new(path)
            .and_then(|_| create_directory(&download_dir))
            .and_then(|()| File::create(download_dir.join(LOCK)))
            .map_err(Error::with_path(path))?;
        if lock.try_lock().is_err() {
            return Err(Error::with_path(path)(
                "another restore or standby is using it",
            ));
        }
        // Another restore may have finished meanwhile.
        check_empty_or_marked(path, marker)?;
        let temporary = download_dir.join(MANIFEST);
        write_file(&temporary, &path.join(MANIFEST), marker.as_bytes())
            .map_err(Error::with_path(path))?;
        Ok(Self {
            path: path.to_owned(),
            download_dir,
            _lock: lock,
        })
    }

    /// Deletes the downloads, except for the directories in `in_use`.
    pub(crate) fn clear_downloads(&self, in_use: &[PathBuf]) -> Result<(), Error> {
        let clear = || {
            for entry in fs::read_dir(&self.download_dir)? {
                let path = entry?.path();
                if path.is_dir() && !in_use.contains(&path) {
                    remove_directory(&path)?;
                }
            }
            io::Result::Ok(())
        };
        clear().map_err(Error::with_path(&self.download_dir))
    }

    /// Moves the files of a complete data directory into place.
    pub(crate) fn install(&self, staged: &Path) -> Result<(), Error> {
        let install = || {
            self.remove_earlier_files()?;
            for name in list_file_names(staged)? {
                fs::rename(staged.join(&name), self.path.join(name))?;
            }
            sync_directory(&self.path)?;
            // Removing the marker lets a server start, so the files have to be durable first.
            fs::remove_file(self.path.join(MANIFEST))?;
            sync_directory(&self.path)
        };
        install().map_err(Error::with_path(&self.path))
    }

    /// Deletes the subdirectory for downloads. Call it after [`TargetDirectory::install`].
    pub(crate) fn remove_download_dir(&self) -> Result<(), Error> {
        remove_directory(&self.download_dir).map_err(Error::with_path(&self.download_dir))
    }

    /// Deletes the files that an interrupted installation has left.
    pub(crate) fn remove_earlier_files(&self) -> io::Result<()> {
        for name in list_file_names(&self.path)? {
            let path = self.path.join(&name);
            match name.as_str() {
                "cluster" | "collections" => remove_directory(&path)?,
                _ if name.starts_with("collections-") || menzil_journal::is_own_name(&name) => {
                    fs::remove_file(path)?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Fails unless the directory is empty or has this marker.
pub(crate) fn check_empty_or_marked(path: &Path, marker: &str) -> Result<(), Error> {
    let Some(name) = find_data_file(path).map_err(Error::with_path(path))? else {
        return Ok(());
    };
    if fs::read(path.join(MANIFEST)).is_ok_and(|contents| contents == marker.as_bytes()) {
        return Ok(());
    }
    Err(Error::with_path(path)(BackupError::NotEmpty(name)))
}

/// Returns the name of a file that makes the data directory count as not empty. The lock file,
/// `lost+found`, hidden files and names that begin with `menzil` are ignored.
fn find_data_file(path: &Path) -> io::Result<Option<String>> {
    let is_data = |name: &String| {
        name != "lost+found"
            && name != LOCK
            && !name.starts_with('.')
            && !name.starts_with("menzil")
    };
    match list_file_names(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        names => Ok(names?.into_iter().find(is_data)),
    }
}

fn list_file_names(directory: &Path) -> io::Result<Vec<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into());
    fs::read_dir(directory)?.map(name).collect()
}

pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    write_file(
        &path.with_extension("tmp"),
        path,
        &serde_json::to_vec(value)?,
    )
    .map_err(Error::with_path(path))
}

/// Replaces a file atomically and durably.
fn write_file(temporary: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(temporary)?;
    file.write_all(bytes)?;
    file.sync_data()?;
    fs::rename(temporary, path)?;
    // This expression names the parent directory even if `path` is a bare file name.
    sync_directory(&Path::new(".").join(path).with_file_name("."))
}

pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

pub(crate) fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
