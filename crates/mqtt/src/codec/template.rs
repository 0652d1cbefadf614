//! Encodes a PUBLISH once for many receivers, and patches the fields that differ in each copy.
//!
//! ```text
//! │ type, DUP, QoS, RETAIN │ length │ topic name │ packet identifier │ properties │ payload │
//!   ^^^^^^^^^^^^^^^^^^^^^^                         ^^^^^^^^^^^^^^^^^ these two differ
//! ```

use super::encode::{Oversize, PublishParts, put_publish_head};
use super::header::PacketType;
use super::packet::{PacketId, Version};
use super::publish::{Qos, first_byte};
use super::topic::TopicName;

/// An encoded PUBLISH for receivers that share a protocol version and properties, and that all need
/// or all omit a packet identifier. It is empty until prepared, and reuses its allocation.
#[derive(Clone, Debug, Default)]
pub struct PublishTemplate {
    bytes: Vec<u8>,
    /// The offset of the packet identifier, if there is one.
    packet_id_offset: Option<usize>,
    /// The length of a payload that the caller sends separately, or 0 if it is in `bytes`.
    external_payload_bytes: usize,
}

/// The fields of a PUBLISH that differ between receivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The DUP flag: this is a redelivery (§3.3.1.1).
    pub dup: bool,
    /// The QoS level. Levels 1 and 2 require a packet identifier.
    pub qos: Qos,
    /// The RETAIN flag (§3.3.1.3).
    pub retain: bool,
    /// The packet identifier. It must be present if and only if the template was prepared with one.
    pub packet_id: Option<PacketId>,
}

impl Delivery {
    /// The common case: QoS 0, without DUP or RETAIN.
    pub const PLAIN: Self = Self {
        dup: false,
        qos: Qos::AtMostOnce,
        retain: false,
        packet_id: None,
    };
}

/// How a template handles the payload.
#[derive(Clone, Copy, Debug)]
pub enum Payload<'a> {
    /// The payload is stored in the template and copied with it.
    Inside(&'a [u8]),
    /// The caller sends this many payload bytes after the template, for example as a separate
    /// slice.
    Apart(usize),
}

impl PublishTemplate {
    /// Encodes the message. The slices in `properties` are concatenated, and ignored before 5.0.
    /// They hold the properties specific to these receivers (expiry, subscription identifiers,
    /// alias) and the output of [`super::Properties::write_forwarded`].
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length. The template is then empty.
    pub fn prepare(
        &mut self,
        version: Version,
        topic: TopicName<'_>,
        has_packet_id: bool,
        properties: &[&[u8]],
        payload: Payload<'_>,
    ) -> Result<(), Oversize> {
        self.bytes.clear();
        self.packet_id_offset = None;
        let (inline_payload, external_bytes) = match payload {
            Payload::Inside(bytes) => (bytes, 0),
            Payload::Apart(count) => (&[][..], count),
        };
        self.external_payload_bytes = external_bytes;
        // `write` replaces this identifier, and the flags in the first byte, for each receiver.
        let placeholder_id = if has_packet_id {
            PacketId::new(1)
        } else {
            None
        };
        let packet_id_offset = put_publish_head(
            &mut self.bytes,
            PacketType::Publish.first_byte(),
            PublishParts {
                version,
                topic: topic.as_bytes(),
                packet_id: placeholder_id,
                properties,
                payload_bytes: inline_payload.len() + external_bytes,
            },
        )?;
        self.packet_id_offset = has_packet_id.then_some(packet_id_offset);
        self.bytes.extend_from_slice(inline_payload);
        Ok(())
    }

    /// Bytes of the whole packet, for the receiver's Maximum Packet Size.
    #[inline]
    pub fn packet_bytes(&self) -> usize {
        self.bytes.len() + self.external_payload_bytes
    }

    /// Whether deliveries of this template need a packet identifier.
    #[inline]
    pub fn has_packet_id(&self) -> bool {
        self.packet_id_offset.is_some()
    }

    /// Appends the packet for one receiver.
    #[inline]
    pub fn write(&self, delivery: Delivery, out: &mut Vec<u8>) {
        debug_assert_eq!(
            delivery.packet_id.is_some(),
            self.packet_id_offset.is_some()
        );
        debug_assert_eq!(
            delivery.packet_id.is_some(),
            delivery.qos != Qos::AtMostOnce
        );
        let start = out.len();
        out.extend_from_slice(&self.bytes);
        if let Some(first) = out.get_mut(start) {
            *first = first_byte(delivery.dup, delivery.qos, delivery.retain);
        }
        if let Some(offset) = self.packet_id_offset
            && let Some(packet_id) = delivery.packet_id
            && let Some(rest) = out.get_mut(start + offset..)
            && let Some(target) = rest.first_chunk_mut()
        {
            *target = packet_id.number().to_be_bytes();
        }
    }
}
