//! The files that a link may read, and how it connects to this machine.
//!
//! Invariant: an error of a restricted link tells nothing about a path outside the permitted
//! directories.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use menzil_base::config::Settings;
use menzil_base::host::REMOTE_LOOPBACK;
use menzil_node::auth::users::GUEST;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The restrictions of one link. The default is for an administrator's link, to which only the
/// limits on the type and size of files apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Restrictions {
    /// The directories from which files may be read (`link_file_directories`), or `None` if the
    /// link is not restricted.
    directories: Option<Arc<[PathBuf]>>,
    /// Whether a login as `guest` over loopback is refused. Connecting from [`REMOTE_LOOPBACK`]
    /// does not prevent it, because other brokers count all of 127.0.0.0/8 as loopback.
    pub(crate) refuses_local_guest: bool,
}

impl Restrictions {
    /// The restrictions of a link that a user other than an administrator has defined.
    pub(crate) fn for_non_administrator(settings: &Settings) -> Self {
        Self {
            directories: Some(settings.link_file_directories.as_slice().into()),
            refuses_local_guest: settings.loopback_users.iter().any(|user| user == GUEST),
        }
    }

    /// Whether the path is in a permitted directory, judging by its text alone.
    pub(crate) fn permits_path_lexically(&self, file: &str) -> bool {
        let path = Path::new(file);
        self.directories.as_ref().is_none_or(|directories| {
            path.components().all(|part| part != Component::ParentDir)
                && directories
                    .iter()
                    .any(|directory| path.starts_with(directory))
        })
    }
}

impl menzil_client::raw::Restrictions for Restrictions {
    fn read(&self, file: &str) -> Result<Vec<u8>, String> {
        let Some(directories) = &self.directories else {
            return read_regular_file(Path::new(file)).map_err(|error| error.to_string());
        };
        let path = if self.permits_path_lexically(file) {
            resolve_within(file, directories)
        } else {
            None
        };
        path.and_then(|path| read_regular_file(&path).ok()).ok_or_else(|| {
            "it must be a readable regular file of at most 1 MiB, in a directory that the setting \
             link_file_directories lists"
                .to_owned()
        })
    }

    /// Returns the local address from which to connect to `peer`, or `None` for any address. A
    /// restricted link reaches this machine from an address that Menzil does not treat as loopback,
    /// so that it cannot log in as a loopback-only user.
    fn source_for(&self, peer: IpAddr) -> Result<Option<IpAddr>, String> {
        // A connection to the unspecified address reaches this machine too.
        if self.directories.is_none() || !(peer.is_loopback() || peer.is_unspecified()) {
            return Ok(None);
        }
        if self.refuses_local_guest {
            return Err(
                "only an administrator's link may log in as guest over loopback: put \
                        another user and its password in the URI"
                    .to_owned(),
            );
        }
        if peer.is_ipv6() {
            return Err(format!(
                "only an administrator's link may use the IPv6 loopback address: use {}",
                Ipv4Addr::LOCALHOST
            ));
        }
        Ok(Some(REMOTE_LOOPBACK))
    }
}

/// Resolves symbolic links, and returns the path if it is still in one of the directories.
fn resolve_within(file: &str, directories: &[PathBuf]) -> Option<PathBuf> {
    let path = fs::canonicalize(file).ok()?;
    let is_inside = directories
        .iter()
        .filter_map(|directory| directory.canonicalize().ok())
        .any(|directory| path.starts_with(directory));
    is_inside.then_some(path)
}

/// Reads a regular file of limited size. Its type is checked before it is opened, because opening a
/// FIFO waits for a writer.
fn read_regular_file(path: &Path) -> io::Result<Vec<u8>> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    File::open(path)?
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(
            "it exceeds the limit of 1 MiB: use a smaller file",
        ));
    }
    Ok(bytes)
}
