//! Chooses the data directory of a `mosquitto.conf`.
//!
//! With persistence, the data belongs to the `persistence_file`. Without it, mosquitto stores nothing, so
//! it starts anywhere and beside any other instance. Menzil stores its data even then, if it can, and
//! that data belongs to the configuration file.

use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use menzil_base::config::{self, FileKind, Sources};
use tempfile::TempDir;

use super::relocation::{self, Destination};
use super::warn;
use crate::Failure;
use crate::aliases::claim::{DATA_DIR_VARIABLE, Owner, PRIVATE_MODE, has_server};

/// The kind of owner for a broker without persistence.
pub(super) const CONFIGURATION: &str = "configuration";
/// The kind of owner for a broker with persistence.
const PERSISTENCE_FILE: &str = "persistence_file";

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

    fn owner_without_persistence(&self) -> Owner {
        Owner::new(CONFIGURATION, &self.file, &self.file)
    }

    /// Reads only a file that is certain to be mosquitto's, which an empty one is not.
    fn read_if_mosquitto(sources: &Sources) -> Option<Self> {
        Self::read(sources).filter(|_| sources.file_kind() == FileKind::Mosquitto)
    }

    /// Whether the usual directory is that of this file, from a time when it had persistence.
    fn has_had_persistence(&self) -> bool {
        Owner::of(&self.usual_directory).is_ok_and(|owner| owner.file == self.file)
    }

    /// Returns the place of the data, or `None` without persistence.
    fn destination(self) -> Option<Destination> {
        Some(Destination {
            owner: Owner::new(PERSISTENCE_FILE, &self.persistence_file?, &self.file),
            usual: self.usual_directory,
        })
    }
}

/// Claims the data directory of a `mosquitto.conf`. Returns another if the usual one is another broker's.
pub(crate) fn claim(sources: &Sources) -> Option<PathBuf> {
    let configuration = Configuration::read_if_mosquitto(sources)?;
    if configuration.persistence_file.is_some() {
        return claim_with_persistence(&configuration.destination()?);
    }
    if configuration.has_had_persistence() {
        return None;
    }
    configuration
        .owner_without_persistence()
        .claim_or_move_aside(&configuration.usual_directory, is_gone)
}

/// A file that no longer exists may be the present one under an earlier name.
fn is_gone(owner: &Owner) -> bool {
    owner.is_of_kind(CONFIGURATION) && !Path::new(&owner.file).exists()
}

fn claim_with_persistence(destination: &Destination) -> Option<PathBuf> {
    let Destination { owner, usual } = destination;
    if let Some(missing) = destination.missing_directory() {
        warn(&format!(
            "the data in {} was to be moved here, but no longer exists, so the server starts empty",
            missing.display()
        ));
    }
    if let Some(source) = destination.awaited_directory()
        && !relocation::finish(&source)
    {
        return Some(source);
    }
    let directory = owner.directory(usual);
    match Destination::of(&directory) {
        // The data is that of a broker that has left this place.
        Some(next) if next.owner.file != owner.file && directory == *usual => {
            return Some(owner.directory_beside(usual));
        }
        // The file has returned to this place.
        Some(_) if !has_server(&directory) => relocation::cancel(&directory),
        Some(_) | None => {}
    }
    // A file that turns persistence on keeps its data.
    let is_own = |other: &Owner| {
        other.is_of_kind(CONFIGURATION) && other.file == owner.file && !has_server(usual)
    };
    owner.claim_or_move_aside(usual, is_own)
}

/// Returns the data directory of a `mosquitto.conf`, and changes nothing.
pub(crate) fn find(sources: &Sources) -> Option<PathBuf> {
    let configuration = Configuration::read_if_mosquitto(sources)?;
    let usual = &configuration.usual_directory;
    if configuration.persistence_file.is_none() {
        let is_usual = configuration.has_had_persistence()
            || Owner::of(usual).is_ok_and(|owner| is_gone(&owner));
        return (!is_usual).then(|| configuration.owner_without_persistence().directory(usual));
    }
    let destination = configuration.destination()?;
    let awaited = destination.awaited_directory();
    Some(awaited.unwrap_or_else(|| destination.owner.directory(&destination.usual)))
}

/// Makes the next start find the data in `current`, even if the reloaded file names another place.
pub(crate) fn follow_reload(sources: &Sources, current: &Path) {
    let Some(configuration) = Configuration::read(sources) else {
        return;
    };
    relocation::cancel(current);
    if let Some(destination) = configuration.destination() {
        relocation::plan(current, &destination);
    }
}

/// Claims the data directory of a `mosquitto.conf` without persistence, or says why it cannot be used.
pub(super) fn reason_for_temporary(sources: &Sources) -> Option<String> {
    let configuration = Configuration::read(sources)?;
    if configuration.persistence_file.is_some() {
        return None;
    }
    let directory = &configuration.usual_directory;
    let own_file = &configuration.owner_without_persistence();
    let name = directory.display();
    match own_file.claim(directory, is_gone) {
        Ok(owner) if owner != *own_file => {
            Some(format!("the data directory {name} belongs to the {owner}"))
        }
        // A server that does not answer may be this one's predecessor.
        Ok(_) => {
            has_server(directory).then(|| format!("another server uses the data directory {name}"))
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
