//! Changes to MQTT sessions, as the journal records them.
//!
//! A session is an unnamed queue, and is identified by that queue's id. Its pending messages are
//! ordinary queue entries. This module covers the rest of its state.
//!
//! An *entry* is a message's place in a queue, and its *sequence* is its number in the queue's
//! order.
//!
//! A shared subscription has a queue of its own. Each entry of that queue is *assigned* to one of
//! the subscribing sessions for delivery ([`SessionChange::Lent`]). If that session cannot complete
//! the delivery, the entry is requeued ([`SessionChange::GivenBack`]).

use std::sync::Arc;

use bytes::Bytes;

use super::decode::{decode_extent, decode_length, decode_message, decode_time};
use super::encode::{encode_extent, encode_time};
use super::{Extent, FactError, Origin};
use crate::wire::{Reader, Writer};
use crate::{Message, Name, QueueId, Sequence};

/// A change to a stored session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionChange {
    /// The session was created.
    Opened {
        /// The client's identifier, of at most 65,535 bytes.
        client_id: Bytes,
        /// The user who owns the session.
        user: Name,
        /// Whether the session outlives its connection, so that its pending messages are journaled.
        durable: bool,
    },
    /// The session ended, and all its state was discarded.
    Ended,
    /// The client connected or disconnected.
    State(SessionState),
    /// A subscription was added, replacing any with the same topic filter.
    Subscribed(Subscription),
    /// A subscription was removed.
    Unsubscribed {
        /// The topic filter as the client wrote it.
        filter: Bytes,
    },
    /// The client published a QoS 2 message. Another with the same packet identifier is a
    /// duplicate.
    PacketReceived {
        /// The packet identifier.
        packet_id: u16,
    },
    /// The client released a packet identifier (PUBREL), which may now be used for a new message.
    PacketReleased {
        /// The packet identifier.
        packet_id: u16,
    },
    /// The client received a QoS 2 delivery (PUBREC). From now on the broker sends only PUBREL,
    /// never the message.
    DeliveryReceived {
        /// The entry's sequence in the session's queue.
        sequence: Sequence,
    },
    /// Entries of a shared subscription's queue were assigned to the session. Each entry is then in
    /// both queues. It stays unacknowledged in the shared queue until it is removed from the
    /// session's queue.
    Lent {
        /// The shared subscription's queue.
        group: QueueId,
        /// The assigned entries.
        entries: Vec<AssignedEntry>,
    },
    /// Assigned entries were removed from the session and requeued in their shared subscriptions.
    GivenBack {
        /// The requeued entries.
        entries: Vec<GivenBack>,
    },
    /// Retained messages are still being sent to a subscription, in topic order.
    RetainedBehind {
        /// The topic filter.
        filter: Bytes,
        /// The subscription options with which the retained messages are sent.
        options: u8,
        /// The last topic that was enqueued, or empty if there was none.
        topic: Bytes,
    },
    /// All retained messages for a subscription have been enqueued.
    RetainedCame {
        /// The topic filter.
        filter: Bytes,
    },
    /// Packet identifiers were skipped because unacknowledged entries still use them.
    Renumbered {
        /// The shifts that are still needed, in ascending order. They replace the previous list.
        shifts: Vec<Shift>,
    },
}

/// An offset between sequences and packet identifiers.
///
/// The packet identifier of a delivery is computed from the entry's sequence and this offset.
/// Identifiers wrap around, so the next one can still be in use. A new shift then skips it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shift {
    /// The first sequence that the offset applies to. It applies until the next shift.
    pub from: Sequence,
    /// The offset, modulo 65,535.
    pub by: u16,
}

/// An entry of a shared subscription's queue that is assigned to a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedEntry {
    /// The sequence in the session's queue.
    pub here: Sequence,
    /// The sequence in the shared subscription's queue.
    pub there: Sequence,
}

/// An assigned entry that is requeued in its shared subscription's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GivenBack {
    /// The sequence in the session's queue.
    pub sequence: Sequence,
    /// Whether the client may have received the message.
    pub was_sent: bool,
}

/// The location of a retained message in the journal, with its size, expiry time and QoS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetainedRecord {
    /// The journal record that holds the message. An index of 0 means that the message is in the
    /// same journal record as this value.
    pub origin: Origin,
    /// The message's size.
    pub extent: Extent,
    /// When the retained message expires, in milliseconds since 1970.
    pub expires_at: Option<u64>,
    /// The QoS that the message was published with.
    pub qos: u8,
}

/// The session state that changes when the client connects or disconnects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionState {
    /// The session expiry interval in seconds. `u32::MAX` means that it never expires.
    pub expiry: u32,
    /// When the client disconnected, in milliseconds since 1970. `None` while it is connected.
    pub left_at: Option<u64>,
    /// The will message, which is published if the connection is lost.
    pub will: Option<Box<Will>>,
    /// The exchange that connects the session to AMQP, if it is not the default one for MQTT.
    pub exchange: Option<Name>,
}

/// A will message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Will {
    /// The message. Its topic is stored in its metadata, [`Message::notes`].
    pub message: Arc<Message>,
    /// The QoS to publish with.
    pub qos: u8,
    /// Whether the will is published as a retained message.
    pub retain: bool,
    /// The will delay interval in seconds.
    pub delay: u32,
    /// The message expiry interval in seconds, counted from publication.
    pub expiry: Option<u32>,
}

/// A subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscription {
    /// The topic filter as the client wrote it.
    pub filter: Bytes,
    /// The subscription options as on the wire (MQTT 5.0 §3.8.3.1).
    pub options: u8,
    /// The subscription identifier, or 0 for none.
    pub id: u32,
}

// The tag byte of each kind of `SessionChange`.
const OPENED: u8 = 1;
const ENDED: u8 = 2;
const STATE: u8 = 3;
const SUBSCRIBED: u8 = 4;
const UNSUBSCRIBED: u8 = 5;
const PACKET_RECEIVED: u8 = 6;
const PACKET_RELEASED: u8 = 7;
const DELIVERY_RECEIVED: u8 = 8;
const LENT: u8 = 9;
const GIVEN_BACK: u8 = 10;
const RETAINED_BEHIND: u8 = 11;
const RETAINED_CAME: u8 = 12;
/// Followed by an exchange name and then the fields of `STATE`.
const STATE_WITH_EXCHANGE: u8 = 13;
const RENUMBERED: u8 = 14;

// The byte that says whether a `SessionState` has a will.
const WILL_ABSENT: u8 = 0;
const WILL_PRESENT: u8 = 1;

impl SessionChange {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Opened {
                client_id,
                user,
                durable,
            } => {
                out.put_u8(OPENED);
                out.put_u8(u8::from(*durable));
                out.put_short_string(user.as_bytes());
                out.put(client_id);
            }
            Self::Ended => out.put_u8(ENDED),
            Self::State(state) => {
                if let Some(exchange) = &state.exchange {
                    out.put_u8(STATE_WITH_EXCHANGE);
                    out.put_short_string(exchange.as_bytes());
                } else {
                    out.put_u8(STATE);
                }
                state.encode(out);
            }
            Self::Subscribed(subscription) => {
                out.put_u8(SUBSCRIBED);
                out.put_u8(subscription.options);
                out.put_varint(subscription.id.into());
                out.put(&subscription.filter);
            }
            Self::Unsubscribed { filter } => {
                out.put_u8(UNSUBSCRIBED);
                out.put(filter);
            }
            Self::PacketReceived { packet_id } => {
                out.put_u8(PACKET_RECEIVED);
                out.put_u16(*packet_id);
            }
            Self::PacketReleased { packet_id } => {
                out.put_u8(PACKET_RELEASED);
                out.put_u16(*packet_id);
            }
            Self::DeliveryReceived { sequence } => {
                out.put_u8(DELIVERY_RECEIVED);
                out.put_varint(sequence.0);
            }
            Self::Lent { group, entries } => {
                out.put_u8(LENT);
                out.put_varint(group.0);
                out.put_varint(entries.len() as u64);
                for entry in entries {
                    out.put_varint(entry.here.0);
                    out.put_varint(entry.there.0);
                }
            }
            Self::GivenBack { entries } => {
                out.put_u8(GIVEN_BACK);
                out.put_varint(entries.len() as u64);
                for entry in entries {
                    out.put_varint(entry.sequence.0);
                    out.put_u8(u8::from(entry.was_sent));
                }
            }
            Self::RetainedBehind {
                filter,
                options,
                topic,
            } => {
                out.put_u8(RETAINED_BEHIND);
                out.put_u8(*options);
                out.put_varint(topic.len() as u64);
                out.put(topic);
                out.put(filter);
            }
            Self::Renumbered { shifts } => {
                out.put_u8(RENUMBERED);
                out.put_varint(shifts.len() as u64);
                for shift in shifts {
                    out.put_varint(shift.from.0);
                    out.put_u16(shift.by);
                }
            }
            Self::RetainedCame { filter } => {
                out.put_u8(RETAINED_CAME);
                out.put(filter);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, FactError> {
        Ok(match reader.u8()? {
            OPENED => Self::Opened {
                durable: reader.u8()? & 1 != 0,
                user: Name::new(reader.short_string()?).ok_or(FactError::Invalid("name"))?,
                client_id: decode_rest(reader)?,
            },
            ENDED => Self::Ended,
            STATE => Self::State(SessionState::decode(reader, None)?),
            STATE_WITH_EXCHANGE => {
                let exchange = Name::truncated_from(reader.short_string()?);
                Self::State(SessionState::decode(reader, Some(exchange))?)
            }
            SUBSCRIBED => Self::Subscribed(Subscription {
                options: reader.u8()?,
                id: decode_u32(reader)?,
                filter: decode_rest(reader)?,
            }),
            UNSUBSCRIBED => Self::Unsubscribed {
                filter: decode_rest(reader)?,
            },
            PACKET_RECEIVED => Self::PacketReceived {
                packet_id: reader.u16()?,
            },
            PACKET_RELEASED => Self::PacketReleased {
                packet_id: reader.u16()?,
            },
            DELIVERY_RECEIVED => Self::DeliveryReceived {
                sequence: Sequence(reader.varint()?),
            },
            LENT => Self::Lent {
                group: QueueId(reader.varint()?),
                entries: decode_list(reader, |reader| {
                    Ok(AssignedEntry {
                        here: Sequence(reader.varint()?),
                        there: Sequence(reader.varint()?),
                    })
                })?,
            },
            GIVEN_BACK => Self::GivenBack {
                entries: decode_list(reader, |reader| {
                    Ok(GivenBack {
                        sequence: Sequence(reader.varint()?),
                        was_sent: reader.u8()? != 0,
                    })
                })?,
            },
            RETAINED_BEHIND => Self::RetainedBehind {
                options: reader.u8()?,
                topic: {
                    let length = decode_length(reader)?;
                    Bytes::copy_from_slice(reader.bytes(length)?)
                },
                filter: decode_rest(reader)?,
            },
            RENUMBERED => Self::Renumbered {
                shifts: decode_list(reader, |reader| {
                    Ok(Shift {
                        from: Sequence(reader.varint()?),
                        by: reader.u16()?,
                    })
                })?,
            },
            RETAINED_CAME => Self::RetainedCame {
                filter: decode_rest(reader)?,
            },
            _ => return Err(FactError::Invalid("session change")),
        })
    }
}

impl SessionState {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.expiry.into());
        encode_time(self.left_at, out);
        match &self.will {
            None => out.put_u8(WILL_ABSENT),
            Some(will) => will.encode(out),
        }
    }

    fn decode(reader: &mut Reader<'_>, exchange: Option<Name>) -> Result<Self, FactError> {
        Ok(Self {
            expiry: decode_u32(reader)?,
            left_at: decode_time(reader)?,
            will: Will::decode(reader)?.map(Box::new),
            exchange,
        })
    }
}

impl Will {
    fn encode(&self, out: &mut Vec<u8>) {
        let message = &self.message;
        out.put_u8(WILL_PRESENT);
        let flags = self.qos << 1 | u8::from(self.retain);
        out.put_u8(flags);
        out.put_varint(self.delay.into());
        // The interval is an optional number, so it has the same encoding as an optional time.
        encode_time(self.expiry.map(u64::from), out);

        out.put_varint(message.notes().len() as u64);
        out.put(message.notes());
        out.put_short_string(message.exchange());
        out.put_short_string(message.routing_key());
        out.put_long_string(message.properties());
        for part in message.body_parts() {
            out.put(&part);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Option<Self>, FactError> {
        match reader.u8()? {
            WILL_ABSENT => return Ok(None),
            WILL_PRESENT => {}
            _ => return Err(FactError::Invalid("will flag")),
        }
        let flags = reader.u8()?;
        let delay = decode_u32(reader)?;
        let expiry = decode_time(reader)?.map(to_u32).transpose()?;

        let notes_length = decode_length(reader)?;
        let notes = reader.bytes(notes_length)?;
        let message = decode_message(reader, None)?;
        Ok(Some(Self {
            message: Arc::new(Arc::unwrap_or_clone(message).with_notes(notes)),
            qos: flags >> 1,
            retain: flags & 1 != 0,
            delay,
            expiry,
        }))
    }
}

impl RetainedRecord {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.origin.index);
        out.put_varint(self.origin.part.into());
        encode_extent(&self.extent, out);
        encode_time(self.expires_at, out);
        out.put_u8(self.qos);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, FactError> {
        Ok(Self {
            origin: Origin {
                index: reader.varint()?,
                part: decode_u32(reader)?,
            },
            extent: decode_extent(reader)?,
            expires_at: decode_time(reader)?,
            qos: reader.u8()?,
        })
    }
}

/// Decodes a counted list. Each item takes at least two bytes, which bounds the allocation.
fn decode_list<T>(
    reader: &mut Reader<'_>,
    mut decode_item: impl FnMut(&mut Reader<'_>) -> Result<T, FactError>,
) -> Result<Vec<T>, FactError> {
    let count = decode_length(reader)?;
    if count > reader.rest().len() / 2 {
        return Err(FactError::Invalid("count"));
    }
    let mut items = Vec::with_capacity(count);
    for _ in 0..count {
        items.push(decode_item(reader)?);
    }
    Ok(items)
}

fn decode_rest(reader: &mut Reader<'_>) -> Result<Bytes, FactError> {
    let rest = reader.bytes(reader.rest().len())?;
    Ok(Bytes::copy_from_slice(rest))
}

fn decode_u32(reader: &mut Reader<'_>) -> Result<u32, FactError> {
    to_u32(reader.varint()?)
}

fn to_u32(number: u64) -> Result<u32, FactError> {
    u32::try_from(number).map_err(|_| FactError::Invalid("number"))
}
