//! Turns the broker's frames into confirms, messages and errors.

use bytes::Bytes;
use menzil_amqp_codec::frame::{self, FRAME_HEADER_BYTES, Split};
use menzil_amqp_codec::method::MethodId;
use menzil_amqp_codec::methods::{ChannelCloseOk, ConnectionCloseOk, Method};
use menzil_model::wire::{Reader, Truncated};

use super::Connection;
use crate::{Error, ErrorKind, Message, Properties};

const CONNECTION_CLASS: u16 = 10;
/// How much of an announced body is allocated before it arrives.
const BODY_BYTES_RESERVED: usize = 1 << 20;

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

pub(crate) struct Content {
    method: Bytes,
    pub(crate) properties: Bytes,
    /// How much of the body has not arrived, which is known from the header frame.
    missing_bytes: Option<usize>,
    pub(crate) is_body_discarded: bool,
    pub(crate) body: Vec<u8>,
}

impl Incoming {
    /// Reads the payload of a method frame.
    pub(crate) fn method(payload: &[u8]) -> Result<Method<'_>, Error> {
        let mut reader = Reader::new(payload);
        let id = MethodId {
            class: reader.u16().map_err(truncated)?,
            method: reader.u16().map_err(truncated)?,
        };
        Method::decode(id, reader.rest()).map_err(|error| Error::protocol(format!("{id}: {error}")))
    }
}

impl Connection {
    /// The next complete item of the input. After an error of the kind `ChannelClosed` a new
    /// channel can be opened; after any other, the connection is lost.
    pub(crate) fn receive(&mut self) -> Result<Option<Incoming>, Error> {
        let decode = |incoming| match incoming {
            Incoming::Message(method, content) => {
                let message = Content::into_message(content, &method)?;
                Ok(Incoming::Message(method, Box::new(message)))
            }
            Incoming::Confirm {
                sequence,
                multiple,
                is_ack,
            } => Ok(Incoming::Confirm {
                sequence,
                multiple,
                is_ack,
            }),
            Incoming::Other(method) => Ok(Incoming::Other(method)),
        };
        self.receive_raw()?.map(decode).transpose()
    }

    /// As [`Connection::receive`], with the properties of a message as they came.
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
            let payload = bytes
                .get(FRAME_HEADER_BYTES..length - 1)
                .unwrap_or_default();
            let incoming = match kind {
                frame::HEARTBEAT => None,
                _ if channel != 0 && channel != self.channel => None,
                frame::METHOD => self.on_method(channel, payload)?,
                _ => self.on_content(kind, payload)?,
            };
            if incoming.is_some() {
                return Ok(incoming);
            }
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the owner reads the rest")]
    fn on_method(
        &mut self,
        channel: u16,
        payload: &[u8],
    ) -> Result<Option<Incoming<Content>>, Error> {
        if channel != 0 && self.content.is_some() {
            return Err(Error::protocol("a method interrupts a message"));
        }
        let confirm = |sequence, multiple, is_ack| Incoming::Confirm {
            sequence,
            multiple,
            is_ack,
        };
        let method = Incoming::method(payload)?;
        if (channel == 0) != (method.id().class == CONNECTION_CLASS) {
            let id = method.id();
            return Err(Error::protocol(format!("{id} on channel {channel}")));
        }
        match method {
            Method::BasicAck(ack) => {
                return Ok(Some(confirm(ack.delivery_tag, ack.multiple, true)));
            }
            Method::BasicNack(nack) => {
                return Ok(Some(confirm(nack.delivery_tag, nack.multiple, false)));
            }
            Method::BasicDeliver(_) | Method::BasicReturn(_) => self.begin(payload),
            Method::ConnectionBlocked(blocked) => {
                self.blocked = Some(String::from_utf8_lossy(blocked.reason).into_owned());
            }
            Method::ConnectionUnblocked(_) => self.blocked = None,
            Method::ChannelClose(close) => {
                self.send(&Method::ChannelCloseOk(ChannelCloseOk {}));
                let kind = ErrorKind::ChannelClosed;
                return Err(Error::reply(kind, close.reply_code, close.reply_text));
            }
            Method::ConnectionClose(close) => {
                self.socket
                    .send(0, &Method::ConnectionCloseOk(ConnectionCloseOk {}));
                self.socket.try_write();
                let kind = ErrorKind::ConnectionClosed;
                return Err(Error::reply(kind, close.reply_code, close.reply_text));
            }
            _ => return Ok(Some(Incoming::Other(Bytes::copy_from_slice(payload)))),
        }
        Ok(None)
    }

    fn begin(&mut self, method: &[u8]) {
        self.content = Some(Content {
            method: Bytes::copy_from_slice(method),
            properties: Bytes::new(),
            missing_bytes: None,
            is_body_discarded: false,
            body: Vec::new(),
        });
    }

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
        let complete = self.content.take_if(|one| one.missing_bytes == Some(0));
        Ok(complete.map(|mut one| Incoming::Message(std::mem::take(&mut one.method), one)))
    }
}

impl Content {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "only two methods have content"
    )]
    fn into_message(self, method: &[u8]) -> Result<Message, Error> {
        let (exchange, routing_key) = match Incoming::method(method)? {
            Method::BasicDeliver(one) => (one.exchange, one.routing_key),
            Method::BasicReturn(one) => (one.exchange, one.routing_key),
            other => return Err(Error::protocol(format!("{} has content", other.id()))),
        };
        let mut message = Message::new(exchange, routing_key, Bytes::from(self.body));
        message.properties = Properties::decode(&self.properties)?;
        Ok(message)
    }

    fn read_header(
        &mut self,
        payload: &[u8],
        bytes_max: usize,
        kept_bytes_max: usize,
    ) -> Result<(), Error> {
        let mut reader = Reader::new(payload);
        let _class_and_weight = reader.u32().map_err(truncated)?;
        let size = usize::try_from(reader.u64().map_err(truncated)?).ok();
        let too_large = || Error::protocol(format!("a message is larger than {bytes_max} bytes"));
        let size = size
            .filter(|size| *size <= bytes_max)
            .ok_or_else(too_large)?;
        self.properties = Bytes::copy_from_slice(reader.rest());
        crate::properties::parse(&self.properties)?;
        self.is_body_discarded = size > kept_bytes_max;
        if !self.is_body_discarded {
            self.body.reserve_exact(size.min(BODY_BYTES_RESERVED));
        }
        self.missing_bytes = Some(size);
        Ok(())
    }
}

fn truncated(_: Truncated) -> Error {
    Error::protocol("a frame is truncated")
}
