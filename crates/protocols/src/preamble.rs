//! What a listener reads before its protocol begins: a PROXY header and a TLS handshake. They are
//! limited in time and number, and never run on the accepting task.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use menzil_base::config::{Listener, Settings};
use menzil_base::host::is_loopback;
use menzil_base::log;
use menzil_base::rate_limit::RateLimiter;
use menzil_base::transport::{Stream, proxy};
use menzil_node::driver::Node;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

/// See the module.
pub struct Preamble {
    /// The setting that makes it.
    listener: String,
    has_proxy: bool,
    has_tls: bool,
    places: Semaphore,
    lines: RateLimiter,
}

impl Preamble {
    /// `None` where the listener of that setting asks for nothing.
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

    /// The stream and where its client is, unless that does not get through.
    pub async fn pass(
        &self,
        node: &Node,
        socket: TcpStream,
        mut peer: SocketAddr,
    ) -> Option<(Stream, SocketAddr)> {
        let patience = Duration::from_secs(node.settings.handshake_timeout_seconds);
        let why = match tokio::time::timeout(patience, self.open(node, socket, &mut peer)).await {
            Ok(Ok(stream)) => return Some((stream?, peer)),
            Ok(Err(why)) => why,
            Err(_) => "the handshake took too long".to_owned(),
        };
        if self.lines.take(node.clock.uptime_ms()) {
            log::info(
                "not let in",
                &[("listener", &self.listener), ("peer", &peer), ("why", &why)],
            );
        }
        None
    }

    /// `None` of who leaves without a word, as a balancer's health check does.
    async fn open(
        &self,
        node: &Node,
        mut socket: TcpStream,
        peer: &mut SocketAddr,
    ) -> Result<Option<Stream>, String> {
        let _place = self
            .places
            .try_acquire()
            .map_err(|_| "as many as connections_max are in their handshake")?;
        if self.has_proxy {
            if !node
                .settings
                .proxy_trusted
                .iter()
                .any(|network| network.contains(peer.ip()))
            {
                return Err(
                    "this listener is for proxies, and the peer is none of proxy_trusted"
                        .to_owned(),
                );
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
        let acceptor = node
            .tls
            .acceptor(&self.listener)
            .ok_or("there is no certificate")?;
        let stream = acceptor
            .accept(socket)
            .await
            .map_err(|error| told(&error))?;
        Ok(Some(Stream::Tls(Box::new(stream))))
    }
}

/// Waits for the next byte.
async fn has_left(socket: &TcpStream) -> bool {
    !matches!(socket.peek(&mut [0]).await, Ok(1))
}

/// Where the client of a proxy is. It is on loopback only if it is known to be on this machine.
fn client(proxy: SocketAddr, source: Option<SocketAddr>) -> SocketAddr {
    match (source, is_loopback(proxy.ip())) {
        (Some(source), false) if is_loopback(source.ip()) => proxy,
        (Some(source), _) => source,
        (None, false) => proxy,
        (None, true) => (Ipv4Addr::UNSPECIFIED, proxy.port()).into(),
    }
}

fn told(error: &std::io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
            "this port has TLS, and the client began without it".to_owned()
        }
        _ => format!("TLS: {error}"),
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
