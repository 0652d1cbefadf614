//! Binds the sockets of one listener.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use menzil_base::config::Listener;
use tokio::net::{TcpListener, TcpSocket};

/// Connections that may wait to be accepted, as when a fleet reconnects. The kernel lowers it to
/// `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;

/// Empty if the listener is off.
pub(crate) async fn bind(listener: &Listener) -> Result<Vec<TcpListener>, String> {
    let mut sockets = Vec::new();
    for address in listener.address.each() {
        let bound = bind_address(address).await;
        sockets.extend(bound.map_err(|error| explain(listener, address, &error))?);
    }
    for socket in &sockets {
        // If this fails, the standard library's backlog of 128 stays.
        let _ = rustix::net::listen(socket, BACKLOG);
    }
    Ok(sockets)
}

async fn bind_address(address: &str) -> io::Result<Vec<TcpListener>> {
    let parts = address.rsplit_once(':');
    match parts.and_then(|(host, port)| Some((host, port.parse().ok()?))) {
        Some(("*6", port)) => Ok(vec![bind_ipv6(port)?]),
        Some(("*", port)) => {
            let ipv4 = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
            match bind_ipv6(ipv4.local_addr()?.port()) {
                Ok(ipv6) => Ok(vec![ipv4, ipv6]),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && port != 0 => Err(error),
                // The machine has no IPv6.
                Err(_) => Ok(vec![ipv4]),
            }
        }
        Some(_) | None => Ok(vec![TcpListener::bind(address).await?]),
    }
}

/// Binds every IPv6 address and none of IPv4.
fn bind_ipv6(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    socket.set_reuseaddr(true)?;
    rustix::net::sockopt::set_ipv6_v6only(&socket, true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(128)
}

fn explain(listener: &Listener, address: &str, error: &io::Error) -> String {
    let option = listener.address_option();
    let advice = if error.kind() == io::ErrorKind::AddrInUse {
        let next = address.rsplit_once(':').and_then(|(host, port)| {
            let next = port.parse::<u16>().ok()?.checked_add(1)?;
            Some(format!(", such as {host}:{next}"))
        });
        format!(
            "stop the program that uses the port, or choose another port with {option}{} (port 0 \
             picks a free port; off disables the listener)",
            next.unwrap_or_default()
        )
    } else {
        format!("choose a local address and a permitted port with {option}")
    };
    format!("cannot listen on {address}: {error}; {advice}")
}
