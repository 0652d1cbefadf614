//! An AMQP connection that uses one channel at a time.
//! The caller queues frames with `send`, awaits `transfer` to perform the I/O, and then calls
//! `receive` until it returns `None`.
//!
//! Invariant: each new channel gets the next channel number, and frames of earlier channels are
//! discarded, so nothing from the previous channel reaches the caller.

mod handshake;
mod input;
mod socket;

use std::time::Duration;

use bytes::Bytes;
use menzil_amqp_codec::frame::{self, FRAME_OVERHEAD_BYTES};
use menzil_amqp_codec::methods::{ChannelOpen, ConnectionClose, Method};
use menzil_model::table::{Fields, Value};
use menzil_model::wire::Writer;

pub(crate) use self::handshake::connect;
pub(crate) use self::input::{Content, Incoming};
pub(crate) use self::socket::Socket;
use crate::{Declaration, Error, ErrorKind};

const BASIC_CLASS: u16 = 60;
/// The size of a content header's fixed fields: the class, the weight and the body size.
const CONTENT_HEADER_BYTES: usize = 12;
const REPLY_SUCCESS: u16 = 200;
const PRECONDITION_FAILED: u16 = 406;
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Connection {
    socket: Socket,
    /// The time limit for one request.
    timeout: Duration,
    frame_bytes_max: u32,
    channel_max: u16,
    /// The number of the current channel. It is 0 before the first channel and while closing.
    channel: u16,
    /// A message that has not arrived in full.
    content: Option<Content>,
    /// The reason from `connection.blocked`, or `None` if the broker does not block publishers.
    pub(crate) blocked_reason: Option<String>,
    /// The tag of the last consumer that `open_channel` has started.
    pub(crate) consumer_tag: Vec<u8>,
    /// The broker's properties, as an encoded table.
    server_properties: Vec<u8>,
    /// Receiving a body above this size is an error.
    pub(crate) body_bytes_max: usize,
    /// A body above this size, but within `body_bytes_max`, is discarded as it arrives. The message
    /// is still received, without its body.
    pub(crate) kept_body_bytes_max: usize,
}

impl Connection {
    /// Opens a new channel, declares the topology, and then sends each of `requests` and awaits its
    /// reply. Any previous channel must already be closed.
    pub(crate) async fn open_channel(
        &mut self,
        topology: &[Declaration],
        requests: &[Method<'_>],
    ) -> Result<(), Error> {
        // Channel numbers cycle from 1 to `channel_max`.
        self.channel = self.channel % self.channel_max + 1;
        self.content = None;
        let open = Method::ChannelOpen(ChannelOpen { out_of_band: b"" });
        self.call(&open).await?;
        for declaration in topology {
            self.call(&declaration.method()?).await?;
        }
        for request in requests {
            let reply = self.call(request).await?;
            if let Method::BasicConsumeOk(started) = Incoming::method(&reply)? {
                self.consumer_tag = started.consumer_tag.to_vec();
            }
        }
        Ok(())
    }

    /// Opens a channel and subscribes, detecting whether the queue is a stream.
    ///
    /// `probe` holds requests that only a stream accepts. If the broker refuses them, it closes the
    /// channel, and a new channel is opened with `requests`. Returns whether the probe was
    /// accepted.
    pub(crate) async fn open_channel_with_probe(
        &mut self,
        topology: &[Declaration],
        probe: Option<&[Method<'_>]>,
        requests: &[Method<'_>],
    ) -> Result<bool, Error> {
        if let Some(probe) = probe
            && self.checks_stream_arguments()
        {
            match self.open_channel(topology, probe).await {
                Ok(()) => return Ok(true),
                Err(error) if error.reply_code == Some(PRECONDITION_FAILED) => {}
                Err(error) => return Err(error),
            }
        }
        self.open_channel(topology, requests).await?;
        Ok(false)
    }

    /// Whether the broker is known to refuse `x-stream-offset` for a queue that is not a stream.
    /// Other brokers may ignore the argument, so a probe would prove nothing.
    fn checks_stream_arguments(&self) -> bool {
        let product = self.server_property(b"product");
        let version = self.server_property(b"version");
        let is_rabbitmq = matches!(product, Some(Value::LongString(b"RabbitMQ")));
        let is_version_4 =
            matches!(version, Some(Value::LongString(text)) if text.starts_with(b"4."));
        self.is_menzil() || (is_rabbitmq && is_version_4)
    }

    /// Whether the broker is Menzil. Menzil's `product` property is configurable, so this checks
    /// the `platform` property, which Menzil sets to `Rust`.
    pub(crate) fn is_menzil(&self) -> bool {
        let platform = self.server_property(b"platform");
        matches!(platform, Some(Value::LongString(b"Rust")))
    }

    /// Sends a request and waits for its reply. Use this only when no delivery or confirm can
    /// arrive, because either would be treated as a protocol error.
    pub(crate) async fn call(&mut self, request: &Method<'_>) -> Result<Bytes, Error> {
        self.send(request);
        self.next_reply().await
    }

    /// Waits for the reply to the oldest request that has none yet.
    pub(crate) async fn next_reply(&mut self) -> Result<Bytes, Error> {
        with_timeout(self.timeout, self.reply()).await
    }

    async fn reply(&mut self) -> Result<Bytes, Error> {
        loop {
            match self.receive()? {
                Some(Incoming::Other(payload)) => return Ok(payload),
                Some(_) => return Err(Error::protocol("a request got no reply")),
                None => self.transfer().await?,
            }
        }
    }

    /// Queues a method on the channel.
    pub(crate) fn send(&mut self, method: &Method<'_>) {
        self.socket.send(self.channel, method);
    }

    /// Queues a message: the payload of its method, its encoded properties and its body.
    pub(crate) fn send_content(&mut self, method: &[u8], properties: &[u8], body: &[u8]) {
        let out = &mut self.socket.output;
        let channel = self.channel;
        frame::write_frame(out, frame::METHOD, channel, |out| out.put(method));
        frame::write_frame(out, frame::HEADER, channel, |out| {
            out.put_u16(BASIC_CLASS);
            // The weight field is unused.
            out.put_u16(0);
            out.put_u64(body.len() as u64);
            out.put(properties);
        });
        for chunk in body.chunks(self.frame_bytes_max as usize - FRAME_OVERHEAD_BYTES) {
            frame::write_frame(out, frame::BODY, channel, |out| out.put(chunk));
        }
    }

    /// Returns the maximum size of a message's properties, which must fit into one frame.
    pub(crate) fn properties_bytes_max(&self) -> usize {
        self.frame_bytes_max as usize - FRAME_OVERHEAD_BYTES - CONTENT_HEADER_BYTES
    }

    /// Whether so much output is queued that the caller should write it before queuing more.
    pub(crate) fn is_full(&self) -> bool {
        self.socket.is_full()
    }

    /// Writes, reads and sends heartbeats until something was read or all output is written. It is
    /// cancel safe.
    pub(crate) async fn transfer(&mut self) -> Result<(), Error> {
        self.socket.transfer().await
    }

    /// Like [`Connection::transfer`], but does not read, and returns only after an error.
    pub(crate) async fn write_without_reading(&mut self) -> Error {
        self.socket.write_without_reading().await
    }

    pub(crate) fn server_property(&self, name: &[u8]) -> Option<Value<'_>> {
        Fields::of(&self.server_properties)
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value)
    }

    /// Writes what is queued, and closes the connection. `Ok` means that the broker has read it
    /// all.
    pub(crate) async fn close(mut self) -> Result<(), Error> {
        let close = Method::ConnectionClose(ConnectionClose {
            reply_code: REPLY_SUCCESS,
            reply_text: b"OK",
            class_id: 0,
            method_id: 0,
        });
        self.socket.send(0, &close);
        // From now on, frames of the old channel are discarded, so the next reply is `close-ok`.
        self.channel = 0;
        with_timeout(CLOSE_TIMEOUT, self.reply()).await?;
        Ok(())
    }
}

/// Runs `work`, and fails with a network error if it takes longer than `limit`.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| {
        let text = format!("no answer within {limit:?}");
        Err(Error::new(ErrorKind::Network, text))
    })
}
