//! An object store in a local directory. Each object is a file whose relative path is its key.
//!
//! An object is written to a temporary file, synced and then renamed, so a reader never sees a
//! partial object. All temporary files are in the root directory, so those that a crash leaves
//! behind can be found without searching the subdirectories.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{Error, ErrorKind, Metadata, is_key, read_limited};

const TEMPORARY_PREFIX: &str = ".menzil-upload-";
/// A temporary file that was not written to for this long is removed.
const TEMPORARY_AGE_MAX: Duration = Duration::from_mins(10);
/// The error number of a bad sector or a wrong checksum, which has no [`io::ErrorKind`].
const EIO: i32 = 5;

pub(crate) struct Directory {
    pub(crate) root: PathBuf,
    /// The lock that is held while subdirectories are created or removed, so that a deletion cannot
    /// remove the empty directory into which an upload is about to move its file.
    tree_lock: Mutex<()>,
    /// When stale temporary files were last removed.
    cleaned_at: Mutex<Option<Instant>>,
}

impl Directory {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self {
            root,
            tree_lock: Mutex::new(()),
            cleaned_at: Mutex::new(None),
        }
    }

    pub(crate) fn put(&self, key: &str, bytes: &[u8]) -> Result<(), Error> {
        self.remove_stale_temporaries();
        self.write(key, bytes).map_err(|error| {
            self.remove_empty_parents(key);
            self.convert_error(&error)
        })
    }

    fn write(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        let mut temporary = tempfile::Builder::new()
            .prefix(TEMPORARY_PREFIX)
            .tempfile_in(&self.root)?;
        temporary.as_file_mut().write_all(bytes)?;
        temporary.as_file().sync_all()?;

        let tree_lock = self.tree_lock.lock();
        let mut parent = self.root.clone();
        for directory in self.parents(key) {
            match DirBuilder::new().mode(0o700).create(&directory) {
                // Syncing the parent makes the new directory durable.
                Ok(()) => File::open(&parent)?.sync_all()?,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
            parent = directory;
        }
        temporary.persist(self.root.join(key))?;
        // The directory is opened under the lock, but the slow sync happens outside of it.
        let parent = File::open(parent)?;
        drop(tree_lock);
        parent.sync_all()
    }

    pub(crate) fn get(&self, key: &str, bytes_max: u64, into: &mut Vec<u8>) -> Result<(), Error> {
        let result = File::open(self.root.join(key))
            .and_then(|file| read_limited(&file, file.metadata()?.len(), bytes_max, into));
        match result {
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
                Err(Error::too_large(bytes_max))
            }
            Err(error) if self.is_absent(&error) => {
                Err(Error::new(ErrorKind::NotFound, "the file does not exist"))
            }
            result => result.map_err(|error| {
                let mut converted = self.convert_error(&error);
                converted.is_object_unreadable = error.raw_os_error() == Some(EIO);
                converted
            }),
        }
    }

    pub(crate) fn delete(&self, key: &str) -> Result<(), Error> {
        // A deletion must not follow a link to files outside the store.
        if let Some(link) = self.parents(key).find(|parent| parent.is_symlink()) {
            let link = link.display();
            return Err(Error::refused(format!(
                "{link} is a symbolic link; replace it with a directory"
            )));
        }
        if let Err(error) = fs::remove_file(self.root.join(key))
            && !self.is_absent(&error)
        {
            return Err(self.convert_error(&error));
        }
        self.remove_empty_parents(key);
        Ok(())
    }

    /// Lists the objects as [`crate::Store::list`] does, and advances `after` to each reported key.
    pub(crate) fn list(
        &self,
        prefix: &str,
        after: &mut String,
        each: &mut dyn FnMut(&str, Metadata) -> bool,
    ) -> Result<(), Error> {
        // This is a stack with the smallest key on top. The keys of directories end with a slash.
        let mut pending = self.children(prefix)?;
        while let Some(key) = pending.pop() {
            if key.ends_with('/') {
                let can_contain_later_keys = key > *after || after.starts_with(&key);
                if can_contain_later_keys {
                    pending.extend(self.children(&key)?);
                }
            } else if key > *after {
                match fs::metadata(self.root.join(&key)) {
                    Ok(file) => {
                        let metadata = Metadata {
                            bytes: file.len(),
                            modified: file.modified().ok(),
                        };
                        if !each(&key, metadata) {
                            break;
                        }
                    }
                    Err(error) if self.is_absent(&error) => {}
                    Err(error) => return Err(self.convert_error(&error)),
                }
                *after = key;
            }
        }
        Ok(())
    }

    pub(crate) fn list_directories(&self) -> Result<Vec<String>, Error> {
        let keys = self.children("")?;
        Ok(keys
            .iter()
            .filter_map(|key| key.strip_suffix('/'))
            .map(str::to_owned)
            .collect())
    }

    /// The keys directly below a prefix, in descending order.
    fn children(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let mut keys = Vec::new();
        if let Err(error) = self.append_children(prefix, &mut keys)
            && !self.is_absent(&error)
        {
            return Err(self.convert_error(&error));
        }
        keys.sort_unstable_by(|left, right| right.cmp(left));
        Ok(keys)
    }

    fn append_children(&self, prefix: &str, keys: &mut Vec<String>) -> io::Result<()> {
        for entry in fs::read_dir(self.root.join(prefix))? {
            let entry = entry?;
            let name = entry.file_name();
            let kind = entry.file_type()?;
            let is_directory = kind.is_dir() || (kind.is_symlink() && entry.path().is_dir());
            if let Some(name) = name.to_str()
                && is_key(name)
            {
                let suffix = if is_directory { "/" } else { "" };
                keys.push(format!("{prefix}{name}{suffix}"));
            }
        }
        Ok(())
    }

    /// The directories between the root and a key, outermost first.
    fn parents(&self, key: &str) -> impl DoubleEndedIterator<Item = PathBuf> {
        key.match_indices('/')
            .filter_map(|(at, _)| Some(self.root.join(key.get(..at)?)))
    }

    fn remove_empty_parents(&self, key: &str) {
        let _tree = self.tree_lock.lock();
        for parent in self.parents(key).rev() {
            // The removal fails at the first directory that is not empty.
            if fs::remove_dir(parent).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
                break;
            }
        }
    }

    fn remove_stale_temporaries(&self) {
        let mut cleaned_at = self.cleaned_at.lock();
        if cleaned_at.is_some_and(|time| time.elapsed() < TEMPORARY_AGE_MAX) {
            return;
        }
        *cleaned_at = Some(Instant::now());
        // The cleanup is optional, so an unreadable directory or entry is skipped.
        let Ok(entries) = fs::read_dir(&self.root) else {
            return;
        };
        for entry in entries.flatten() {
            let is_temporary = entry
                .file_name()
                .to_string_lossy()
                .starts_with(TEMPORARY_PREFIX);
            if is_temporary && is_stale(&entry.path()) {
                // Another writer may have removed it first.
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// Whether the error means that a path below the root does not exist. A missing root does not
    /// count, because an unmounted volume must not look like an empty store.
    fn is_absent(&self, error: &io::Error) -> bool {
        use io::ErrorKind::{NotADirectory, NotFound};
        matches!(error.kind(), NotFound | NotADirectory) && self.root.is_dir()
    }

    /// Converts an I/O error to the store's error, with advice on how to fix its cause.
    fn convert_error(&self, error: &io::Error) -> Error {
        use io::ErrorKind as Io;
        let root = self.root.display();
        #[expect(clippy::wildcard_enum_match_arm, reason = "the enum is not exhaustive")]
        let advice = match error.kind() {
            Io::NotFound | Io::NotADirectory if !self.root.is_dir() => {
                let text = format!(
                    "the directory {root} does not exist; create or mount it, or correct the path"
                );
                return Error::refused(text);
            }
            Io::PermissionDenied | Io::ReadOnlyFilesystem => {
                format!("give this user access to {root}")
            }
            Io::StorageFull | Io::QuotaExceeded => format!("free some space in {root}"),
            Io::NotADirectory | Io::IsADirectory => {
                "move the file or directory that is in the way".to_owned()
            }
            _ => {
                return Error::new(
                    ErrorKind::Unavailable,
                    format!("{error}; check the file system of {root}"),
                );
            }
        };
        Error::refused(format!("{error}; {advice}"))
    }
}

fn is_stale(file: &Path) -> bool {
    let modified = fs::symlink_metadata(file).and_then(|file| file.modified());
    modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > TEMPORARY_AGE_MAX))
}
