//! Finds the data directories of local servers, by environment variables or in the usual places.
//!
//! A running server listens on its *control socket*, a Unix socket in its data directory.

use std::env;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};

use super::Client;
use super::socket::connect;
use crate::error::{Error, Exit};
use crate::output::print_warning;

pub(super) const CONTROL_SOCKET: &str = "menzil.sock";
/// The default of the `data_dir` setting.
const DEFAULT_DATA_DIR: &str = "./data";
const PACKAGE_DATA_DIR: &str = "/var/lib/menzil";
/// The symbolic link to the control socket that the Debian package's service creates.
const PACKAGE_LINK: &str = "/run/menzil/menzil.sock";
/// Where the container image stores data on the volumes of other brokers. A second container can
/// share such a volume, but not the link to the control socket.
const VOLUME_DATA_DIRS: [&str; 3] = [
    "/var/lib/rabbitmq/mnesia/menzil",
    "/var/lib/rabbitmq/menzil",
    "/mosquitto/data/menzil",
];
/// `menzil demo` keeps its data in `data`, in a temporary directory with this prefix.
const DEMO_PREFIX: &str = "menzil-demo-";

/// Returns the `data_dir` of the settings file in `MENZIL_CONFIG`.
type SettingsReader = fn() -> Result<PathBuf, String>;

static SETTINGS_READER: OnceLock<SettingsReader> = OnceLock::new();

/// Lets `MENZIL_CONFIG` select a server. This crate cannot read settings files itself.
pub fn set_settings_reader(reader: SettingsReader) {
    SETTINGS_READER.get_or_init(|| reader);
}

static ENV_FILE_READER: OnceLock<fn() -> Option<PathBuf>> = OnceLock::new();

/// Lets `rabbitmq-env.conf` select a server. The function returns the data directory that it names.
#[doc(hidden)]
pub fn set_env_file_reader(reader: fn() -> Option<PathBuf>) {
    ENV_FILE_READER.get_or_init(|| reader);
}

/// Returns the data directory to use if no flag names one.
///
/// An environment variable takes precedence. Otherwise it is the first of the usual directories
/// whose control socket accepts a connection or denies access. The default is `./data`.
pub fn usual_folder() -> PathBuf {
    let has_server = |dir: &PathBuf| {
        let failure = connect(&dir.join(CONTROL_SOCKET)).err();
        failure.is_none_or(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    data_directory_from_env()
        .ok()
        .flatten()
        .or_else(|| default_data_directories().find(has_server))
        .unwrap_or_else(|| DEFAULT_DATA_DIR.into())
}

/// Reads an environment variable. As in the server, an empty one counts as unset.
pub(super) fn env_var(name: &str) -> Option<String> {
    let value = env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

fn env_path(name: &str) -> Option<PathBuf> {
    env::var_os(name)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
}

/// The data directory that an environment variable names, whether or not its server is running.
pub(super) fn data_directory_from_env() -> Result<Option<PathBuf>, Error> {
    let linked = || socket_directory(&env_path("MENZIL_SOCKET_LINK")?);
    if let Some(dir) = env_path("MENZIL_DATA_DIR").or_else(linked) {
        return Ok(Some(dir));
    }
    // Every initialized data directory contains a file named `format`.
    let has_data = |dir: &Path| dir.join("format").exists();
    let default = Path::new(DEFAULT_DATA_DIR);
    if env_var("MENZIL_CONFIG").is_some()
        && let Some(read) = SETTINGS_READER.get()
    {
        let dir = read().map_err(|reason| settings_error(&reason))?;
        // The default is a relative path, so it identifies a server only if it contains data.
        let identifies_server = dir != default || has_data(&dir);
        return Ok(identifies_server.then_some(dir));
    }
    // The server prefers existing data in the default directory to RabbitMQ's variables.
    Ok(data_directory_from_rabbitmq_env().filter(|dir| has_data(dir) && !has_data(default)))
}

fn settings_error(reason: &str) -> Error {
    Exit::Unavailable.with_message(format!(
        "MENZIL_CONFIG: {reason}\nCorrect it, or select the server with --url or --data-dir."
    ))
}

/// Prints once which server the search found, if an environment variable was set but selected none.
/// This is not an error, because the container image sets `MENZIL_SOCKET_LINK` even in containers
/// that run no server.
pub(super) fn warn_unused_variable(found: &Client) {
    static NOTED: Once = Once::new();
    let mut names = ["MENZIL_SOCKET_LINK", "MENZIL_CONFIG"].into_iter();
    if let Some(name) = names.find(|name| env_var(name).is_some()) {
        NOTED.call_once(|| {
            let address = &found.display_address;
            print_warning(&format!(
                "menzil: note: {name} leads to no data directory; using {address}"
            ));
        });
    }
}

/// The data directories in which to search for a server, in order.
pub(super) fn default_data_directories() -> impl Iterator<Item = PathBuf> {
    let directories = [
        Some(DEFAULT_DATA_DIR.into()),
        data_directory_from_rabbitmq_env(),
        socket_directory(Path::new(PACKAGE_LINK)).filter(|dir| dir != Path::new(PACKAGE_DATA_DIR)),
        Some(PACKAGE_DATA_DIR.into()),
    ];
    let on_volumes = VOLUME_DATA_DIRS.into_iter().map(PathBuf::from);
    directories
        .into_iter()
        .flatten()
        .chain(on_volumes.filter(|dir| dir.exists()))
}

/// The data directory of this user's running `menzil demo`.
pub(super) fn demo_data_directory() -> Result<Option<PathBuf>, Error> {
    let user = rustix::process::geteuid().as_raw();
    let entries = env::temp_dir().read_dir().into_iter().flatten().flatten();
    let mut running: Vec<_> = entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(DEMO_PREFIX))
        // Check the owner, because any user can create such a directory, or a link to one.
        .filter(|entry| {
            entry
                .metadata()
                .is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == user)
        })
        .map(|entry| entry.path().join("data"))
        .filter(|dir| connect(&dir.join(CONTROL_SOCKET)).is_ok())
        .collect();
    if running.len() > 1 {
        let flags = running
            .iter()
            .map(|dir| format!("--data-dir {}", dir.display()));
        return Err(Exit::Unavailable.with_message(format!(
            "several demos are running; select one with {}",
            flags.collect::<Vec<_>>().join(" or ")
        )));
    }
    Ok(running.pop())
}

/// Returns Menzil's subdirectory of the data directory that RabbitMQ's variables name.
fn data_directory_from_rabbitmq_env() -> Option<PathBuf> {
    let base = env_path("RABBITMQ_MNESIA_BASE").or_else(|| env_path("RABBITMQ_MNESIA_DIR"));
    let selected = ENV_FILE_READER.get().and_then(|read| read());
    selected.or_else(|| base.map(|base| base.join("menzil")))
}

/// Returns the directory that contains the control socket. `link` is either a symbolic link to the
/// socket or the socket itself.
fn socket_directory(link: &Path) -> Option<PathBuf> {
    let socket = match link.read_link() {
        Ok(target) => link.parent()?.join(target),
        Err(_) if link.ends_with(CONTROL_SOCKET) && link.exists() => link.to_owned(),
        Err(_) => return None,
    };
    Some(socket.parent()?.to_owned())
}
