//! The PROXY header and the TLS handshake that precede a protocol's first byte.
//!
//! Both are limited in time and number, and never run on the accepting task.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use menzil_base::config::{Listener, Settings};
use menzil_base::host::is_loopback;
use menzil_base::log;
use menzil_base::rate_limit::RateLimiter;
use menzil_base::tls::describe_failure;
use menzil_base::transport::{Stream, proxy};
use menzil_node::driver::Node;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

pub struct Preamble {
    /// The listener's name.
    listener: String,
    has_proxy: bool,
    has_tls: bool,
    places: Semaphore,
    lines: RateLimiter,
}

impl Preamble {
    /// `None` if the listener uses neither PROXY nor TLS.
    pub fn of(settings: &Settings, listener: &Listener) -> Option<Self> {
        let has_proxy = settings.proxy_listeners.contains(&listener.name);
        let has_tls = listener.is_tls;
        (has_proxy || has_tls).then(|| Self {
            listener: listener.name.clone(),
            has_proxy,
            has_tls,
            places: Semaphore::new(settings.connections_max),
            lines: RateLimiter::default(),
        })
    }

    /// Returns the stream and the client's address, or logs why the connection is rejected.
    pub async fn pass(
        &self,
        node: &Node,
        socket: TcpStream,
        mut peer: SocketAddr,
    ) -> Option<(Stream, SocketAddr)> {
        let patience = Duration::from_secs(match node.settings.tls_handshake_timeout_seconds {
            seconds if seconds > 0 && self.has_tls => seconds,
            _ => node.settings.handshake_timeout_seconds,
        });
        let why = match tokio::time::timeout(patience, self.open(node, socket, &mut peer)).await {
            Ok(Ok(stream)) => return Some((stream?, peer)),
            Ok(Err(why)) => why,
            Err(_) => "handshake timed out".to_owned(),
        };
        if self.lines.take(node.clock.uptime_ms()) {
            log::info(
                "connection rejected",
                &[("listener", &self.listener), ("peer", &peer), ("why", &why)],
            );
        }
        None
    }

    /// `None` if the peer closes without sending anything, as a load balancer's health check does.
    async fn open(
        &self,
        node: &Node,
        mut socket: TcpStream,
        peer: &mut SocketAddr,
    ) -> Result<Option<Stream>, String> {
        let _place = self
            .places
            .try_acquire()
            .map_err(|_| "the number of pending handshakes has reached connections_max")?;
        if self.has_proxy {
            let trusted = &node.settings.proxy_trusted;
            if !trusted.iter().any(|network| network.contains(peer.ip())) {
                return Err("PROXY: the peer is not in proxy_trusted".to_owned());
            }
            if has_left(&socket).await {
                return Ok(None);
            }
            let source = proxy::read(&mut socket)
                .await
                .map_err(|error| format!("PROXY: {error}"))?;
            *peer = client(*peer, source);
        }
        if !self.has_tls {
            return Ok(Some(Stream::Plain(socket)));
        }
        if has_left(&socket).await {
            return Ok(None);
        }
        let (acceptor, login_field) = node
            .tls
            .acceptor(&self.listener)
            .ok_or("no server certificate is loaded")?;
        let stream = acceptor
            .accept(socket)
            .await
            .map_err(|error| describe_failure(&error))?;
        Ok(Some(Stream::Tls(Box::new(stream), login_field)))
    }
}

/// Waits for the next byte; true if the peer closes instead.
async fn has_left(socket: &TcpStream) -> bool {
    !matches!(socket.peek(&mut [0]).await, Ok(1))
}

/// The address of a proxy's client. It is loopback only if the client is known to be local.
fn client(proxy: SocketAddr, source: Option<SocketAddr>) -> SocketAddr {
    match (source, is_loopback(proxy.ip())) {
        (Some(source), false) if is_loopback(source.ip()) => proxy,
        (Some(source), _) => source,
        (None, false) => proxy,
        (None, true) => (Ipv4Addr::UNSPECIFIED, proxy.port()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loopback_of_another_machine_is_not_ours() {
        let [far, near] = ["10.0.0.1:9", "127.0.0.1:9"].map(|one| one.parse().unwrap());
        assert_eq!(client(far, Some(near)), far);
        assert_eq!(client(far, "[::ffff:127.0.0.1]:9".parse().ok()), far);
        assert_eq!(client(near, Some(near)), near);
    }
}
