//! Turns the broker's frames into confirms, messages and errors.

use bytes::Bytes;
use menzil_amqp_codec::frame::{self, FRAME_HEADER_BYTES, Split};
use menzil_amqp_codec::method::MethodId;
use menzil_amqp_codec::methods::{ChannelCloseOk, ConnectionCloseOk, Method};
use menzil_model::wire::{Reader, Truncated};

use super::Connection;
use crate::{Error, ErrorKind, Message, Properties};

const CONNECTION_CLASS: u16 = 10;
/// No broker allows more.
const BODY_BYTES_MAX: usize = 2 << 30;
/// How much of an announced body is allocated before it arrives.
const BODY_BYTES_RESERVED: usize = 1 << 20;

pub(crate) enum Incoming {
    /// `basic.ack` or `basic.nack`.
    Confirm {
        sequence: u64,
        multiple: bool,
        is_ack: bool,
    },
    /// The payload of `basic.deliver` or `basic.return`, and its message.
    Message(Bytes, Box<Message>),
    /// The payload of any other method.
    Other(Bytes),
}

pub(super) struct Content {
    method: Bytes,
    message: Box<Message>,
    /// Known from the header frame.
    body_bytes: Option<usize>,
    body: Vec<u8>,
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
            let payload = bytes.get(FRAME_HEADER_BYTES..length - 1);
            let payload = payload.unwrap_or_default();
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
    fn on_method(&mut self, channel: u16, payload: &[u8]) -> Result<Option<Incoming>, Error> {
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
            Method::BasicDeliver(one) => self.begin(payload, one.exchange, one.routing_key),
            Method::BasicReturn(one) => self.begin(payload, one.exchange, one.routing_key),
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
                (self.socket).send(0, &Method::ConnectionCloseOk(ConnectionCloseOk {}));
                self.socket.try_write();
                let kind = ErrorKind::ConnectionClosed;
                return Err(Error::reply(kind, close.reply_code, close.reply_text));
            }
            _ => return Ok(Some(Incoming::Other(Bytes::copy_from_slice(payload)))),
        }
        Ok(None)
    }

    fn begin(&mut self, method: &[u8], exchange: &[u8], routing_key: &[u8]) {
        self.content = Some(Content {
            method: Bytes::copy_from_slice(method),
            message: Box::new(Message::new(exchange, routing_key, Bytes::new())),
            body_bytes: None,
            body: Vec::new(),
        });
    }

    fn on_content(&mut self, kind: u8, payload: &[u8]) -> Result<Option<Incoming>, Error> {
        let unexpected = || Error::protocol(format!("unexpected frame of type {kind}"));
        let content = self.content.as_mut().ok_or_else(unexpected)?;
        match (kind, content.body_bytes) {
            (frame::HEADER, None) => content.read_header(payload)?,
            (frame::BODY, Some(all)) if content.body.len() + payload.len() <= all => {
                content.body.extend_from_slice(payload);
            }
            _ => return Err(unexpected()),
        }
        let complete = (self.content).take_if(|one| one.body_bytes == Some(one.body.len()));
        Ok(complete.map(|mut content| {
            content.message.body = content.body.into();
            Incoming::Message(content.method, content.message)
        }))
    }
}

impl Content {
    fn read_header(&mut self, payload: &[u8]) -> Result<(), Error> {
        let mut reader = Reader::new(payload);
        let _class_and_weight = reader.u32().map_err(truncated)?;
        let size = usize::try_from(reader.u64().map_err(truncated)?).ok();
        let size = size.filter(|size| *size <= BODY_BYTES_MAX);
        let size = size.ok_or_else(|| Error::protocol("a message is larger than 2 GiB"))?;
        self.message.properties = Properties::decode(&Bytes::copy_from_slice(reader.rest()))?;
        self.body.reserve_exact(size.min(BODY_BYTES_RESERVED));
        self.body_bytes = Some(size);
        Ok(())
    }
}

fn truncated(_: Truncated) -> Error {
    Error::protocol("a frame is truncated")
}
