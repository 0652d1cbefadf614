//! Accepts the MQTT clients of a Unix socket.
//!
//! A connection only reads and writes its socket, and ignores the failure of a TCP option. It therefore
//! gets the socket as a [`TcpStream`], which spares every other connection a further kind of stream.

use std::fs::Permissions;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tokio::net::{TcpStream, UnixListener, UnixStream};

/// As in mosquitto, the server's user and group may connect.
const MODE: u32 = 0o770;
const BACKLOG: u32 = 1024;

/// A listening socket, whose file is removed when it is dropped.
pub(crate) struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl UnixSocket {
    /// Replaces the socket of a process that has ended, but no other file.
    pub(crate) async fn bind(path: &Path) -> io::Result<Self> {
        if is_abandoned(path).await {
            std::fs::remove_file(path)?;
        }
        let socket = tokio::net::UnixSocket::new_stream()?;
        socket.bind(path)?;
        // Nobody can connect before `listen`, so the umask admits nobody either.
        std::fs::set_permissions(path, Permissions::from_mode(MODE))?;
        Ok(Self {
            listener: socket.listen(BACKLOG)?,
            path: path.to_owned(),
        })
    }

    /// Returns the next client with a loopback address. Its port is the socket's file descriptor, which
    /// gives the open connections different names.
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, _) = self.listener.accept().await?;
        let port = u16::try_from(stream.as_raw_fd()).unwrap_or_default();
        let socket = OwnedFd::from(stream.into_std()?);
        let stream = TcpStream::from_std(socket.into())?;
        Ok((stream, (Ipv4Addr::LOCALHOST, port).into()))
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // The next start replaces a file that remains.
        let _ = std::fs::remove_file(&self.path);
    }
}

async fn is_abandoned(path: &Path) -> bool {
    let is_socket = path
        .symlink_metadata()
        .is_ok_and(|metadata| metadata.file_type().is_socket());
    is_socket
        && UnixStream::connect(path)
            .await
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}
