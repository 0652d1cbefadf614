//! An entry is a published message that has no outcome (a confirm or a failure) yet. It is encoded
//! once for all attempts.
//!
//! A *refusal* is the closing of a channel by the broker because of some message. An *import* is an
//! exported message that is being restored. Its header `x-menzil-import` begins with the total size
//! of the imports that this publisher sent before it. The broker counts the bytes that are imported
//! into a stream, but only for each connection. The header gives it the total across reconnections.

use std::cell::RefCell;
use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use menzil_amqp_codec::methods::{BasicPublish, Method};
use menzil_model::Value;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use super::outcome::Outcome;
use crate::connection::Incoming;
use crate::{
    Error, Failure, Message, MessageState, OpenMessage, Properties, PublishError, ShortString,
};

/// The encoded method and properties of a message. They are usually stored inline, because it is
/// slow to allocate memory on one thread and free it on another.
type Head = SmallVec<[u8; 128]>;

/// The capacity that the encoding buffer keeps between messages.
const SCRATCH_BYTES_MAX: usize = 4096;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

pub(super) struct Entry {
    /// The message's place in the order of publishing.
    pub(super) number: u64,
    /// The sequence number with which the broker confirms the last attempt.
    pub(super) sequence: u64,
    pub(super) state: MessageState,
    pub(super) attempts: u32,
    pub(super) nacks: u32,
    /// How often the broker closed a channel, for an unknown cause, while the message was pending.
    pub(super) refusals: u8,
    /// Whether the message is sent alone, to find out whether it causes the refusals.
    pub(super) is_sent_alone: bool,
    /// Whether an earlier attempt may have reached a queue, although it was not confirmed.
    pub(super) may_be_stored: bool,
    /// Whether the message is mandatory and has a BCC header. The broker removes that header, which
    /// makes a returned copy harder to identify.
    pub(super) is_mandatory_with_bcc: bool,
    /// Whether the message is an import.
    pub(super) is_import: bool,
    pub(super) deadline: Instant,
    /// The number of permits that this entry holds. They come from the semaphore that limits the
    /// number and total size of the entries.
    pub(super) permits: u32,
    /// The payload of `basic.publish`, followed by the properties.
    head: Head,
    method_bytes: usize,
    pub(super) body: Bytes,
    outcome: oneshot::Sender<Outcome>,
}

impl Entry {
    /// Encodes a message, and takes its body. If the message is invalid, it is left unchanged, and
    /// `outcome` is returned with the error.
    pub(super) fn new(
        message: &mut Message,
        deadline: Instant,
        outcome: oneshot::Sender<Outcome>,
    ) -> Result<Self, (oneshot::Sender<Outcome>, Error)> {
        let (head, method_bytes) = match SCRATCH.with_borrow_mut(|scratch| encode(message, scratch))
        {
            Ok(encoded) => encoded,
            Err(error) => return Err((outcome, error)),
        };
        Ok(Self {
            number: 0,
            sequence: 0,
            state: MessageState::Waiting,
            attempts: 0,
            nacks: 0,
            refusals: 0,
            is_sent_alone: false,
            may_be_stored: false,
            is_mandatory_with_bcc: message.mandatory
                && message
                    .properties
                    .headers
                    .as_ref()
                    .is_some_and(|headers| headers.get("BCC").is_some()),
            is_import: message.exchange == "amq.menzil.import",
            deadline,
            permits: 0,
            head,
            method_bytes,
            body: std::mem::take(&mut message.body),
            outcome,
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.head.len() + self.body.len()
    }

    /// Returns the payload of the `basic.publish` frame.
    pub(super) fn encoded_method(&self) -> &[u8] {
        self.head.get(..self.method_bytes).unwrap_or_default()
    }

    pub(super) fn encoded_properties(&self) -> &[u8] {
        self.head.get(self.method_bytes..).unwrap_or_default()
    }

    pub(super) fn method(&self) -> Option<BasicPublish<'_>> {
        match Incoming::method(self.encoded_method()) {
            Ok(Method::BasicPublish(method)) => Some(method),
            _ => None,
        }
    }

    pub(super) fn exchange(&self) -> Option<&[u8]> {
        self.method().map(|method| method.exchange)
    }

    /// Returns an upper bound on the number of bytes that the broker stores for an import.
    pub(super) fn import_bytes(&self) -> u64 {
        (self.import_header_range().len() + self.body.len()) as u64
    }

    /// Writes the total size of the earlier imports into the first 8 bytes of the import header.
    pub(super) fn set_earlier_import_bytes(&mut self, bytes: u64) {
        let header = self.import_header_range();
        if let Some(field) = self
            .head
            .get_mut(header)
            .and_then(<[u8]>::first_chunk_mut::<8>)
        {
            *field = bytes.to_be_bytes();
        }
    }

    /// Where the value of the import header is in `head`. The range is empty if there is none.
    fn import_header_range(&self) -> Range<usize> {
        let properties =
            menzil_model::Properties::parse(self.encoded_properties()).unwrap_or_default();
        let header = properties
            .header_fields()
            .find(|(name, _)| *name == b"x-menzil-import");
        let Some((_, Value::Binary(value))) = header else {
            return Range::default();
        };
        // `value` is a slice of `head`, so the difference of their addresses is its offset.
        let start = value.as_ptr().addr() - self.head.as_ptr().addr();
        start..start + value.len()
    }

    pub(super) fn message_id(&self) -> Option<ShortString> {
        let properties = menzil_model::Properties::parse(self.encoded_properties()).ok()?;
        properties.message_id.map(ShortString::from)
    }

    pub(super) fn properties(&self) -> Properties {
        Properties::decode(&Bytes::copy_from_slice(self.encoded_properties())).unwrap_or_default()
    }

    /// Whether a returned message has this entry's exchange, routing key, ID and body. Only a
    /// mandatory entry can match, and other properties are not compared.
    pub(super) fn matches_returned(&self, returned: &Message) -> bool {
        self.body == returned.body
            && self.method().is_some_and(|method| {
                method.mandatory
                    && method.exchange == returned.exchange.as_bytes()
                    && method.routing_key == returned.routing_key.as_bytes()
            })
            && self.message_id() == returned.properties.message_id
    }

    /// Whether a returned message has this entry's properties. A broker removes the BCC header, and
    /// may sort the headers, add some, and add a timestamp.
    pub(super) fn matches_returned_properties(&self, returned: &Properties) -> bool {
        let mut sent = self.properties();
        let sent_headers = sent.headers.take().unwrap_or_default();

        // Copy the returned headers and any added timestamp, so that the comparison ignores them.
        sent.headers.clone_from(&returned.headers);
        sent.timestamp = sent.timestamp.or(returned.timestamp);
        if sent != *returned {
            return false;
        }

        let returned_headers = returned.headers.clone().unwrap_or_default();
        if sent_headers == returned_headers {
            return true;
        }
        sent_headers
            .fields()
            .filter(|(name, _)| *name != "BCC")
            .all(|field| returned_headers.fields().any(|other| other == field))
    }

    /// Whether the two entries may differ only in a BCC header, in which case their returned copies
    /// could not be told apart.
    pub(super) fn may_differ_only_in_bcc(&self, other: &Self) -> bool {
        (self.is_mandatory_with_bcc || other.is_mandatory_with_bcc)
            && self.body == other.body
            && self.encoded_method() == other.encoded_method()
            && self.message_id() == other.message_id()
    }

    pub(super) fn describe(&self) -> OpenMessage {
        OpenMessage {
            message_id: self.message_id(),
            state: self.state,
            sequence: (self.attempts > 0).then_some(self.sequence),
            attempts: self.attempts,
        }
    }

    pub(super) fn confirm(self) {
        let _ = self.outcome.send(Ok(self.attempts));
    }

    /// Reports a failure to the caller, with the message rebuilt from its encoded form.
    pub(super) fn fail(self, failure: Failure, reply_code: Option<u16>, reason: String) {
        let mut message = Message::new("", "", self.body.clone());
        message.properties = self.properties();
        if let Some(method) = self.method() {
            message.exchange = method.exchange.into();
            message.routing_key = method.routing_key.into();
            message.mandatory = method.mandatory;
        }
        let _ = self.outcome.send(Err(PublishError {
            reply_code,
            may_be_stored: self.may_be_stored || self.state == MessageState::Pending,
            ..PublishError::new(failure, reason, message)
        }));
    }
}

/// Encodes the method and the properties. Returns them with the length of the method.
fn encode(message: &Message, out: &mut Vec<u8>) -> Result<(Head, usize), Error> {
    out.clear();
    out.shrink_to(SCRATCH_BYTES_MAX);
    let method = BasicPublish {
        ticket: 0,
        exchange: message.exchange.validated_bytes("the exchange name")?,
        routing_key: message.routing_key.validated_bytes("the routing key")?,
        mandatory: message.mandatory,
        immediate: false,
    };
    method.write(out);
    let method_bytes = out.len();
    message.properties.encode(out)?;
    Ok((Head::from_slice(out), method_bytes))
}
