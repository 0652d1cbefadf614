//! The frames between a shovel or federation link and another node, which leads the virtual host of
//! the link's source or destination (its *end*).
//!
//! ```text
//! request  := Open vhost [creator] | ReopenChannel | Call method | Send method | Identify ids
//!           | Publish message | Close | SameVirtualHost queue | EnableDeadLettering | DeadLetter tag
//! response := Done is_stream count | Failed code text | Blocked text
//!           | Delivery flags [id] tag message | Confirm multiple is_accepted sequence
//!           | Returned message | ConsumerStarted | QueueLength count | LeaderChanging
//!           | DeadLetterOutcome [text]
//! ```
//! `Open`, `ReopenChannel`, `Call` and `Close` are answered with `Done` or `Failed`. A method is
//! encoded as in AMQP 0-9-1.

use bytes::Bytes;
use menzil_client::raw;
use menzil_core::forwarding::{Identify, MessageId};
use menzil_core::{Publish, Request};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Name, text_of};

use crate::cause::ErrorCause;
use crate::end::{Event, LinkError, amqp091};

/// A request from the link to the leader.
pub(super) enum TunnelRequest {
    Open {
        vhost: Name,
        creator: Option<Name>,
    },
    /// Replaces the end's channel after a refused request.
    ReopenChannel,
    /// A request whose result the link waits for.
    Call(Request),
    /// A request whose result the link does not wait for.
    Send(Request),
    Publish(Publish),
    Close,
    /// The link's source is this queue in the destination's virtual host. It needs release 0.4.
    SameVirtualHost(Name),
    /// Only an HTTP shovel sends this and [`Self::DeadLetter`], and it needs release 0.4.
    EnableDeadLettering,
    /// Dead-letters the delivery with this tag, if a target is certain to keep it.
    DeadLetter(u64),
}

/// A reply or a notification from the leader to the link.
pub(super) enum TunnelResponse {
    /// A request has succeeded. After a queue's declaration, the fields are the queue's message
    /// count and whether it is a stream.
    Done {
        count: u32,
        is_stream: bool,
    },
    Failed(LinkError),
    /// The leader blocks publishers for this reason, or has stopped blocking them if it is `None`.
    Blocked(Option<String>),
    Event(Event),
}

impl TunnelRequest {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> Result<(), LinkError> {
        match self {
            Self::Open { vhost, creator } => {
                out.put_u8(OPEN);
                for name in std::iter::once(vhost).chain(creator) {
                    out.put_short_string(name.as_bytes());
                }
            }
            Self::ReopenChannel => out.put_u8(REOPEN_CHANNEL),
            Self::Send(Request::Identify(identify)) => {
                out.put_u8(IDENTIFY);
                out.put(&identify.encode());
            }
            Self::Call(request) | Self::Send(request) => {
                out.put_u8(if matches!(self, Self::Call(_)) {
                    CALL
                } else {
                    SEND
                });
                amqp091::request_to_method(request)?.write(out);
            }
            Self::Publish(message) => {
                out.put_u8(PUBLISH);
                put_message(message, out);
            }
            Self::Close => out.put_u8(CLOSE),
            Self::EnableDeadLettering => out.put_u8(ENABLE_DEAD_LETTERING),
            Self::DeadLetter(tag) => {
                out.put_u8(DEAD_LETTER);
                out.put_u64(*tag);
            }
            Self::SameVirtualHost(source) => {
                out.put_u8(SAME_VIRTUAL_HOST);
                out.put_short_string(source.as_bytes());
            }
        }
        Ok(())
    }

    pub(super) fn decode(frame: &[u8]) -> Option<Self> {
        let (kind, rest) = frame.split_first()?;
        let reader = &mut Reader::new(rest);
        // The conversion takes a source of randomness for server-generated names.
        let request =
            || menzil_amqp::to_shard_request(raw::decode(rest).ok()?, &mut || fastrand::u128(..));
        Some(match *kind {
            OPEN => Self::Open {
                vhost: read_name(reader)?,
                creator: if reader.is_empty() {
                    None
                } else {
                    Some(read_name(reader)?)
                },
            },
            REOPEN_CHANNEL => Self::ReopenChannel,
            CALL => Self::Call(request()?),
            SEND => Self::Send(request()?),
            IDENTIFY => Self::Send(Request::Identify(Identify::decode(rest)?)),
            PUBLISH => Self::Publish(read_message(reader)?),
            CLOSE => Self::Close,
            ENABLE_DEAD_LETTERING => Self::EnableDeadLettering,
            DEAD_LETTER => Self::DeadLetter(reader.u64().ok()?),
            SAME_VIRTUAL_HOST => Self::SameVirtualHost(read_name(reader)?),
            _ => return None,
        })
    }
}

impl TunnelResponse {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Done { count, is_stream } => {
                out.put(&[DONE, (*is_stream).into()]);
                out.put_u32(*count);
            }
            Self::Failed(error) => {
                out.put_u8(FAILED);
                out.put_u16(error.reply_code.unwrap_or(0));
                out.put(error.text.as_bytes());
            }
            Self::Blocked(reason) => {
                out.put_u8(BLOCKED);
                out.put(reason.as_deref().unwrap_or_default().as_bytes());
            }
            Self::Event(event) => put_event(event, out),
        }
    }

    pub(super) fn decode(frame: &[u8]) -> Option<Self> {
        let (kind, rest) = frame.split_first()?;
        let reader = &mut Reader::new(rest);
        Some(match *kind {
            DONE => Self::Done {
                is_stream: read_flag(reader)?,
                count: reader.u32().ok()?,
            },
            FAILED => {
                let code = Some(reader.u16().ok()?).filter(|code| *code != 0);
                let text = text_of(reader.rest());
                let cause = ErrorCause::from_tunnel_text(&text);
                Self::Failed(LinkError {
                    text,
                    reply_code: code,
                    cause,
                })
            }
            BLOCKED => Self::Blocked((!rest.is_empty()).then(|| text_of(rest))),
            kind => Self::Event(read_event(kind, reader)?),
        })
    }
}

fn put_event(event: &Event, out: &mut Vec<u8>) {
    match event {
        Event::Delivery {
            tag,
            is_redelivered,
            id,
            is_transient,
            is_too_large: _,
            message,
        } => {
            out.put(&[
                DELIVERY,
                (*is_redelivered).into(),
                (*is_transient).into(),
                id.is_some().into(),
            ]);
            if let Some(id) = id {
                out.put_u64(id.source);
                out.put_u64(id.number);
            }
            out.put_u64(*tag);
            put_message(message, out);
        }
        Event::Confirm {
            sequence,
            multiple,
            is_accepted,
        } => {
            out.put(&[CONFIRM, (*multiple).into(), (*is_accepted).into()]);
            out.put_u64(*sequence);
        }
        // An HTTP destination is never behind a tunnel, so a negative confirm is enough.
        Event::RequestFailed { sequence, .. } => {
            out.put(&[CONFIRM, 0, 0]);
            out.put_u64(*sequence);
        }
        Event::DeadLetterOutcome { kept_reason } => {
            out.put_u8(DEAD_LETTER_OUTCOME);
            out.put(kept_reason.as_deref().unwrap_or_default().as_bytes());
        }
        Event::Returned(message) => {
            out.put_u8(RETURNED);
            put_message(message, out);
        }
        Event::LeaderChanging => out.put_u8(LEADER_CHANGING),
        Event::ConsumerStarted => out.put_u8(CONSUMER_STARTED),
        Event::QueueLength(count) => {
            out.put_u8(QUEUE_LENGTH);
            out.put_u32(*count);
        }
    }
}

fn read_event(kind: u8, reader: &mut Reader<'_>) -> Option<Event> {
    Some(match kind {
        DELIVERY => Event::Delivery {
            is_redelivered: read_flag(reader)?,
            is_transient: read_flag(reader)?,
            // The leader has already accepted the message, so the size limit does not apply.
            is_too_large: false,
            id: if read_flag(reader)? {
                let source = reader.u64().ok()?;
                let number = reader.u64().ok()?;
                Some(MessageId { source, number })
            } else {
                None
            },
            tag: reader.u64().ok()?,
            message: read_message(reader)?,
        },
        CONFIRM => Event::Confirm {
            multiple: read_flag(reader)?,
            is_accepted: read_flag(reader)?,
            sequence: reader.u64().ok()?,
        },
        DEAD_LETTER_OUTCOME => Event::DeadLetterOutcome {
            kept_reason: (!reader.is_empty()).then(|| text_of(reader.rest())),
        },
        RETURNED => Event::Returned(read_message(reader)?),
        LEADER_CHANGING => Event::LeaderChanging,
        CONSUMER_STARTED => Event::ConsumerStarted,
        QUEUE_LENGTH => Event::QueueLength(reader.u32().ok()?),
        _ => return None,
    })
}

fn put_message(message: &Publish, out: &mut Vec<u8>) {
    out.put_short_string(message.exchange.as_bytes());
    out.put_short_string(message.routing_key.as_bytes());
    out.put_u8(message.mandatory.into());
    out.put_long_string(&message.properties);
    for part in &message.body {
        out.put(part);
    }
}

/// Reads a message, whose body is the rest of the frame.
fn read_message(reader: &mut Reader<'_>) -> Option<Publish> {
    Some(Publish {
        exchange: read_name(reader)?,
        routing_key: read_name(reader)?,
        mandatory: read_flag(reader)?,
        properties: Bytes::copy_from_slice(reader.long_string().ok()?),
        body: if reader.is_empty() {
            Vec::new()
        } else {
            vec![Bytes::copy_from_slice(reader.rest())]
        },
    })
}

fn read_name(reader: &mut Reader<'_>) -> Option<Name> {
    Name::new(reader.short_string().ok()?)
}

fn read_flag(reader: &mut Reader<'_>) -> Option<bool> {
    Some(reader.u8().ok()? != 0)
}

// The first byte of each kind of request.
const OPEN: u8 = 1;
const REOPEN_CHANNEL: u8 = 2;
const CALL: u8 = 3;
const SEND: u8 = 4;
const IDENTIFY: u8 = 5;
const PUBLISH: u8 = 6;
const CLOSE: u8 = 7;
const SAME_VIRTUAL_HOST: u8 = 8;
const ENABLE_DEAD_LETTERING: u8 = 9;
const DEAD_LETTER: u8 = 10;

// The first byte of each kind of response.
const DONE: u8 = 1;
const FAILED: u8 = 2;
const BLOCKED: u8 = 3;
const DELIVERY: u8 = 4;
const CONFIRM: u8 = 5;
const RETURNED: u8 = 6;
const CONSUMER_STARTED: u8 = 7;
const QUEUE_LENGTH: u8 = 8;
const LEADER_CHANGING: u8 = 9;
const DEAD_LETTER_OUTCOME: u8 = 10;
