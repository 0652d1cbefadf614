//! Keeps the brokers that share a parent directory out of each other's data.
//!
//! RabbitMQ has a directory for each node name, and mosquitto a file for each `persistence_file`. The
//! first such *owner* gets the usual data directory, and claims it with a file that names it. Any other
//! gets a directory beside it. Data that has no claim, such as that of an earlier release, never gets one,
//! because its owner is unknown.

use std::fs::DirBuilder;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use menzil_ctl::CLAIM_FILE;
use tempfile::NamedTempFile;

pub(super) const PRIVATE_MODE: u32 = 0o700;

#[derive(Clone)]
pub(super) struct Owner {
    /// The kind of owner and its name, such as `node rabbit`.
    label: String,
    /// The path of the configuration file that has made the claim, or nothing.
    pub(super) file: String,
}

impl PartialEq for Owner {
    fn eq(&self, other: &Self) -> bool {
        self.label == other.label
    }
}

impl Owner {
    pub(super) fn new(kind: &str, name: &str, file: &str) -> Self {
        Self {
            label: format!("{kind} {name}"),
            file: file.to_owned(),
        }
    }

    pub(super) fn is_of_kind(&self, kind: &str) -> bool {
        self.label.split(' ').next() == Some(kind)
    }

    fn of(directory: &Path) -> io::Result<Self> {
        let text = std::fs::read_to_string(directory.join(CLAIM_FILE))?;
        let (label, file) = text.split_once('\n').unwrap_or((&text, ""));
        Ok(Self {
            label: label.to_owned(),
            file: file.to_owned(),
        })
    }

    /// Returns this owner's data directory, and changes nothing.
    pub(super) fn directory(&self, usual: &Path) -> PathBuf {
        let (_, name) = self.label.split_once(' ').unwrap_or_default();
        let mut own = usual.as_os_str().to_owned();
        own.push(format!("-{}", name.replace('%', "%25").replace('/', "%2F")));
        let own = PathBuf::from(own);
        if own.exists() || Self::of(usual).is_ok_and(|owner| owner != *self) {
            own
        } else {
            usual.to_owned()
        }
    }

    /// Claims a new directory, or one whose owner `may_replace` accepts. Returns the
    /// owner that it has afterwards.
    pub(super) fn claim(
        &self,
        directory: &Path,
        may_replace: impl FnOnce(&Self) -> bool,
    ) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(PRIVATE_MODE)
            .create(directory)?;
        let path = directory.join(CLAIM_FILE);
        if directory.join("format").exists() && !path.exists() {
            return Ok(self.clone());
        }
        let mut claim = NamedTempFile::new_in(directory)?;
        claim.write_all(format!("{}\n{}", self.label, self.file).as_bytes())?;
        claim.as_file().sync_all()?;
        if let Err(failure) = claim.persist_noclobber(&path) {
            if failure.error.kind() != ErrorKind::AlreadyExists {
                return Err(failure.error);
            }
            if may_replace(&Self::of(directory)?) {
                failure.file.persist(&path)?;
            }
        }
        Self::of(directory)
    }

    /// Claims the usual directory, or returns this owner's other one, with a warning.
    pub(super) fn claim_or_move_aside(
        &self,
        usual: &Path,
        may_replace: impl FnOnce(&Self) -> bool,
    ) -> Option<PathBuf> {
        if !self.directory(usual).exists() || self.directory(usual) == usual {
            // The server reports a directory that is not writable.
            let _ = self.claim(usual, may_replace);
        }
        let directory = self.directory(usual);
        (directory != usual).then(|| {
            let _ = writeln!(
                io::stderr(),
                "menzil: warning: {} has the data of another broker, so that of {} is in {}",
                usual.display(),
                self.label,
                directory.display()
            );
            directory
        })
    }
}

impl std::fmt::Display for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.label)
    }
}
