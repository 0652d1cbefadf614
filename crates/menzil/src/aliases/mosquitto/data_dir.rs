//! Chooses between the usual data directory and a temporary one.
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

/// Claims the usual data directory for `file`, or says why a temporary one must be used. Any other
/// problem is left to the server to report.
pub(super) fn claim_or_explain(file: &Path, arguments: &ServerArguments) -> Option<String> {
    let is_chosen = std::env::var_os("MENZIL_DATA_DIR").is_some_and(|value| !value.is_empty());
    if is_chosen || arguments.print_config || !file.is_file() {
        return None;
    }
    let has_persistence = config::mosquitto_has_persistence(file).ok()?;
    let directory = config::load(&server::setting_sources(arguments).ok()?)
        .ok()?
        .data_dir;
    let other_owner = claim(
        &directory,
        &std::path::absolute(file).ok()?,
        has_persistence,
    );
    if has_persistence {
        return None;
    }

    let name = directory.display();
    match other_owner {
        Ok(Some(other)) => Some(format!(
            "the data directory {name} belongs to {}",
            other.display()
        )),
        // A server that is starting or stopping does not answer. It may be this one's predecessor.
        Ok(None) => {
            let client = menzil_ctl::client_for_data_dir(&directory, ANSWER_TIMEOUT);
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
/// claim, and so does any if `takes_over` is set.
fn claim(directory: &Path, file: &Path, takes_over: bool) -> io::Result<Option<PathBuf>> {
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
    match owner.canonicalize() {
        Ok(owner) if owner == file.canonicalize()? => Ok(None),
        Ok(owner) if !takes_over => Ok(Some(owner)),
        Ok(_) | Err(_) => {
            own_claim.persist(&path)?;
            Ok(None)
        }
    }
}

pub(super) fn temporary() -> Result<TempDir, Failure> {
    let private = Permissions::from_mode(PRIVATE_MODE);
    tempfile::Builder::new().permissions(private).tempdir().map_err(|error| {
        Failure::new(format!("cannot create a temporary data directory: {error}; set TMPDIR or MENZIL_DATA_DIR to a writable directory"))
    })
}
