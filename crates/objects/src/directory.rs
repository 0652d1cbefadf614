//! A store in a directory, with one file for each object.
//!
//! Invariant: a file has an object's name only when it is complete and synced. Temporary files
//! are kept in the root, where those that a crash left behind are cheap to find.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{Error, ErrorKind, is_key, read_limited};

const TEMPORARY_PREFIX: &str = ".menzil-upload-";
/// A temporary file that was not written to for this long is removed.
const TEMPORARY_AGE_MAX: Duration = Duration::from_mins(10);

pub(crate) struct Directory {
    pub(crate) root: PathBuf,
    /// The lock that is held while subdirectories are created or removed, so that a deletion cannot
    /// remove the empty directory into which an upload is about to move its file.
    tree: Mutex<()>,
    /// When stale temporary files were last removed.
    cleaned_at: Mutex<Option<Instant>>,
}

impl Directory {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self {
            root,
            tree: Mutex::new(()),
            cleaned_at: Mutex::new(None),
        }
    }

    pub(crate) fn put(&self, key: &str, bytes: &[u8]) -> Result<(), Error> {
        self.remove_stale_temporaries();
        self.write(key, bytes).map_err(|error| {
            self.remove_empty_parents(key);
            self.failure(&error)
        })
    }

    fn write(&self, key: &str, bytes: &[u8]) -> io::Result<()> {
        let mut temporary = tempfile::Builder::new()
            .prefix(TEMPORARY_PREFIX)
            .tempfile_in(&self.root)?;
        temporary.as_file_mut().write_all(bytes)?;
        temporary.as_file().sync_all()?;
        let tree = self.tree.lock();
        let mut parent = self.root.clone();
        for directory in self.parents(key) {
            match DirBuilder::new().mode(0o700).create(&directory) {
                Ok(()) => File::open(&parent)?.sync_all()?,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
            parent = directory;
        }
        temporary.persist(self.root.join(key))?;
        // The directory is opened under the lock, but the slow sync happens outside of it.
        let parent = File::open(parent)?;
        drop(tree);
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
            result => result.map_err(|error| self.failure(&error)),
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
            return Err(self.failure(&error));
        }
        self.remove_empty_parents(key);
        Ok(())
    }

    /// Lists the objects as [`crate::Store::list`] does, and advances `after` to each reported key.
    pub(crate) fn list(
        &self,
        prefix: &str,
        after: &mut String,
        each: &mut dyn FnMut(&str, u64) -> bool,
    ) -> Result<(), Error> {
        // This is a stack with the smallest key on top. The keys of directories end with a slash.
        let mut pending = self.children(prefix)?;
        while let Some(key) = pending.pop() {
            if key.ends_with('/') {
                // A directory is skipped if all of its keys sort before `after`.
                if key > *after || after.starts_with(&key) {
                    pending.extend(self.children(&key)?);
                }
            } else if key > *after {
                match fs::metadata(self.root.join(&key)) {
                    Ok(file) => {
                        if !each(&key, file.len()) {
                            break;
                        }
                    }
                    Err(error) if self.is_absent(&error) => {}
                    Err(error) => return Err(self.failure(&error)),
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
        let result = fs::read_dir(self.root.join(prefix)).and_then(|entries| {
            for entry in entries {
                let entry = entry?;
                let name = entry.file_name();
                let kind = entry.file_type()?;
                let is_directory = kind.is_dir() || (kind.is_symlink() && entry.path().is_dir());
                if let Some(name) = name.to_str().filter(|name| is_key(name)) {
                    keys.push(format!(
                        "{prefix}{name}{}",
                        if is_directory { "/" } else { "" }
                    ));
                }
            }
            Ok(())
        });
        if let Err(error) = result
            && !self.is_absent(&error)
        {
            return Err(self.failure(&error));
        }
        keys.sort_unstable_by(|left, right| right.cmp(left));
        Ok(keys)
    }

    /// The directories between the root and a key, outermost first.
    fn parents(&self, key: &str) -> impl DoubleEndedIterator<Item = PathBuf> {
        key.match_indices('/')
            .filter_map(|(at, _)| Some(self.root.join(key.get(..at)?)))
    }

    fn remove_empty_parents(&self, key: &str) {
        let _tree = self.tree.lock();
        for parent in self.parents(key).rev() {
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
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            if entry
                .file_name()
                .to_string_lossy()
                .starts_with(TEMPORARY_PREFIX)
                && is_stale(&entry.path())
            {
                // Another writer may have removed it first.
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// Whether the error means that the root exists and a path below it does not.
    fn is_absent(&self, error: &io::Error) -> bool {
        use io::ErrorKind::{NotADirectory, NotFound};
        matches!(error.kind(), NotFound | NotADirectory) && self.root.is_dir()
    }

    /// Converts an I/O error to the store's error, with advice on how to fix its cause.
    fn failure(&self, error: &io::Error) -> Error {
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
