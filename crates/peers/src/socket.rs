//! Cluster addresses and their TCP sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs as _};
use std::os::fd::AsFd as _;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::runtime::Handle;

use crate::PeerStream;

const ADDRESS_BYTES_MAX: usize = 260;
const BACKLOG: i32 = 4096;
/// This is short, so that after a partition a new attempt comes sooner than TCP's retransmission.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Validates a cluster address, and returns its host and port.
pub(crate) fn split_address(address: &str) -> Result<(&str, u16), String> {
    let literal = address.parse::<SocketAddr>().ok();
    if literal.is_some_and(|literal| literal.ip().is_unspecified()) {
        return Err(format!(
            "other nodes cannot connect to {address}; use this host's name or IP address"
        ));
    }
    if address.len() <= ADDRESS_BYTES_MAX
        && let Some((host, port_text)) = address.rsplit_once(':')
        && let Ok(port) = port_text.parse()
        && port != 0
        && (literal.is_some() || is_host_name(host))
    {
        return Ok((host, port));
    }
    Err(format!(
        "{address:?} is not a cluster address; write HOST:PORT, such as node1:25672"
    ))
}

fn is_host_name(host: &str) -> bool {
    !host.is_empty()
        && host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// Checks that `address` is a cluster address on which this host can listen now.
pub fn check_address(address: &str) -> Result<(), String> {
    listen(address).map(drop)
}

/// Binds the cluster port. The standard library sets `SO_REUSEADDR`.
pub(crate) fn listen(address: &str) -> Result<TcpListener, String> {
    let (host, port) = split_address(address)?;
    bind(address, host, port).map_err(|error| {
        let fix = if error.kind() == io::ErrorKind::AddrInUse {
            "stop the process that uses the port. A new node needs a port of its own, and cannot \
             start from a copy of a member's data directory"
        } else {
            "use a name or IP address of this host, and a port above 1023"
        };
        format!("cannot listen on the cluster address {address}: {error}; {fix}")
    })
}

fn bind(address: &str, host: &str, port: u16) -> io::Result<TcpListener> {
    let listener = match address.parse::<SocketAddr>() {
        Ok(literal) => TcpListener::bind(literal),
        Err(_) => bind_name(host, port),
    }?;
    // Calling `listen` again replaces the standard library's backlog.
    rustix::net::listen(&listener, BACKLOG)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Binds all interfaces unless the name has a local address that other hosts could reach.
fn bind_name(host: &str, port: u16) -> io::Result<TcpListener> {
    let resolved = (host, port).to_socket_addrs().into_iter().flatten();
    for address in resolved.filter(|address| host == "localhost" || !address.ip().is_loopback()) {
        match TcpListener::bind(address) {
            // The address may belong to another host, so try the next one. A port in use is a real
            // error.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {}
            result => return result,
        }
    }
    let wildcards = [
        IpAddr::from(Ipv6Addr::UNSPECIFIED),
        Ipv4Addr::UNSPECIFIED.into(),
    ];
    TcpListener::bind(wildcards.map(|ip| SocketAddr::new(ip, port)).as_slice())
}

/// Tries each resolved address in turn. Returns the first connection, or the last error.
pub(crate) async fn connect(address: &str) -> io::Result<TcpStream> {
    menzil_base::trial::check_outgoing()?;
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for target in lookup_host(address).await? {
        result = with_timeout(CONNECT_TIMEOUT, connect_to(target)).await;
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn connect_to(target: SocketAddr) -> io::Result<TcpStream> {
    let socket = if target.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    // The kernel may choose another node's cluster port as this socket's local port. This option
    // lets that node bind its port when it restarts.
    socket.set_reuseaddr(true)?;
    let socket = socket.connect(target).await?;
    if socket.local_addr()? == target {
        // The kernel chose the target's port as the local one, so the socket reached itself.
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    set_options(&socket)?;
    Ok(socket)
}

/// Disables Nagle's algorithm, and makes TCP keep-alive detect a vanished host after 11 seconds.
pub(crate) fn set_options(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, Duration::from_secs(5))?;
    sockopt::set_tcp_keepintvl(socket, Duration::from_secs(2))?;
    Ok(sockopt::set_tcp_keepcnt(socket, 3)?)
}

/// Moves the socket to the reactor of `runtime`. If that runtime has stopped, it fails like a
/// closed connection, which is not logged.
pub(crate) fn move_to_runtime(runtime: &Handle, stream: &mut PeerStream) -> io::Result<()> {
    let (socket, _) = stream.get_mut();
    // A Tokio socket stays with its runtime, so it is replaced by a duplicate of its descriptor.
    let duplicate = socket.as_fd().try_clone_to_owned()?;
    let _entered = runtime.enter();
    *socket = TcpStream::from_std(duplicate.into()).map_err(|error| {
        // Tokio's only error of its own says that the runtime is shutting down.
        if error.raw_os_error().is_some() {
            error
        } else {
            io::Error::new(io::ErrorKind::BrokenPipe, "this node is stopping")
        }
    })?;
    Ok(())
}

/// Runs `work` with a time limit. It is boxed at once, because a future that holds a TLS
/// connection is large.
pub(crate) fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> impl Future<Output = io::Result<T>> {
    let work = Box::pin(work);
    async move { tokio::time::timeout(limit, work).await? }
}
