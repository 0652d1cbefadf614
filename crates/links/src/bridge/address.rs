//! The address of the broker that an MQTT bridge connects to, and the opening of a socket to it.

use std::io;
use std::net::SocketAddr;

use menzil_client::raw::Transport;
use tokio::net::{TcpSocket, TcpStream, lookup_host};

use super::Bridge;
use crate::end::LinkError;

#[derive(Clone, PartialEq)]
pub(super) struct Address {
    host: String,
    port: u16,
    /// The address as a URI, for the status and the log.
    pub(super) display_uri: String,
}

impl Address {
    /// Parses `HOST` or `HOST:PORT`. Mosquitto writes an IPv6 address without brackets, and then
    /// always with a port.
    pub(super) fn parse(text: &str, is_tls: bool) -> Result<Self, String> {
        // In `[::1]`, the last colon is part of the host and does not begin a port.
        let (host, port) = text
            .rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'))
            .unwrap_or((text, "1883"));
        let bracketed = host
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let host = bracketed.unwrap_or(host);
        let is_allowed =
            |character: char| character.is_ascii_alphanumeric() || ".-_:%".contains(character);
        let is_valid_host = !host.is_empty() && host.chars().all(is_allowed);
        let port = match port.parse::<u16>() {
            Ok(port) if port > 0 && is_valid_host => port,
            _ => return Err("write HOST or HOST:PORT".to_owned()),
        };

        let scheme = if is_tls { "mqtts" } else { "mqtt" };
        let display_uri = if host.contains(':') {
            format!("{scheme}://[{host}]:{port}")
        } else {
            format!("{scheme}://{host}:{port}")
        };
        let host = host.to_owned();
        Ok(Self {
            host,
            port,
            display_uri,
        })
    }

    /// Connects without a time limit.
    pub(super) async fn connect(&self, bridge: &Bridge) -> Result<Transport, LinkError> {
        let socket = async {
            let socket = match &bridge.bind_address {
                Some(source) => self.connect_from(source).await?,
                None => TcpStream::connect((self.host.as_str(), self.port)).await?,
            };
            socket.set_nodelay(true)?;
            io::Result::Ok(socket)
        };
        Ok(match &bridge.tls {
            Some(tls) => Transport::over(Box::pin(tls.connect(&self.host, socket)).await?),
            None => Transport::over(socket.await.map_err(|error| error.to_string())?),
        })
    }

    /// Connects from the local address `source`, trying each address of the broker in turn.
    async fn connect_from(&self, source: &str) -> io::Result<TcpStream> {
        let bind_error = |reason: &dyn std::fmt::Display| {
            io::Error::other(format!("cannot use bridge_bind_address {source}: {reason}"))
        };
        let sources: Vec<SocketAddr> = lookup_host((source, 0))
            .await
            .map_err(|error| bind_error(&error))?
            .collect();
        let mut last_error = bind_error(&"the broker has no address of the same IP version");
        for peer in lookup_host((self.host.as_str(), self.port)).await? {
            let Some(source) = sources
                .iter()
                .find(|address| address.is_ipv4() == peer.is_ipv4())
            else {
                continue;
            };
            let socket = if peer.is_ipv4() {
                TcpSocket::new_v4()?
            } else {
                TcpSocket::new_v6()?
            };
            socket.bind(*source).map_err(|error| bind_error(&error))?;
            match socket.connect(peer).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_in_mosquitto() {
        for (text, display_uri) in [
            ("hub", "mqtt://hub:1883"),
            ("hub:1", "mqtt://hub:1"),
            ("::1:2", "mqtt://[::1]:2"),
            ("[::1]", "mqtt://[::1]:1883"),
        ] {
            assert_eq!(
                Address::parse(text, false).unwrap().display_uri,
                display_uri
            );
        }
        for text in ["", ":1", "hub:0", "hub:x", "u:secret@hub", "mqtt://hub:1"] {
            assert!(Address::parse(text, false).is_err(), "{text}");
        }
    }
}
