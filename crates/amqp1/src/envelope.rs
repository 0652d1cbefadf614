//! Converts a client's AMQP 1.0 message into a publish for the *shard*, the state machine of the
//! virtual host. The *envelope* is all of a publish except its body.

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
    /// The reassembled bytes of a message that arrived in several frames.
    pub(crate) assembled_message: Vec<u8>,
    /// The concatenated content of a body that has several data sections.
    pub(crate) joined_body: Vec<u8>,
    pub(crate) envelope: Envelope,
}

impl Scratch {
    /// Frees the two buffers that can grow to the size of a whole message.
    pub fn trim(&mut self) {
        self.assembled_message = Vec::new();
        self.joined_body = Vec::new();
    }
}

/// A message that the caller is to publish before it passes on the next frame.
#[derive(Clone, Copy, Debug)]
pub struct Transfer<'a> {
    /// The link's channel in the shard.
    pub channel: ChannelKey,
    /// The delivery number, or `None` if the client wants no outcome.
    pub delivery: Option<u32>,
    /// The message.
    pub publish: PublishRef<'a>,
}

/// The route and the converted properties of the last publish. They are reused for the next message
/// if only its body differs.
#[derive(Debug, Default)]
pub(crate) struct Envelope {
    channel: Option<ChannelKey>,
    delivery: Option<u32>,
    exchange: Vec<u8>,
    key: Vec<u8>,
    properties: Vec<u8>,
    /// The serial number of the link on which the last message arrived.
    link_serial: u64,
    /// The encoded bytes of the last message, up to the size field of its data section. A message
    /// that starts with the same bytes can reuse the envelope. If this is empty, no message can.
    head: Vec<u8>,
}

impl Envelope {
    #[inline]
    pub(crate) fn set_delivery(&mut self, channel: ChannelKey, delivery: Option<u32>) {
        self.channel = Some(channel);
        self.delivery = delivery;
    }

    /// Returns the body of `message` if its link and its other sections match the last message's.
    #[inline]
    pub(crate) fn body_if_unchanged<'a>(
        &self,
        link_serial: u64,
        message: &'a [u8],
    ) -> Option<&'a [u8]> {
        if self.link_serial != link_serial {
            return None;
        }
        content_after(&self.head, message)
    }

    /// Sets the route and the properties from a new message, and returns its body. `link_serial`
    /// identifies the link, and `joined_body` receives a body that must be concatenated.
    #[inline(never)]
    pub(crate) fn fill<'a>(
        &mut self,
        link_serial: u64,
        target: &Target,
        message: &'a [u8],
        sections: &Sections<'a>,
        joined_body: &'a mut Vec<u8>,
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
        check_cc(sections)?;

        self.properties.clear();
        write_stored(sections, &mut self.properties);
        // The stored properties hold the original sections, followed by their AMQP 0-9-1 form.
        let (original, converted) = Properties::split(&self.properties);
        if original.len().max(converted.len()) > SECTIONS_BYTES_MAX {
            let description = format!(
                "the properties and annotations of a message exceed {SECTIONS_BYTES_MAX} bytes"
            );
            return Err(Fault::link(condition::RESOURCE_LIMIT_EXCEEDED, description));
        }

        self.link_serial = link_serial;
        if let Some(head) = sections.head(message)
            && head.len() <= SECTIONS_BYTES_MAX
        {
            self.head.extend_from_slice(head);
        }

        Ok(match sections.payload() {
            Cow::Borrowed(body) => body,
            Cow::Owned(body) => {
                *joined_body = body;
                joined_body
            }
        })
    }

    /// Returns a slice that equals `name` and points to allocated memory. An empty vector can have
    /// a dangling pointer, and comparing such a slice is slow on some processors.
    #[inline]
    fn with_valid_pointer<'a>(&'a self, name: &'a [u8]) -> Option<&'a [u8]> {
        if name.is_empty() {
            self.properties.get(..0)
        } else {
            Some(name)
        }
    }

    /// Combines the envelope with a body. Returns `None` if `set_delivery` has never been called.
    #[inline]
    pub(crate) fn transfer<'a>(&'a self, body: &'a [u8]) -> Option<Transfer<'a>> {
        let publish = PublishRef {
            exchange: self.with_valid_pointer(&self.exchange)?,
            routing_key: self.with_valid_pointer(&self.key)?,
            // An unsettled message gets the outcome `released` if it matches no queue, so the shard
            // must report that case.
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

/// Splits a message into its sections, and checks all of them except the body.
#[inline(never)]
pub(crate) fn read_message(message: &[u8]) -> Result<Sections<'_>, Fault> {
    match Sections::read(message) {
        Ok(sections) if sections.check().is_ok() => Ok(sections),
        _ => Err(Fault::link(
            condition::DECODE_ERROR,
            "a message is malformed, or nests values more than 32 deep",
        )),
    }
}

/// Checks that the annotation `x-cc`, which holds additional routing keys, is absent or a list of
/// strings.
#[inline]
fn check_cc(sections: &Sections<'_>) -> Result<(), Fault> {
    let is_valid = match sections.message_annotations.get(b"x-cc") {
        Value::List(mut keys) | Value::Array(mut keys) => {
            keys.all(|key| matches!(key, Value::String(_)))
        }
        Value::Null => true,
        _ => false,
    };
    if !is_valid {
        return Err(Fault::link(
            condition::INVALID_FIELD,
            "the annotation x-cc must be a list of strings",
        ));
    }
    Ok(())
}

/// Parses the `to` property of a message that is sent to an anonymous target.
fn address_of<'a>(sections: &Sections<'a>) -> Result<Address<'a>, Fault> {
    let [_message_id, _user_id, to] = sections.properties.fields();
    let Some(to) = to.text() else {
        return Err(Fault::link(
            condition::PRECONDITION_FAILED,
            "a message on a link without a target address needs the property to",
        ));
    };
    Address::parse(to).ok_or_else(|| Fault::link(condition::PRECONDITION_FAILED, bad_address(to)))
}

fn subject_of<'a>(sections: &Sections<'a>) -> Result<&'a [u8], Fault> {
    let [_message_id, _user_id, _to, subject] = sections.properties.fields();
    let key = subject.text().unwrap_or_default();
    if key.len() > Name::BYTES_MAX {
        return Err(Fault::link(
            condition::PRECONDITION_FAILED,
            "the subject is the routing key, and must not exceed 255 bytes",
        ));
    }
    Ok(key)
}

pub(crate) fn bad_address(address: &[u8]) -> String {
    let address = text_of(address.get(..Name::BYTES_MAX).unwrap_or(address));
    format!(
        "'{address}' is not an address: use /queues/QUEUE, /exchanges/EXCHANGE or /exchanges/EXCHANGE/KEY, \
         with each part percent-encoded (%2F for a slash)"
    )
}
