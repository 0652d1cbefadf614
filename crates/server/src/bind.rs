//! Binds the sockets of one listener.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use menzil_base::config::Listener;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::unix_socket::UnixSocket;

/// How many connections may wait to be accepted. It is large because many devices may reconnect at
/// once. The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;
/// The standard library's backlog.
const DEFAULT_BACKLOG: u32 = 128;

pub(crate) struct BoundListener {
    pub(crate) listener: Listener,
    /// The bound sockets. There are none if the listener is off.
    pub(crate) sockets: Vec<Socket>,
}

pub(crate) enum Socket {
    Tcp(TcpListener),
    Unix(UnixSocket),
}

impl Socket {
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Tcp(socket) => socket.accept().await,
            Self::Unix(socket) => socket.accept().await,
        }
    }
}

/// Binds each address of the listener. Returns no socket if the listener is off.
pub(crate) async fn bind(listener: &Listener) -> Result<Vec<Socket>, String> {
    let Some(path) = listener.address.socket_path() else {
        let sockets = bind_tcp(listener).await?;
        return Ok(sockets.into_iter().map(Socket::Tcp).collect());
    };
    let socket = UnixSocket::bind(path).await.map_err(|error| {
        format!(
            "cannot listen on {}: {error}; choose an unused path in a directory that the server may \
             write to, with {}",
            path.display(),
            listener.address_option()
        )
    })?;
    Ok(vec![Socket::Unix(socket)])
}

pub(crate) async fn bind_tcp(listener: &Listener) -> Result<Vec<TcpListener>, String> {
    let mut sockets = Vec::new();
    for address in listener.address.each() {
        let bound = bind_address(address)
            .await
            .map_err(|error| describe_bind_error(listener, address, &error))?;
        sockets.extend(bound);
    }
    for socket in &sockets {
        // Calling `listen` again raises the backlog. If that fails, the default backlog stays.
        let _ = rustix::net::listen(socket, BACKLOG);
    }
    Ok(sockets)
}

/// Returns the addresses of the TCP sockets.
pub(crate) fn addresses(sockets: &[Socket]) -> Vec<SocketAddr> {
    sockets
        .iter()
        .filter_map(|socket| match socket {
            Socket::Tcp(socket) => socket.local_addr().ok(),
            Socket::Unix(_) => None,
        })
        .collect()
}

/// Binds one address. The host `*` means every IPv4 and IPv6 address, and `*6` every IPv6 address.
async fn bind_address(address: &str) -> io::Result<Vec<TcpListener>> {
    match host_and_port(address) {
        Some(("*6", port)) => Ok(vec![bind_ipv6(port)?]),
        Some(("*", port)) => {
            let ipv4 = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
            match bind_ipv6(ipv4.local_addr()?.port()) {
                Ok(ipv6) => Ok(vec![ipv4, ipv6]),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && port != 0 => Err(error),
                // The machine has no IPv6, or the port that was picked for IPv4 is not free there.
                Err(_) => Ok(vec![ipv4]),
            }
        }
        Some(_) | None => Ok(vec![TcpListener::bind(address).await?]),
    }
}

fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// Binds every IPv6 address and none of IPv4.
fn bind_ipv6(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    socket.set_reuseaddr(true)?;
    rustix::net::sockopt::set_ipv6_v6only(&socket, true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(DEFAULT_BACKLOG)
}

/// Describes a failure to bind, with advice for the operator.
fn describe_bind_error(listener: &Listener, address: &str, error: &io::Error) -> String {
    let option = listener.address_option();
    let advice = if error.kind() == io::ErrorKind::AddrInUse {
        let example = match host_and_port(address) {
            Some((host, port)) if port < u16::MAX => format!(", such as {host}:{}", port + 1),
            Some(_) | None => String::new(),
        };
        format!(
            "stop the program that uses the port, or choose another port with {option}{example} \
             (port 0 picks a free port; off disables the listener)"
        )
    } else {
        format!("choose a local address and a permitted port with {option}")
    };
    format!("cannot listen on {address}: {error}; {advice}")
}
