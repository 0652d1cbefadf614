//! Connects, starts TLS, logs in and opens the virtual host.

use std::io;
use std::net::SocketAddr;

use menzil_amqp_codec::frame::{FRAME_BYTES_MIN, HEARTBEAT_FRAME};
use menzil_amqp_codec::methods::{ConnectionOpen, ConnectionStartOk, ConnectionTuneOk, Method};
use rustls::pki_types::ServerName;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio_rustls::TlsConnector;

use super::socket::{Socket, Stream};
use super::{Connection, Incoming, with_timeout};
use crate::address::{Address, Mechanism};
use crate::error::from_socket_error;
use crate::raw::Restrictions;
use crate::{ConnectOptions, Error, ErrorKind, Table};

/// RabbitMQ's default, which is used if the broker sets no limit.
const FRAME_BYTES_DEFAULT: u32 = 128 << 10;
const FRAME_BYTES_MAX: u32 = 16 << 20;
/// The default limit on a received body. No broker allows a larger one.
const BODY_BYTES_MAX: usize = 2 << 30;
const PROTOCOL_HEADER: &[u8] = b"AMQP\x00\x00\x09\x01";

impl Connection {
    /// Opens a connection, which has no channel yet.
    pub(crate) async fn open(address: &Address, options: &ConnectOptions) -> Result<Self, Error> {
        let timeout = address.connect_timeout.unwrap_or(options.connect_timeout);
        let handshake = async {
            let mut connection = Self {
                socket: connect(address, options).await?,
                timeout,
                frame_bytes_max: FRAME_BYTES_DEFAULT,
                channel_max: u16::MAX,
                channel: 0,
                content: None,
                blocked_reason: None,
                consumer_tag: Vec::new(),
                server_properties: Vec::new(),
                body_bytes_max: BODY_BYTES_MAX,
                kept_body_bytes_max: usize::MAX,
            };
            connection.socket.output.extend(PROTOCOL_HEADER);
            let start = connection.reply().await.map_err(with_port_advice)?;
            let tune = connection.log_in(&start, address, options).await?;
            connection.tune(&tune, address, options)?;
            let open = Method::ConnectionOpen(ConnectionOpen {
                virtual_host: address.virtual_host.as_bytes(),
                capabilities: b"",
                insist: false,
            });
            connection.call(&open).await?;
            Ok(connection)
        };
        with_timeout(timeout, Box::pin(handshake)).await
    }

    /// Answers `connection.start` with the credentials, and returns the broker's next method.
    async fn log_in(
        &mut self,
        start: &[u8],
        address: &Address,
        options: &ConnectOptions,
    ) -> Result<bytes::Bytes, Error> {
        let Method::ConnectionStart(start) = Incoming::method(start)? else {
            return Err(Error::protocol("expected connection.start"));
        };
        self.server_properties = start.server_properties.to_vec();
        let mechanism = choose_mechanism(address.mechanisms(), start.mechanisms)?;
        let user = address.user.as_str();
        let password = address.password.as_str();
        let response = match mechanism {
            Mechanism::Plain => format!("\0{user}\0{password}").into_bytes(),
            Mechanism::AmqPlain => {
                let login = Table::new().with("LOGIN", user).with("PASSWORD", password);
                login.validated_bytes("login")?.to_vec()
            }
            Mechanism::External => Vec::new(),
        };
        let properties = client_properties(options);
        let start_ok = Method::ConnectionStartOk(ConnectionStartOk {
            client_properties: properties.validated_bytes("client properties")?,
            mechanism: mechanism.name().as_bytes(),
            response: &response,
            locale: b"en_US",
        });
        self.call(&start_ok).await
    }

    /// Answers `connection.tune` and starts heartbeats. A limit of 0 means that the broker sets
    /// none.
    fn tune(
        &mut self,
        tune: &[u8],
        address: &Address,
        options: &ConnectOptions,
    ) -> Result<(), Error> {
        let Method::ConnectionTune(tune) = Incoming::method(tune)? else {
            return Err(Error::protocol("expected connection.tune"));
        };
        if tune.frame_max > 0 {
            self.frame_bytes_max = tune.frame_max.clamp(FRAME_BYTES_MIN, FRAME_BYTES_MAX);
        }
        if tune.channel_max > 0 {
            self.channel_max = tune.channel_max;
        }
        let timeout = address.heartbeat.unwrap_or(options.heartbeat);
        let heartbeat = u16::try_from(timeout.as_millis().div_ceil(1000)).unwrap_or(u16::MAX);
        self.socket.start_heartbeats(heartbeat, &HEARTBEAT_FRAME);
        self.send(&Method::ConnectionTuneOk(ConnectionTuneOk {
            channel_max: self.channel_max,
            frame_max: self.frame_bytes_max,
            heartbeat,
        }));
        Ok(())
    }
}

/// Returns the first of the wanted mechanisms that the broker offers.
fn choose_mechanism(wanted: &[Mechanism], offered: &[u8]) -> Result<Mechanism, Error> {
    let offered = String::from_utf8_lossy(offered);
    for mechanism in wanted {
        if offered.split(' ').any(|name| name == mechanism.name()) {
            return Ok(*mechanism);
        }
    }
    let names: Vec<_> = wanted.iter().map(|mechanism| mechanism.name()).collect();
    Err(Error::invalid(format!(
        "the broker does not offer the mechanism {}, only {offered:?}",
        names.join(" or ")
    )))
}

/// Opens a socket to the broker, with TLS if the address requires it.
pub(crate) async fn connect(address: &Address, options: &ConnectOptions) -> Result<Socket, Error> {
    let tls = match &address.tls {
        Some(files) => {
            let config = match &options.tls {
                Some(config) => config.clone(),
                None => files.load(options.restrictions.clone()).await?,
            };
            let name = files.server_name.as_ref().unwrap_or(&address.host);
            let name = ServerName::try_from(name.clone()).map_err(Error::invalid)?;
            Some((TlsConnector::from(config), name))
        }
        None => None,
    };
    let tcp = connect_tcp(address, options)
        .await
        .map_err(|error| from_socket_error(&error))?;
    let stream: Box<dyn Stream> = match tls {
        Some((connector, name)) => {
            let stream = connector
                .connect(name, tcp)
                .await
                .map_err(|error| from_socket_error(&error))?;
            Box::new(stream)
        }
        None => Box::new(tcp),
    };
    Ok(Socket::new(stream))
}

async fn connect_tcp(address: &Address, options: &ConnectOptions) -> io::Result<TcpStream> {
    let stream = match &options.restrictions {
        Some(restrictions) => connect_restricted(address, restrictions.as_ref()).await?,
        None => TcpStream::connect((address.host.as_str(), address.port)).await?,
    };
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to the first IP address of the host that is allowed and reachable. Each resolved
/// address is checked, so a host name cannot evade the restrictions.
///
/// `restrictions` decides which IP addresses are allowed, and can also require a source address. If
/// no attempt succeeds, a network error is reported in preference to a refusal by the restrictions.
async fn connect_restricted(
    address: &Address,
    restrictions: &dyn Restrictions,
) -> io::Result<TcpStream> {
    let mut network_error = None;
    let mut refusal = None;
    for mut peer in lookup_host((address.host.as_str(), address.port)).await? {
        // Convert an IPv4-mapped IPv6 address, so that the restrictions for IPv4 apply to it.
        peer.set_ip(peer.ip().to_canonical());
        let connected = match restrictions.source_for(peer.ip()) {
            Ok(None) => TcpStream::connect(peer).await,
            Ok(Some(source)) => {
                let socket = TcpSocket::new_v4()?;
                // Port 0 lets the operating system choose the source port.
                socket.bind(SocketAddr::new(source, 0)).map_err(|error| {
                    io::Error::other(format!(
                        "cannot connect from {source}: {error}; add that address to the loopback interface"
                    ))
                })?;
                socket.connect(peer).await
            }
            Err(reason) => {
                refusal = Some(reason);
                continue;
            }
        };
        match connected {
            Ok(stream) => return Ok(stream),
            Err(error) => network_error = Some(error),
        }
    }
    let refusal = refusal.unwrap_or_else(|| "the host has no address".to_owned());
    Err(network_error.unwrap_or_else(|| io::Error::other(refusal)))
}

/// Adds advice to an error in the broker's first reply. The usual cause is a wrong port or scheme.
fn with_port_advice(mut error: Error) -> Error {
    if matches!(error.kind, ErrorKind::Protocol | ErrorKind::Network) {
        error
            .text
            .push_str("; check that this is an AMQP port, and use amqps:// for TLS");
    }
    error
}

fn client_properties(options: &ConnectOptions) -> Table {
    let capabilities = Table::new()
        .with("authentication_failure_close", true)
        .with("basic.nack", true)
        .with("connection.blocked", true)
        .with("consumer_cancel_notify", true)
        .with("publisher_confirms", true);
    let properties = Table::new()
        .with("product", env!("CARGO_PKG_NAME"))
        .with("version", env!("CARGO_PKG_VERSION"))
        .with("platform", "Rust")
        .with("capabilities", capabilities);
    match &options.name {
        Some(name) => properties.with("connection_name", name.as_str()),
        None => properties,
    }
}
