//! Chooses the data directory of the command `mosquitto`.
//!
//! With persistence, the data belongs to the `persistence_file`. Without it, mosquitto stores nothing, so
//! it starts anywhere and beside any other instance. Menzil stores its data even then, if it can, and
//! that data belongs to the configuration file.

use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use menzil_base::config;
use tempfile::TempDir;

use crate::aliases::claim::{Owner, PRIVATE_MODE};
use crate::cli::ServerArguments;
use crate::{Failure, server};

/// The kind of owner for a broker without persistence.
const CONFIGURATION: &str = "configuration";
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
        && let Ok(file) = file.canonicalize()
        && let Ok(persistence_file) = config::mosquitto_persistence_file(&file)
        && let Ok(sources) = server::setting_sources(arguments)
        && let Ok(settings) = config::load(&sources)
    {
        let file = file.to_string_lossy();
        let own_file = Owner::new(CONFIGURATION, &file, &file);
        return match persistence_file {
            // A file that turns persistence on or renames its `persistence_file` keeps its data.
            Some(name) => Owner::new("persistence_file", &name, &file)
                .claim_or_move_aside(&settings.data_dir, |owner| owner.file == file)
                .map_or(Choice::Usual, Choice::Other),
            None => reason_for_temporary(&settings.data_dir, &own_file)
                .map_or(Choice::Usual, |reason| Choice::Temporary { reason }),
        };
    }
    Choice::Usual
}

fn reason_for_temporary(directory: &Path, own_file: &Owner) -> Option<String> {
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
