//! Turns the broker's frames into confirms, messages and errors.

use bytes::Bytes;
use menzil_amqp_codec::frame::{self, FRAME_HEADER_BYTES, Split};
use menzil_amqp_codec::method::MethodId;
use menzil_amqp_codec::methods::{ChannelCloseOk, ConnectionCloseOk, Method};
use menzil_model::wire::{Reader, Truncated};

use super::Connection;
use crate::{Error, ErrorKind, Message, Properties};

const CONNECTION_CHANNEL: u16 = 0;
const CONNECTION_CLASS: u16 = 10;
/// How much of an announced body is allocated before it arrives.
const BODY_BYTES_RESERVED: usize = 1 << 20;

/// A complete item of the broker's input. `M` is a decoded message, or its raw [`Content`].
pub(crate) enum Incoming<M = Box<Message>> {
    /// `basic.ack` or `basic.nack`.
    Confirm {
        sequence: u64,
        multiple: bool,
        is_ack: bool,
    },
    /// The payload of `basic.deliver` or `basic.return`, and its message.
    Message(Bytes, M),
    /// The payload of any other method.
    Other(Bytes),
}

/// A message that is assembled from its method, header and body frames.
pub(crate) struct Content {
    method: Bytes,
    pub(crate) properties: Bytes,
    /// The number of body bytes that have not arrived; `None` before the header frame.
    missing_bytes: Option<usize>,
    /// Whether the body exceeded the connection's `kept_body_bytes_max`, so that `body` is empty.
    pub(crate) is_body_discarded: bool,
    pub(crate) body: Vec<u8>,
}

impl Incoming {
    /// Reads the payload of a method frame.
    pub(crate) fn method(payload: &[u8]) -> Result<Method<'_>, Error> {
        let mut reader = Reader::new(payload);
        let id = MethodId {
            class: reader.u16().map_err(truncated_frame_error)?,
            method: reader.u16().map_err(truncated_frame_error)?,
        };
        Method::decode(id, reader.rest()).map_err(|error| Error::protocol(format!("{id}: {error}")))
    }
}

impl Connection {
    /// Takes the next complete item of the input. After an error of the kind `ChannelClosed` a new
    /// channel can be opened; after any other error, the connection is lost.
    ///
    /// Returns `None` if more input is needed.
    pub(crate) fn receive(&mut self) -> Result<Option<Incoming>, Error> {
        let Some(incoming) = self.receive_raw()? else {
            return Ok(None);
        };
        Ok(Some(match incoming {
            Incoming::Message(method, content) => {
                let message = content.into_message(&method)?;
                Incoming::Message(method, Box::new(message))
            }
            Incoming::Confirm {
                sequence,
                multiple,
                is_ack,
            } => Incoming::Confirm {
                sequence,
                multiple,
                is_ack,
            },
            Incoming::Other(method) => Incoming::Other(method),
        }))
    }

    /// Like [`Connection::receive`], but leaves the properties of a message encoded.
    pub(crate) fn receive_raw(&mut self) -> Result<Option<Incoming<Content>>, Error> {
        loop {
            let (kind, channel, length) =
                match frame::split(&self.socket.input, self.frame_bytes_max) {
                    Split::Whole(frame, length) => (frame.kind, frame.channel, length),
                    Split::Incomplete(_) => return Ok(None),
                    Split::TooLarge { .. } | Split::BadEnd(..) => {
                        return Err(Error::protocol("the peer sent no AMQP 0-9-1 frame"));
                    }
                };
            let bytes = self.socket.input.split_to(length);
            // The last byte is the frame-end marker.
            let payload = bytes
                .get(FRAME_HEADER_BYTES..length - 1)
                .unwrap_or_default();
            let incoming = match kind {
                frame::HEARTBEAT => None,
                // Discard late frames of a closed channel. Only one channel is open at a time.
                _ if channel != CONNECTION_CHANNEL && channel != self.channel => None,
                frame::METHOD => self.on_method(channel, payload)?,
                _ => self.on_content(kind, payload)?,
            };
            if incoming.is_some() {
                return Ok(incoming);
            }
        }
    }

    /// Handles a method frame. Returns `None` if there is nothing to pass on to the caller yet.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the caller handles the other methods"
    )]
    fn on_method(
        &mut self,
        channel: u16,
        payload: &[u8],
    ) -> Result<Option<Incoming<Content>>, Error> {
        if channel != CONNECTION_CHANNEL && self.content.is_some() {
            return Err(Error::protocol("a method interrupts a message"));
        }
        let method = Incoming::method(payload)?;
        // Channel 0 carries the methods of the connection class, and no others.
        if (channel == CONNECTION_CHANNEL) != (method.id().class == CONNECTION_CLASS) {
            let id = method.id();
            return Err(Error::protocol(format!("{id} on channel {channel}")));
        }
        match method {
            Method::BasicAck(ack) => {
                return Ok(Some(Incoming::Confirm {
                    sequence: ack.delivery_tag,
                    multiple: ack.multiple,
                    is_ack: true,
                }));
            }
            Method::BasicNack(nack) => {
                return Ok(Some(Incoming::Confirm {
                    sequence: nack.delivery_tag,
                    multiple: nack.multiple,
                    is_ack: false,
                }));
            }
            Method::BasicDeliver(_) | Method::BasicReturn(_) => self.begin_content(payload),
            Method::ConnectionBlocked(blocked) => {
                self.blocked_reason = Some(String::from_utf8_lossy(blocked.reason).into_owned());
            }
            Method::ConnectionUnblocked(_) => self.blocked_reason = None,
            Method::ChannelClose(close) => {
                self.send(&Method::ChannelCloseOk(ChannelCloseOk {}));
                return Err(Error::reply(
                    ErrorKind::ChannelClosed,
                    close.reply_code,
                    close.reply_text,
                ));
            }
            Method::ConnectionClose(close) => {
                self.socket.send(
                    CONNECTION_CHANNEL,
                    &Method::ConnectionCloseOk(ConnectionCloseOk {}),
                );
                // Write the reply now, because the caller drops the connection after this error.
                self.socket.try_write();
                return Err(Error::reply(
                    ErrorKind::ConnectionClosed,
                    close.reply_code,
                    close.reply_text,
                ));
            }
            _ => return Ok(Some(Incoming::Other(Bytes::copy_from_slice(payload)))),
        }
        Ok(None)
    }

    fn begin_content(&mut self, method: &[u8]) {
        self.content = Some(Content {
            method: Bytes::copy_from_slice(method),
            properties: Bytes::new(),
            missing_bytes: None,
            is_body_discarded: false,
            body: Vec::new(),
        });
    }

    /// Adds a header or body frame to the current message, and returns the message once it is
    /// complete.
    fn on_content(&mut self, kind: u8, payload: &[u8]) -> Result<Option<Incoming<Content>>, Error> {
        let unexpected = || Error::protocol(format!("unexpected frame of type {kind}"));
        let content = self.content.as_mut().ok_or_else(unexpected)?;
        match (kind, content.missing_bytes) {
            (frame::HEADER, None) => {
                content.read_header(payload, self.body_bytes_max, self.kept_body_bytes_max)?;
            }
            (frame::BODY, Some(missing)) if payload.len() <= missing => {
                content.missing_bytes = Some(missing - payload.len());
                if !content.is_body_discarded {
                    content.body.extend_from_slice(payload);
                }
            }
            _ => return Err(unexpected()),
        }
        if content.missing_bytes != Some(0) {
            return Ok(None);
        }
        let method = std::mem::take(&mut content.method);
        Ok(self
            .content
            .take()
            .map(|content| Incoming::Message(method, content)))
    }
}

impl Content {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "only two methods have content"
    )]
    fn into_message(self, method: &[u8]) -> Result<Message, Error> {
        let (exchange, routing_key) = match Incoming::method(method)? {
            Method::BasicDeliver(deliver) => (deliver.exchange, deliver.routing_key),
            Method::BasicReturn(returned) => (returned.exchange, returned.routing_key),
            other => return Err(Error::protocol(format!("{} has content", other.id()))),
        };
        let mut message = Message::new(exchange, routing_key, Bytes::from(self.body));
        message.properties = Properties::decode(&self.properties)?;
        Ok(message)
    }

    /// Reads a content header. A body above `bytes_max` is an error, and a body above
    /// `kept_bytes_max` is discarded.
    fn read_header(
        &mut self,
        payload: &[u8],
        bytes_max: usize,
        kept_bytes_max: usize,
    ) -> Result<(), Error> {
        let mut reader = Reader::new(payload);
        let _class_and_weight = reader.u32().map_err(truncated_frame_error)?;
        let announced_size = reader.u64().map_err(truncated_frame_error)?;
        let size = match usize::try_from(announced_size) {
            Ok(size) if size <= bytes_max => size,
            _ => {
                return Err(Error::protocol(format!(
                    "a message is larger than {bytes_max} bytes"
                )));
            }
        };
        self.properties = Bytes::copy_from_slice(reader.rest());
        // The properties stay encoded, and are parsed here only to validate them.
        crate::properties::parse(&self.properties)?;
        self.is_body_discarded = size > kept_bytes_max;
        if !self.is_body_discarded {
            self.body.reserve_exact(size.min(BODY_BYTES_RESERVED));
        }
        self.missing_bytes = Some(size);
        Ok(())
    }
}

fn truncated_frame_error(_: Truncated) -> Error {
    Error::protocol("a frame is truncated")
}
