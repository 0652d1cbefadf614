//! The requests that a session's client makes to a shard.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::Will;
use menzil_model::{Message, Name};

use super::notes::TopicNotes;
use super::options::Options;
use super::rights::TopicRights;
use crate::api::Body;

/// A request from an MQTT client, other than PUBLISH.
#[derive(Clone, Debug)]
pub enum SessionRequest {
    /// CONNECT, after authentication. The first request of a connection.
    Open(Box<SessionOpen>),
    /// Replaces the client's topic rights, which say what topics it may read and write.
    Restrict(Arc<TopicRights>),
    /// The connection ended.
    Leave {
        /// Whether to publish the will. This is true if the client sent no DISCONNECT, or a
        /// DISCONNECT that requests the will.
        with_will: bool,
        /// A new session expiry interval, in seconds.
        expiry: Option<u32>,
    },
    /// SUBSCRIBE; its filters are well-formed.
    Subscribe {
        /// The packet identifier, which SUBACK repeats.
        packet_id: u16,
        /// The subscription identifier, or 0 if the packet has none.
        id: u32,
        /// The filters in order. A refused filter carries its reason code.
        filters: Vec<Filter>,
    },
    /// UNSUBSCRIBE.
    Unsubscribe {
        /// The packet identifier, which UNSUBACK repeats.
        packet_id: u16,
        /// The filters in order.
        filters: Vec<Bytes>,
    },
    /// PUBACK.
    Acknowledge {
        /// The packet identifier of the PUBLISH.
        packet_id: u16,
    },
    /// PUBREC.
    Received {
        /// The packet identifier of the PUBLISH.
        packet_id: u16,
        /// Whether the reason code refuses the message.
        is_refused: bool,
    },
    /// PUBREL.
    Release {
        /// The packet identifier of the PUBLISH.
        packet_id: u16,
    },
    /// PUBCOMP.
    Complete {
        /// The packet identifier of the PUBLISH.
        packet_id: u16,
    },
}

/// The parameters of a CONNECT, with the results of authentication.
#[derive(Clone, Debug)]
pub struct SessionOpen {
    /// Whether the client resends a refused publish, as bridges and clients before MQTT 5.0 do.
    pub repeats_refused: bool,
    /// The client identifier; not empty.
    pub client_id: Bytes,
    /// The identity that the client logged in with, as an encoded [`crate::SessionOwner`].
    pub user: Name,
    /// Whether an existing session is discarded.
    pub clean_start: bool,
    /// The session expiry interval in seconds; `u32::MAX` means never.
    pub expiry: u32,
    /// The client's Receive Maximum for QoS 1 and 2 messages; not 0.
    pub receive_max: u16,
    /// The will message.
    pub will: Option<Box<Will>>,
    /// An exchange from [`crate::SessionSettings::other_exchanges`] to use instead of the default.
    pub exchange: Option<Name>,
    /// The topics that the client may read and write; `None` allows everything.
    pub rights: Option<Arc<TopicRights>>,
}

/// A filter of SUBSCRIBE.
#[derive(Clone, Debug)]
pub struct Filter {
    /// The topic filter, including `$share/` and the group name if it is shared.
    pub filter: Bytes,
    /// The subscription options.
    pub options: Options,
    /// The reason code, if the subscription is refused.
    pub refused: Option<u8>,
}

/// An incoming PUBLISH, borrowed from the input buffer. The topic is well-formed.
#[derive(Clone, Copy, Debug)]
pub struct TopicPublish<'a> {
    /// The packet identifier; 0 for QoS 0.
    pub packet_id: u16,
    /// Quality of service.
    pub qos: u8,
    /// The retain flag.
    pub retain: bool,
    /// Topic name.
    pub topic: &'a [u8],
    /// The MQTT properties as on the wire, without their length.
    pub properties: &'a [u8],
    /// Message expiry interval in seconds.
    pub expiry: Option<u32>,
    /// Payload.
    pub payload: Body<'a>,
}

impl TopicPublish<'_> {
    /// Bytes of the payload.
    pub fn payload_bytes(&self) -> u64 {
        self.payload.bytes()
    }

    /// Returns the QoS, topic and properties, as they are stored with the message.
    pub fn notes(&self) -> TopicNotes<'_> {
        TopicNotes {
            qos: self.qos,
            topic: self.topic,
            others: &[],
            properties: self.properties,
        }
    }

    /// Builds a message that only MQTT sessions receive, with an empty exchange, routing key and
    /// AMQP properties.
    pub fn message(&self, inline_bytes_max: usize) -> Message {
        self.message_as((b"", b"", b""), inline_bytes_max)
    }

    /// Builds the message with an AMQP exchange, routing key and properties.
    ///
    /// A payload of up to `inline_bytes_max` is stored in the same allocation, and a larger one in
    /// parts of that size. The QoS, topic and MQTT properties become the message's notes, its
    /// internal metadata.
    pub fn message_as(
        &self,
        (exchange, routing_key, properties): (&[u8], &[u8], &[u8]),
        inline_bytes_max: usize,
    ) -> Message {
        let mut notes = Vec::with_capacity(self.topic.len() + self.properties.len() + 4);
        self.notes().write(&mut notes);
        let parts = match self.payload {
            Body::Whole(body) if body.len() <= inline_bytes_max => {
                let message = Message::copied(exchange, routing_key, properties, body);
                return message.with_notes(&notes);
            }
            Body::Whole(body) => {
                let parts = body.chunks(inline_bytes_max.max(1));
                parts.map(Bytes::copy_from_slice).collect()
            }
            Body::Parts(parts) => parts.to_vec(),
        };
        let exchange = Name::truncated_from(exchange);
        let routing_key = Name::truncated_from(routing_key);
        Message::new(&exchange, &routing_key, properties, parts, inline_bytes_max)
            .with_notes(&notes)
    }

    /// Returns the size of the payload. This is the same as [`Self::payload_bytes`], under the name
    /// that AMQP messages use.
    pub fn body_bytes(&self) -> u64 {
        match self.payload {
            Body::Whole(body) => body.len() as u64,
            Body::Parts(parts) => parts.iter().map(|part| part.len() as u64).sum(),
        }
    }

    /// Returns the size that the message would have if stored, so that a delivery uses the same
    /// flow-control credit whether it is queued or forwarded directly.
    pub fn total_bytes(&self) -> u64 {
        // The notes begin with one byte of flags and the topic's length as a varint.
        let length_bytes = match self.topic.len() {
            0..0x80 => 1,
            0x80..0x4000 => 2,
            _ => 3,
        };
        (1 + length_bytes + self.topic.len() + self.properties.len()) as u64 + self.body_bytes()
    }

    /// The message expiry interval, in milliseconds.
    pub fn ttl(&self) -> Option<u64> {
        self.expiry.map(|seconds| u64::from(seconds) * 1000)
    }
}
