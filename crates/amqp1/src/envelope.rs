//! Turns a message from a client into a publish.

use std::borrow::Cow;

use menzil_amqp1_codec::{
    Address, SECTIONS_BYTES_MAX, Sections, Value, content_after, write_stored,
};
use menzil_core::{Body, ChannelKey, PublishRef};
use menzil_model::{Name, Properties, text_of};

use crate::fault::{Fault, condition};
use crate::incoming::Target;

/// The buffers that a [`Transfer`] borrows.
#[derive(Debug, Default)]
pub struct Scratch {
    /// A message of several frames.
    pub(crate) assembled: Vec<u8>,
    /// The content of several data sections.
    pub(crate) joined: Vec<u8>,
    pub(crate) envelope: Envelope,
}

impl Scratch {
    /// Frees the buffers that are as large as a message.
    pub fn trim(&mut self) {
        (self.assembled, self.joined) = Default::default();
    }
}

/// A message that the driver is to publish before it passes on the next frame.
#[derive(Clone, Copy, Debug)]
pub struct Transfer<'a> {
    /// Its link.
    pub channel: ChannelKey,
    /// Its delivery number, unless the client wants no outcome.
    pub delivery: Option<u32>,
    /// The message.
    pub publish: PublishRef<'a>,
}

/// All of the last publish but its body.
#[derive(Debug, Default)]
pub(crate) struct Envelope {
    channel: Option<ChannelKey>,
    delivery: Option<u32>,
    exchange: Vec<u8>,
    key: Vec<u8>,
    properties: Vec<u8>,
    /// It also fits the messages from the link with this serial number that begin with `head`.
    serial: u64,
    head: Vec<u8>,
}

impl Envelope {
    #[inline]
    pub(crate) fn address(&mut self, channel: ChannelKey, delivery: Option<u32>) {
        self.channel = Some(channel);
        self.delivery = delivery;
    }

    /// The body of a message that differs from the last in nothing else.
    #[inline]
    pub(crate) fn repeat<'a>(&self, serial: u64, message: &'a [u8]) -> Option<&'a [u8]> {
        content_after(&self.head, message).filter(|_| self.serial == serial)
    }

    /// Returns the body.
    #[inline(never)]
    pub(crate) fn fill<'a>(
        &mut self,
        serial: u64,
        target: &Target,
        message: &'a [u8],
        sections: &Sections<'a>,
        joined: &'a mut Vec<u8>,
    ) -> Result<&'a [u8], Fault> {
        self.head.clear();
        let address = match target {
            Target::Fixed { exchange, key } => Address {
                exchange: exchange.as_bytes().into(),
                key: key.as_bytes().into(),
            },
            Target::BySubject(exchange) => Address {
                exchange: exchange.as_bytes().into(),
                key: subject_of(sections)?.into(),
            },
            _ => address_of(sections)?,
        };
        (*address.exchange).clone_into(&mut self.exchange);
        (*address.key).clone_into(&mut self.key);
        let is_keys = match sections.message_annotations.get(b"x-cc") {
            Value::List(mut keys) | Value::Array(mut keys) => {
                keys.all(|key| matches!(key, Value::String(_)))
            }
            other => other == Value::Null,
        };
        if !is_keys {
            return Err(Fault::link(
                condition::INVALID_FIELD,
                "the annotation x-cc must be a list of strings",
            ));
        }
        self.properties.clear();
        write_stored(sections, &mut self.properties);
        let (original, converted) = Properties::split(&self.properties);
        if original.len().max(converted.len()) > SECTIONS_BYTES_MAX {
            let why = format!(
                "the properties and annotations of a message exceed {SECTIONS_BYTES_MAX} bytes"
            );
            return Err(Fault::link(condition::RESOURCE_LIMIT_EXCEEDED, why));
        }
        self.serial = serial;
        self.head.extend_from_slice(
            sections
                .head(message)
                .filter(|head| head.len() <= SECTIONS_BYTES_MAX)
                .unwrap_or_default(),
        );
        Ok(match sections.payload() {
            Cow::Borrowed(body) => body,
            Cow::Owned(body) => {
                *joined = body;
                joined
            }
        })
    }

    #[inline]
    pub(crate) fn transfer<'a>(&'a self, body: &'a [u8]) -> Option<Transfer<'a>> {
        let publish = PublishRef {
            // Comparing the dangling pointer of an empty vector is slow on some processors.
            exchange: if self.exchange.is_empty() {
                self.properties.get(..0)?
            } else {
                &self.exchange
            },
            routing_key: if self.key.is_empty() {
                self.properties.get(..0)?
            } else {
                &self.key
            },
            mandatory: self.delivery.is_some(),
            properties: &self.properties,
            body: Body::Whole(body),
        };
        Some(Transfer {
            channel: self.channel?,
            delivery: self.delivery,
            publish,
        })
    }
}

/// The sections of a message, with all but the body checked.
#[inline(never)]
pub(crate) fn read_message(message: &[u8]) -> Result<Sections<'_>, Fault> {
    let why = "a message is malformed, or nests values more than 32 deep";
    let sections = Sections::read(message).and_then(|sections| sections.check().map(|()| sections));
    sections.map_err(|_| Fault::link(condition::DECODE_ERROR, why))
}

fn address_of<'a>(sections: &Sections<'a>) -> Result<Address<'a>, Fault> {
    let [_, _, to] = sections.properties.fields();
    let why = "a message on a link without a target address needs the property to";
    let to = to
        .text()
        .ok_or_else(|| Fault::link(condition::PRECONDITION_FAILED, why))?;
    Address::parse(to).ok_or_else(|| Fault::link(condition::PRECONDITION_FAILED, bad_address(to)))
}

fn subject_of<'a>(sections: &Sections<'a>) -> Result<&'a [u8], Fault> {
    let [_, _, _, subject] = sections.properties.fields();
    let why = "the subject is the routing key, and must not exceed 255 bytes";
    Some(subject.text().unwrap_or_default())
        .filter(|key| key.len() <= Name::BYTES_MAX)
        .ok_or_else(|| Fault::link(condition::PRECONDITION_FAILED, why))
}

pub(crate) fn bad_address(address: &[u8]) -> String {
    let address = text_of(address.get(..Name::BYTES_MAX).unwrap_or(address));
    format!(
        "'{address}' is not an address: use /queues/QUEUE, /exchanges/EXCHANGE or /exchanges/EXCHANGE/KEY, \
         with each part percent-encoded (%2F for a slash)"
    )
}
