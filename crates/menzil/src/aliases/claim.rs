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
use std::time::Duration;

use menzil_base::config::Sources;
use menzil_ctl::CLAIM_FILE;
use tempfile::NamedTempFile;

use super::{mosquitto, rabbitmq_server};

pub(super) const DATA_DIR_VARIABLE: &str = "MENZIL_DATA_DIR";
pub(super) const PRIVATE_MODE: u32 = 0o700;
/// How long another server may take to answer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the choice of a data directory may write to the disk.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Access {
    Claim,
    Inspect,
}

/// Gives the server another data directory if the one that its settings name belongs to another broker.
pub(crate) fn select_data_dir(sources: &mut Sources, access: Access) {
    let directory = match access {
        Access::Claim => mosquitto::data_dir::claim(sources),
        Access::Inspect => mosquitto::data_dir::find(sources),
    };
    let variables = match directory {
        Some(directory) => vec![(DATA_DIR_VARIABLE, directory.display().to_string())],
        None => rabbitmq_server::node_variables(sources, access),
    };
    for (name, value) in variables {
        sources.environment.retain(|(other, _)| other != name);
        sources.environment.push((name.to_owned(), value));
    }
}

/// Whether a server answers in this data directory. One that is starting or stopping does not.
pub(super) fn has_server(directory: &Path) -> bool {
    let client = menzil_ctl::client_for_data_dir(directory, ANSWER_TIMEOUT);
    client.get(&["whoami"]).is_ok()
}

/// Returns the path with a suffix on its last component.
pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Writes a file in the directory, which gets its name later.
pub(super) fn synced_file(directory: &Path, text: &str) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new_in(directory)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file)
}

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

    pub(super) fn of(directory: &Path) -> io::Result<Self> {
        std::fs::read_to_string(directory.join(CLAIM_FILE)).map(|text| Self::decode(&text))
    }

    pub(super) fn decode(text: &str) -> Self {
        let (label, file) = text.split_once('\n').unwrap_or((text, ""));
        Self {
            label: label.to_owned(),
            file: file.to_owned(),
        }
    }

    pub(super) fn encode(&self) -> String {
        format!("{}\n{}", self.label, self.file)
    }

    /// Returns the directory that this owner gets if another has the usual one.
    pub(super) fn directory_beside(&self, usual: &Path) -> PathBuf {
        let (_, name) = self.label.split_once(' ').unwrap_or_default();
        let name = name.replace('%', "%25").replace('/', "%2F");
        with_suffix(usual, &format!("-{name}"))
    }

    /// Returns this owner's data directory, and changes nothing.
    pub(super) fn directory(&self, usual: &Path) -> PathBuf {
        let own = self.directory_beside(usual);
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
        let claim = synced_file(directory, &self.encode())?;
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
