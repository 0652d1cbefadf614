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

/// The PROXY and TLS settings of one listener.
pub struct Preamble {
    /// The listener's name.
    listener: String,
    has_proxy: bool,
    has_tls: bool,
    pending_handshakes: Semaphore,
    log_limiter: RateLimiter,
}

impl Preamble {
    /// Creates the preamble of a listener. Returns `None` if the listener uses neither PROXY nor
    /// TLS.
    pub fn for_listener(settings: &Settings, listener: &Listener) -> Option<Self> {
        let has_proxy = settings.proxy_listeners.contains(&listener.name);
        let has_tls = listener.is_tls;
        if !has_proxy && !has_tls {
            return None;
        }
        Some(Self {
            listener: listener.name.clone(),
            has_proxy,
            has_tls,
            pending_handshakes: Semaphore::new(settings.connections_max),
            log_limiter: RateLimiter::default(),
        })
    }

    /// Reads the PROXY header and performs the TLS handshake, within a time limit. Returns the
    /// stream and the client's address, or `None` if the peer has left or is rejected. A rejection
    /// is logged.
    pub async fn accept(
        &self,
        node: &Node,
        socket: TcpStream,
        mut peer: SocketAddr,
    ) -> Option<(Stream, SocketAddr)> {
        let tls_seconds = node.settings.tls_handshake_timeout_seconds;
        let timeout = if self.has_tls && tls_seconds > 0 {
            Duration::from_secs(tls_seconds)
        } else {
            Duration::from_secs(node.settings.handshake_timeout_seconds)
        };
        let reason = match tokio::time::timeout(timeout, self.open(node, socket, &mut peer)).await {
            Ok(Ok(stream)) => return Some((stream?, peer)),
            Ok(Err(reason)) => reason,
            Err(_) => "handshake timed out".to_owned(),
        };
        if self.log_limiter.try_acquire(node.clock.uptime_ms()) {
            log::info(
                "connection rejected",
                &[
                    ("listener", &self.listener),
                    ("peer", &peer),
                    ("why", &reason),
                ],
            );
        }
        None
    }

    /// Reads the PROXY header and performs the TLS handshake. Returns `None` if the peer closes
    /// without sending anything, as a load balancer's health check does.
    async fn open(
        &self,
        node: &Node,
        mut socket: TcpStream,
        peer: &mut SocketAddr,
    ) -> Result<Option<Stream>, String> {
        let _permit = self
            .pending_handshakes
            .try_acquire()
            .map_err(|_| "the number of pending handshakes has reached connections_max")?;
        if self.has_proxy {
            let trusted = &node.settings.proxy_trusted;
            if !trusted.iter().any(|network| network.contains(peer.ip())) {
                return Err("PROXY: the peer is not in proxy_trusted".to_owned());
            }
            if closes_without_data(&socket).await {
                return Ok(None);
            }
            let source = proxy::read(&mut socket)
                .await
                .map_err(|error| format!("PROXY: {error}"))?;
            *peer = client_address(*peer, source);
        }

        if !self.has_tls {
            return Ok(Some(Stream::Plain(socket)));
        }
        if closes_without_data(&socket).await {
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
async fn closes_without_data(socket: &TcpStream) -> bool {
    !matches!(socket.peek(&mut [0]).await, Ok(1))
}

/// Returns the address of a proxy's client, given the `source` of the PROXY header. The result is a
/// loopback address only if the client is known to be on this machine, because some users may log
/// in only over loopback.
fn client_address(proxy: SocketAddr, source: Option<SocketAddr>) -> SocketAddr {
    match (source, is_loopback(proxy.ip())) {
        // The client is local to a remote proxy, and not to this machine.
        (Some(source), false) if is_loopback(source.ip()) => proxy,
        (Some(source), _) => source,
        (None, false) => proxy,
        // A local proxy has not named its client, which may be remote.
        (None, true) => (Ipv4Addr::UNSPECIFIED, proxy.port()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loopback_of_another_machine_is_not_ours() {
        let [remote, local] = ["10.0.0.1:9", "127.0.0.1:9"].map(|address| address.parse().unwrap());
        assert_eq!(client_address(remote, Some(local)), remote);
        assert_eq!(
            client_address(remote, "[::ffff:127.0.0.1]:9".parse().ok()),
            remote
        );
        assert_eq!(client_address(local, Some(local)), local);
    }
}
