//! Chooses the data directory of a `mosquitto.conf`.
//!
//! With persistence, the data belongs to the `persistence_file`. Without it, mosquitto stores nothing, so
//! it starts anywhere and beside any other instance. Menzil stores its data even then, if it can, and
//! that data belongs to the configuration file.

use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use menzil_base::config::{self, FileKind, Sources};
use tempfile::TempDir;

use crate::Failure;
use crate::aliases::claim::{Owner, PRIVATE_MODE};

const DATA_DIR_VARIABLE: &str = "MENZIL_DATA_DIR";
/// The kind of owner for a broker without persistence.
const CONFIGURATION: &str = "configuration";
/// How long another server in the same data directory may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A `mosquitto.conf` that selects its data directory itself.
struct Configuration {
    /// The canonical path.
    file: String,
    /// `None` without persistence.
    persistence_file: Option<String>,
    usual_directory: PathBuf,
}

impl Configuration {
    /// Any problem is left to the server to report.
    fn read(sources: &Sources) -> Option<Self> {
        let is_variable =
            |variable: &(String, String)| variable.0 == DATA_DIR_VARIABLE && !variable.1.is_empty();
        let is_chosen = sources.environment.iter().any(is_variable)
            || sources.flags.iter().any(|flag| flag.key == "data_dir");
        let file = sources.explicit_file()?.canonicalize().ok()?;
        // A pipe can be read only once.
        if is_chosen || !file.is_file() || sources.file_kind() == FileKind::Other {
            return None;
        }
        Some(Self {
            persistence_file: config::mosquitto_persistence_file(&file).ok()?,
            usual_directory: config::load(sources).ok()?.data_dir,
            file: file.to_string_lossy().into_owned(),
        })
    }

    fn persistent_owner(&self) -> Option<Owner> {
        Some(Owner::new(
            "persistence_file",
            self.persistence_file.as_ref()?,
            &self.file,
        ))
    }
}

/// Claims the data directory of a `mosquitto.conf` with persistence, and selects another if that belongs
/// to another broker.
pub(crate) fn claim(sources: &mut Sources) {
    if let Some(configuration) = Configuration::read(sources)
        && let Some(owner) = configuration.persistent_owner()
        // A file that turns persistence on or renames its `persistence_file` keeps its data.
        && let Some(directory) = owner.claim_or_move_aside(&configuration.usual_directory, |other| other.file == owner.file)
    {
        let variable = (
            DATA_DIR_VARIABLE.to_owned(),
            directory.display().to_string(),
        );
        sources.environment.push(variable);
    }
}

/// Returns the data directory of a `mosquitto.conf` with persistence, and changes nothing.
pub(crate) fn find(sources: &Sources) -> Option<PathBuf> {
    let configuration = Configuration::read(sources)?;
    Some(
        configuration
            .persistent_owner()?
            .directory(&configuration.usual_directory),
    )
}

/// Claims the data directory of a `mosquitto.conf` without persistence, or says why it cannot be used.
pub(super) fn reason_for_temporary(sources: &Sources) -> Option<String> {
    let configuration = Configuration::read(sources)?;
    if configuration.persistence_file.is_some() {
        return None;
    }
    let directory = &configuration.usual_directory;
    let own_file = &Owner::new(CONFIGURATION, &configuration.file, &configuration.file);
    let name = directory.display();
    // A file that no longer exists may be this one under an earlier name.
    let is_gone =
        |owner: &Owner| owner.is_of_kind(CONFIGURATION) && !Path::new(&owner.file).exists();
    match own_file.claim(directory, is_gone) {
        Ok(owner) if owner != *own_file => {
            Some(format!("the data directory {name} belongs to the {owner}"))
        }
        // A server that is starting or stopping does not answer. It may be this one's predecessor.
        Ok(_) => {
            let client = menzil_ctl::client_for_data_dir(directory, ANSWER_TIMEOUT);
            let is_in_use = client.get(&["whoami"]).is_ok();
            is_in_use.then(|| format!("another server uses the data directory {name}"))
        }
        // Stored messages must not seem to have vanished because their owner has changed.
        Err(_) if directory.join("format").exists() => None,
        Err(error) => matches!(
            error.kind(),
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
        )
        .then(|| format!("the data directory {name} is not writable")),
    }
}

pub(super) fn temporary() -> Result<TempDir, Failure> {
    let private = Permissions::from_mode(PRIVATE_MODE);
    tempfile::Builder::new().permissions(private).tempdir().map_err(|error| {
        Failure::new(format!("cannot create a temporary data directory: {error}; set TMPDIR or MENZIL_DATA_DIR to a writable directory"))
    })
}
