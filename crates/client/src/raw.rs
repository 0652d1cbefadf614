//! A single channel that neither reconnects nor decodes properties, for programs that forward
//! messages between brokers.

use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use menzil_amqp_codec::methods::BasicPublish;
pub use menzil_amqp_codec::methods::{self, Method};
use menzil_model::table::Value;

use crate::address::{Address, Mechanism};
use crate::connection::{Connection, Incoming, Socket, connect};
use crate::{ConnectOptions, Error};

/// A connection with one channel. Queue output with [`Channel::send`] and [`Channel::publish`],
/// await [`Channel::transfer`], and then call [`Channel::receive`] until it returns `None`.
pub struct Channel {
    connection: Connection,
    /// A reusable buffer for encoding `basic.publish`.
    method_buffer: Vec<u8>,
    is_body_discarded: bool,
}

/// What a broker has sent.
pub enum Received {
    /// `basic.ack` or `basic.nack`.
    Confirm {
        /// The sequence number of the confirmed publish on this channel.
        sequence: u64,
        /// Whether the confirm also covers all earlier publishes.
        multiple: bool,
        /// False for `basic.nack`.
        is_ack: bool,
    },
    /// `basic.deliver` or `basic.return`.
    Message {
        /// The payload of the method frame, which [`decode`] reads.
        method: Bytes,
        /// The property flags and list, which are well-formed.
        properties: Bytes,
        /// The body.
        body: Bytes,
    },
    /// Any other method, for [`decode`].
    Other(Bytes),
}

/// Decodes the payload of a method frame.
pub fn decode(method: &[u8]) -> Result<Method<'_>, Error> {
    Incoming::method(method)
}

/// Limits the files and network addresses that a URL may refer to. This is for URLs written by
/// users who must not have full access to the machine.
#[doc(hidden)]
pub trait Restrictions: Debug + Send + Sync {
    /// Returns the content of a file that the URL names. It may block.
    fn read(&self, file: &str) -> Result<Vec<u8>, String>;

    /// Checks whether `peer` may be contacted. Returns the IPv4 source address that must be used,
    /// `None` if any source is allowed, or the reason for refusing.
    fn source_for(&self, peer: IpAddr) -> Result<Option<IpAddr>, String>;
}

#[doc(hidden)]
impl ConnectOptions {
    /// Applies the restrictions to every connection.
    pub fn restrict(&mut self, restrictions: Arc<dyn Restrictions>) {
        self.restrictions = Some(restrictions);
    }

    /// The files that the URLs name.
    pub fn files(&self) -> Vec<String> {
        self.addresses
            .iter()
            .filter_map(|address| address.tls.as_ref())
            .flat_map(|files| [&files.roots, &files.certificate, &files.key])
            .flatten()
            .cloned()
            .collect()
    }

    /// Returns the user name of the first URL, and whether that URL allows only the mechanism
    /// `EXTERNAL`, which logs in with a certificate.
    pub fn login(&self) -> Option<(&str, bool)> {
        let address = self.addresses.first()?;
        let is_certificate_only = address
            .mechanisms()
            .iter()
            .all(|mechanism| *mechanism == Mechanism::External);
        Some((&address.user, is_certificate_only))
    }
}

fn first_address(options: &ConnectOptions) -> Result<&Address, Error> {
    options
        .addresses
        .first()
        .ok_or_else(|| Error::invalid("there is no URL"))
}

impl Channel {
    /// Connects once, to the first broker of the options. Receiving a message with a body over
    /// `body_bytes_max` is an error.
    pub async fn open(options: &ConnectOptions, body_bytes_max: usize) -> Result<Self, Error> {
        let mut connection = Connection::open(first_address(options)?, options).await?;
        connection.body_bytes_max = body_bytes_max;
        connection.open_channel(&options.topology, &[]).await?;
        Ok(Self {
            connection,
            method_buffer: Vec::new(),
            is_body_discarded: false,
        })
    }

    /// Discards each received body above this size. Its message arrives with an empty body.
    #[doc(hidden)]
    pub fn discard_bodies_over(&mut self, bytes: usize) {
        self.connection.kept_body_bytes_max = bytes;
    }

    /// Whether the body of the last received message was discarded.
    #[doc(hidden)]
    pub fn is_body_discarded(&self) -> bool {
        self.is_body_discarded
    }

    /// Opens a channel in place of one that the broker has closed. It declares no topology, and
    /// sends no other requests.
    pub async fn reopen(&mut self) -> Result<(), Error> {
        self.connection.open_channel(&[], &[]).await
    }

    /// The broker's `cluster_name`.
    pub fn cluster_name(&self) -> Option<&[u8]> {
        let Value::LongString(name) = self.connection.server_property(b"cluster_name")? else {
            return None;
        };
        Some(name)
    }

    /// Whether the broker announces that capability.
    pub fn has_capability(&self, name: &str) -> bool {
        let Some(Value::Table(mut capabilities)) = self.connection.server_property(b"capabilities")
        else {
            return false;
        };
        capabilities
            .any(|(key, value)| key == name.as_bytes() && matches!(value, Value::Bool(true)))
    }

    /// The broker's reason, while it blocks publishers.
    pub fn blocked(&self) -> Option<&str> {
        self.connection.blocked_reason.as_deref()
    }

    /// Sends a request and returns its reply. Use this only when no delivery or confirm can arrive,
    /// because either would be treated as a protocol error.
    pub async fn call(&mut self, request: &Method<'_>) -> Result<Bytes, Error> {
        self.connection.call(request).await
    }

    /// Waits for the next reply to requests that [`Channel::send`] has queued.
    #[doc(hidden)]
    pub async fn reply(&mut self) -> Result<Bytes, Error> {
        self.connection.next_reply().await
    }

    /// Queues a method.
    pub fn send(&mut self, method: &Method<'_>) {
        self.connection.send(method);
    }

    /// Queues a message with encoded properties.
    pub fn publish(
        &mut self,
        publish: BasicPublish<'_>,
        properties: &[u8],
        body: &[u8],
    ) -> Result<(), Error> {
        if properties.len() > self.connection.properties_bytes_max() {
            return Err(Error::invalid(
                "the properties of a message do not fit into a frame: raise the broker's frame_max",
            ));
        }
        self.method_buffer.clear();
        Method::BasicPublish(publish).write(&mut self.method_buffer);
        self.connection
            .send_content(&self.method_buffer, properties, body);
        Ok(())
    }

    /// Whether the output buffer is full, so that the caller should transfer it before queueing
    /// more.
    pub fn is_full(&self) -> bool {
        self.connection.is_full()
    }

    /// Writes, reads and sends heartbeats until something was read or all output is written. It is
    /// cancel safe.
    pub async fn transfer(&mut self) -> Result<(), Error> {
        self.connection.transfer().await
    }

    /// Writes and sends heartbeats without reading, which applies backpressure to the broker. It
    /// returns only when a write fails. It is cancel safe.
    pub async fn hold(&mut self) -> Error {
        self.connection.write_without_reading().await
    }

    /// Takes the next complete item of the input, if there is one.
    pub fn receive(&mut self) -> Result<Option<Received>, Error> {
        let Some(incoming) = self.connection.receive_raw()? else {
            return Ok(None);
        };
        Ok(Some(match incoming {
            Incoming::Confirm {
                sequence,
                multiple,
                is_ack,
            } => Received::Confirm {
                sequence,
                multiple,
                is_ack,
            },
            Incoming::Message(method, content) => {
                self.is_body_discarded = content.is_body_discarded;
                Received::Message {
                    method,
                    properties: content.properties,
                    body: content.body.into(),
                }
            }
            Incoming::Other(method) => Received::Other(method),
        }))
    }

    /// Writes what is queued, and closes the connection. `Ok` means that the broker has read it
    /// all.
    pub async fn close(self) -> Result<(), Error> {
        self.connection.close().await
    }
}

/// A buffered socket with TLS and heartbeats but no framing, on which the caller can implement
/// another protocol, such as AMQP 1.0.
pub struct Transport {
    socket: Socket,
    address: Address,
}

impl Transport {
    /// Connects to the first broker of the options, without a time limit.
    pub async fn open(options: &ConnectOptions) -> Result<Self, Error> {
        let address = first_address(options)?.clone();
        let socket = connect(&address, options).await?;
        Ok(Self { socket, address })
    }

    /// Uses a stream that is already connected.
    #[doc(hidden)]
    pub fn over(
        stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static,
    ) -> Self {
        Self {
            socket: Socket::new(Box::new(stream)),
            address: Address::default(),
        }
    }

    /// The host, user and password of the URL.
    pub fn login(&self) -> [&str; 3] {
        let address = &self.address;
        [&address.host, &address.user, &address.password]
    }

    /// Returns the buffer of bytes that have been read.
    pub fn input(&mut self) -> &mut BytesMut {
        &mut self.socket.input
    }

    /// Returns the buffer of bytes to write.
    pub fn output(&mut self) -> &mut Vec<u8> {
        &mut self.socket.output
    }

    /// Starts to send `frame` twice in each period of `seconds`. Transfers then fail if the broker
    /// is silent for about twice `peer_seconds`.
    pub fn start_heartbeats(&mut self, seconds: u16, peer_seconds: u16, frame: &'static [u8]) {
        self.socket.start_heartbeats(seconds, frame);
        // The socket measures silence in ticks of this side's timer, so multiply the limit by the
        // ratio of the broker's period to this side's period.
        self.socket.silent_ticks_max *= u32::from(peer_seconds.div_ceil(seconds.max(1)));
    }

    /// As [`Channel::is_full`].
    pub fn is_full(&self) -> bool {
        self.socket.is_full()
    }

    /// As [`Channel::transfer`].
    pub async fn transfer(&mut self) -> Result<(), Error> {
        self.socket.transfer().await
    }

    /// As [`Channel::hold`].
    pub async fn hold(&mut self) -> Error {
        self.socket.write_without_reading().await
    }
}
