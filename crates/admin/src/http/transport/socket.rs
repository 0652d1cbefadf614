//! Serves the API on the Unix socket in the data directory, which only its owner can open.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, symlink};
use std::os::unix::net::{self, SocketAddr, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_node::driver::Node;
use tokio::net::UnixListener;

use super::system_user;
use crate::http::{Peer, Service};

/// The listening socket.
pub struct Socket {
    pub(crate) listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    /// Binds the socket. On failure it logs a warning and returns `None`, because the server can
    /// run without it. This process has locked the data directory, so an existing socket was left
    /// by a crash and can be replaced.
    pub fn bind(data_dir: &Path) -> Option<Self> {
        let path = stats_socket(data_dir);
        match listen(&path) {
            Ok(listener) => Some(Self { listener, path }),
            Err(error) => {
                log::warn(
                    "cannot create the control socket; `menzil ctl` and the other commands need --url",
                    &[("path", &path.display()), ("why", &error)],
                );
                None
            }
        }
    }

    /// Creates a symbolic link to the socket at `link`, unless that path is empty.
    pub fn create_symlink(&self, link: &Path) {
        if !link.as_os_str().is_empty()
            && let Err(error) = create_link(&self.path, link)
        {
            log::warn(
                "cannot create socket_link; `menzil ctl` may need --data-dir",
                &[("path", &link.display()), ("why", &error)],
            );
        }
    }

    /// Removes the socket at `path`, if there is one. Any other kind of file stays and causes an
    /// error.
    pub fn remove(path: &Path) -> io::Result<()> {
        match std::fs::symlink_metadata(path) {
            Ok(metadata) if metadata.file_type().is_socket() => std::fs::remove_file(path),
            Ok(_) => Err(io::Error::other(format!(
                "{} is not a socket: move it away and restart",
                path.display()
            ))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub fn path(&self) -> PathBuf {
        self.path.clone()
    }

    /// Accepts and serves connections concurrently until the server stops.
    pub async fn serve(self, node: Arc<Node>, api: axum::Router) {
        let mut stopping = node.stopping.subscribe();
        let api = Service::new(api);
        loop {
            let accepted = tokio::select! {
                accepted = self.listener.accept() => accepted,
                _ = stopping.wait_for(|stopping| *stopping) => break,
            };
            let Ok((mut stream, _)) = accepted else {
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                continue;
            };
            // Without a free slot, there are too many connections, and this one is dropped.
            let Some(slot) = api.reserve_slot(Ipv4Addr::LOCALHOST.into()) else {
                continue;
            };
            let node = Arc::clone(&node);
            let api = api.clone();
            tokio::spawn(async move {
                let api = api.for_system_user(system_user::from_socket(&stream).await);
                let has_mqtt = false;
                let served = api.serve(&node, &mut stream, Peer::ControlSocket, &slot, has_mqtt);
                slot.run_until_evicted(async {
                    served.await;
                })
                .await;
            });
        }
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    Socket::remove(path)?;
    // The socket gets its final name only after its permissions are set.
    let temporary_path = path.with_extension("tmp");
    Socket::remove(&temporary_path)?;
    let listener = open_with_short_path(&temporary_path, |path| net::UnixListener::bind(path))?;
    std::fs::set_permissions(&temporary_path, std::fs::Permissions::from_mode(0o600))?;
    // Until the permissions were set, a permissive umask could let anybody connect. Those
    // connections are dropped, because they would be treated as the owner's.
    listener.set_nonblocking(true)?;
    while listener.accept().is_ok() {}
    std::fs::rename(&temporary_path, path)?;
    UnixListener::from_std(listener)
}

/// Creates the symbolic link. An existing link is replaced only if its server has stopped.
fn create_link(socket: &Path, link: &Path) -> io::Result<()> {
    let socket = socket.canonicalize()?;
    if let Ok(old_target) = link.read_link()
        && old_target.file_name() == socket.file_name()
    {
        if old_target == socket {
            return Ok(());
        }
        if open_with_short_path(&old_target, |path| UnixStream::connect(path)).is_ok() {
            return Err(io::Error::other("another server uses it"));
        }
        std::fs::remove_file(link)?;
    }
    symlink(socket, link)
}

/// Calls `open` with an equivalent path that fits in a socket address.
///
/// A socket address holds about 100 bytes. For a longer path on Linux, this function opens the
/// parent directory and names it by its file descriptor.
fn open_with_short_path<T>(
    path: &Path,
    open: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    if cfg!(target_os = "linux")
        && SocketAddr::from_pathname(path).is_err()
        && let Some(directory) = path.parent()
        && let Some(name) = path.file_name()
    {
        let directory = File::open(directory)?;
        let short = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        return open(&short.join(name));
    }
    open(path)
}

const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);

/// Returns the socket's path in a data directory.
pub fn stats_socket(data_dir: &Path) -> PathBuf {
    data_dir.join("menzil.sock")
}
