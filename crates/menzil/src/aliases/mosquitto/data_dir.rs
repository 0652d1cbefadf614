//! Chooses the data directory of the command `mosquitto`.
//!
//! Without `persistence true`, mosquitto stores nothing, so it starts anywhere and beside any other
//! instance. Menzil stores its data even then, if it can. A file in the data directory names the
//! configuration file that has *claimed* it, so that two brokers do not get each other's messages.

use std::ffi::OsString;
use std::fs::{DirBuilder, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use menzil_base::config;
use tempfile::{NamedTempFile, TempDir};

use crate::cli::ServerArguments;
use crate::{Failure, server};

const CLAIM_NAME: &str = ".mosquitto-conf";
const PRIVATE_MODE: u32 = 0o700;
/// How long another server in the same data directory may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a configuration file keeps its data.
pub(super) enum Choice {
    Usual,
    /// The usual directory has the data of another broker.
    Other(PathBuf),
    Temporary {
        reason: String,
    },
}

/// Claims a data directory for `file`. Any other problem is left to the server to report.
pub(super) fn choose(file: &Path, arguments: &ServerArguments) -> Choice {
    let is_chosen = std::env::var_os("MENZIL_DATA_DIR").is_some_and(|value| !value.is_empty());
    if !is_chosen
        && !arguments.print_config
        && file.is_file()
        && let Ok(file) = std::path::absolute(file)
        && let Ok(persistence_file) = config::mosquitto_persistence_file(&file)
        && let Ok(sources) = server::setting_sources(arguments)
        && let Ok(settings) = config::load(&sources)
    {
        return match persistence_file {
            Some(name) => choose_with_persistence(&settings.data_dir, &file, &name),
            None => reason_for_temporary(&settings.data_dir, &file)
                .map_or(Choice::Usual, |reason| Choice::Temporary { reason }),
        };
    }
    Choice::Usual
}

/// As in mosquitto, two files share their data only if they have the same `persistence_file`.
fn choose_with_persistence(directory: &Path, file: &Path, name: &str) -> Choice {
    let mut own = directory.as_os_str().to_owned();
    own.push(format!("-{name}"));
    let own = PathBuf::from(own);
    // An owner that cannot be read may be this file's predecessor.
    let shares_data = |owner: &Path| match config::mosquitto_persistence_file(owner) {
        Ok(other) => other.as_deref() == Some(name),
        Err(_) => true,
    };
    if own.exists() || matches!(claim(directory, file, shares_data), Ok(Some(_))) {
        Choice::Other(own)
    } else {
        Choice::Usual
    }
}

fn reason_for_temporary(directory: &Path, file: &Path) -> Option<String> {
    let name = directory.display();
    match claim(directory, file, |_| false) {
        Ok(Some(other)) => Some(format!(
            "the data directory {name} belongs to {}",
            other.display()
        )),
        // A server that is starting or stopping does not answer. It may be this one's predecessor.
        Ok(None) => {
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

/// Returns the other file that keeps its claim, if there is one. A file that no longer exists loses its
/// claim, and so does one for which `takes_over` is true.
fn claim(
    directory: &Path,
    file: &Path,
    takes_over: impl FnOnce(&Path) -> bool,
) -> io::Result<Option<PathBuf>> {
    DirBuilder::new()
        .recursive(true)
        .mode(PRIVATE_MODE)
        .create(directory)?;
    let path = directory.join(CLAIM_NAME);
    let mut own_claim = NamedTempFile::new_in(directory)?;
    own_claim.write_all(file.as_os_str().as_encoded_bytes())?;
    let own_claim = match own_claim.persist_noclobber(&path) {
        Ok(_) => return Ok(None),
        Err(failure) if failure.error.kind() == ErrorKind::AlreadyExists => failure.file,
        Err(failure) => return Err(failure.error),
    };
    let owner = PathBuf::from(OsString::from_vec(std::fs::read(&path)?));
    if let Ok(owner) = owner.canonicalize() {
        if owner == file.canonicalize()? {
            return Ok(None);
        }
        if !takes_over(&owner) {
            return Ok(Some(owner));
        }
    }
    own_claim.persist(&path)?;
    Ok(None)
}

pub(super) fn temporary() -> Result<TempDir, Failure> {
    let private = Permissions::from_mode(PRIVATE_MODE);
    tempfile::Builder::new().permissions(private).tempdir().map_err(|error| {
        Failure::new(format!("cannot create a temporary data directory: {error}; set TMPDIR or MENZIL_DATA_DIR to a writable directory"))
    })
}
