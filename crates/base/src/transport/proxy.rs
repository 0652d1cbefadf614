//! Parses PROXY protocol headers, versions 1 (§2.1) and 2 (§2.2). A load balancer sends such a
//! header at the start of a connection to report the client's address.
//!
//! Invariant: no byte beyond the header is read, so no buffer has to be passed on.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Reads a PROXY header, and returns the client's address. Returns `None` for the proxy's own
/// connections, and if the proxy gives no IP address.
pub async fn read(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    // Six bytes distinguish the two versions. Every client's first message is longer, so this read
    // also completes if the header is missing.
    let mut start = [0; 6];
    socket.read_exact(&mut start).await?;
    match &start {
        b"PROXY " => read_version_1(socket).await,
        b"\r\n\r\n\0\r" => read_version_2(socket).await,
        _ => Err(io::Error::other(
            "the peer sent no PROXY header, which listeners in proxy_listeners require",
        )),
    }
}

/// Reads the rest of a version 1 header.
async fn read_version_1(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let mut line = String::new();
    while !line.ends_with("\r\n") {
        if line.len() >= LINE_BYTES_MAX {
            return Err(malformed());
        }
        line.push(socket.read_u8().await?.into());
    }
    let words: Vec<&str> = line.trim_end_matches("\r\n").split(' ').collect();
    match *words.as_slice() {
        ["UNKNOWN", ..] => Ok(None),
        [
            family @ ("TCP4" | "TCP6"),
            source,
            target,
            source_port,
            target_port,
        ] => {
            let address = |host: &str, port: &str| {
                let address = SocketAddr::new(host.parse().ok()?, port.parse().ok()?);
                (address.is_ipv4() == (family == "TCP4")).then_some(address)
            };
            match (address(source, source_port), address(target, target_port)) {
                (Some(source), Some(_)) => Ok(Some(source)),
                _ => Err(malformed()),
            }
        }
        _ => Err(malformed()),
    }
}

/// Reads the rest of a version 2 header.
async fn read_version_2(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    // These bytes are the second half of the signature, the command, the address family and the
    // length of the body.
    let mut head = [0; 10];
    socket.read_exact(&mut head).await?;
    let [signature @ .., command, family, high, low] = head;
    if signature != *b"\nQUIT\n" {
        return Err(malformed());
    }
    let mut body = vec![0; u16::from_be_bytes([high, low]).into()];
    socket.read_exact(&mut body).await?;
    let source = match (command, family) {
        (LOCAL, _) | (PROXY, UNSPECIFIED | UNIX_STREAM) => return Ok(None),
        (PROXY, TCP4) => parse_source::<4>(&body),
        (PROXY, TCP6) => parse_source::<16>(&body),
        _ => None,
    };
    source.map(Some).ok_or_else(malformed)
}

/// Returns the source address and port from a version 2 body. The body starts with the source and
/// target addresses, of `N` bytes each, followed by the source and target ports.
fn parse_source<const N: usize>(body: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let ports = body.get(2 * N..)?;
    let [high, low, _, _] = *ports.first_chunk()?;
    Some(SocketAddr::new(
        IpAddr::from(*body.first_chunk::<N>()?),
        u16::from_be_bytes([high, low]),
    ))
}

fn malformed() -> io::Error {
    io::Error::other("the PROXY header is malformed")
}

/// The maximum length of a version 1 header after `PROXY `.
const LINE_BYTES_MAX: usize = 101;

// The commands of version 2, with the version in the high four bits.
const LOCAL: u8 = 0x20;
const PROXY: u8 = 0x21;

// The address families and transports of version 2.
const UNSPECIFIED: u8 = 0x00;
const TCP4: u8 = 0x11;
const TCP6: u8 = 0x21;
const UNIX_STREAM: u8 = 0x31;
