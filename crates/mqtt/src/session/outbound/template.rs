//! Caches the header of a PUBLISH for the next delivery to the same client, which usually differs
//! only in the marked fields.
//!
//! ```text
//! │ type, DUP, QoS, RETAIN │ length │ topic name │ packet identifier │ properties │ payload │
//!   ^^^^^^^^^^^^^^^^^^^^^^   ^^^^^^                ^^^^^^^^^^^^^^^^^                  ^^^^^^^
//! ```
//!
//! A delivery's *notes* hold the topic and the publisher's properties. A *mount point* is a topic
//! prefix that is hidden from the client. A message that is delivered as it is published has an
//! *envelope number*; equal numbers imply the same topic and properties.

use menzil_core::{CopyContent, TopicDelivery};
use menzil_model::wire::{Writer, is_same};

use super::aliases::{Alias, Aliases};
use crate::codec::{Property, PropertyId, Version};

#[derive(Debug, Default)]
pub(super) struct Template {
    /// The [`envelope_number`] of the last delivery that matched.
    envelope: u64,
    topic: Vec<u8>,
    /// The length of the mount point in `topic`.
    mount_point_bytes: usize,
    /// The encoded properties that are forwarded from the publisher.
    forwarded_properties: Vec<u8>,
    subscription_ids: Vec<u32>,
    expiry: Option<u32>,
    has_packet_id: bool,
    /// The variable header: topic name, space for the packet identifier, and properties.
    variable_header: Vec<u8>,
    packet_id_offset: usize,
    /// Whether the header sets a topic alias, in which case it is not reused.
    sets_alias: bool,
}

impl Template {
    /// Rebuilds the template unless it already matches the delivery. The first `mount_point_bytes`
    /// of the topic are omitted.
    #[inline]
    pub(super) fn prepare(
        &mut self,
        delivery: &TopicDelivery<'_>,
        mount_point_bytes: usize,
        version: Version,
        aliases: Option<&mut Aliases>,
    ) {
        if !self.matches(delivery) {
            self.mount_point_bytes = mount_point_bytes;
            self.rebuild(delivery, version, aliases);
        }
    }

    /// Whether the cached header fits the delivery. After a match, further deliveries with the same
    /// envelope number need no comparison of the topic and properties.
    #[inline]
    fn matches(&mut self, delivery: &TopicDelivery<'_>) -> bool {
        let is_reusable = !self.variable_header.is_empty() && !self.sets_alias;
        if !is_reusable || !self.has_same_delivery_fields(delivery) {
            return false;
        }
        let envelope = envelope_number(delivery);
        if envelope == self.envelope && envelope != NO_ENVELOPE_NUMBER {
            return true;
        }
        let notes = delivery.notes();
        if self.topic != notes.topic || !is_same(&self.forwarded_properties, notes.properties) {
            return false;
        }
        self.envelope = envelope;
        true
    }

    /// Compares the fields that can differ between deliveries of one message.
    #[inline]
    fn has_same_delivery_fields(&self, delivery: &TopicDelivery<'_>) -> bool {
        self.has_packet_id == (delivery.qos > 0)
            && self.expiry == delivery.expiry
            && is_same(&self.subscription_ids, delivery.ids)
    }

    fn rebuild(
        &mut self,
        delivery: &TopicDelivery<'_>,
        version: Version,
        aliases: Option<&mut Aliases>,
    ) {
        let notes = delivery.notes();
        self.topic.clear();
        self.topic.extend_from_slice(notes.topic);
        self.forwarded_properties.clear();
        self.forwarded_properties
            .extend_from_slice(notes.properties);
        self.subscription_ids.clear();
        self.subscription_ids.extend_from_slice(delivery.ids);
        self.expiry = delivery.expiry;
        self.has_packet_id = delivery.qos > 0;
        self.envelope = envelope_number(delivery);
        self.encode_variable_header(
            version,
            aliases.and_then(|aliases| aliases.get_or_assign(notes.topic)),
        );
    }

    fn encode_variable_header(&mut self, version: Version, alias: Option<Alias>) {
        let visible_topic = self.topic.get(self.mount_point_bytes..).unwrap_or_default();
        let topic = match alias {
            Some(Alias::Known(_)) => &[],
            Some(Alias::New(_)) | None => visible_topic,
        };
        self.sets_alias = matches!(alias, Some(Alias::New(_)));

        let variable_header = &mut self.variable_header;
        variable_header.clear();
        put_field(variable_header, topic);
        self.packet_id_offset = variable_header.len();
        if self.has_packet_id {
            // This reserves the space for the packet identifier, which `write` fills in.
            variable_header.put_u16(0);
        }
        if !version.is_5() {
            return;
        }

        // The forwarded properties go between the subscription identifiers and the other properties
        // that the server adds.
        let mut server_properties = Vec::new();
        for id in &self.subscription_ids {
            Property::Variable(PropertyId::SubscriptionIdentifier, *id)
                .write(&mut server_properties);
        }
        let forwarded_offset = server_properties.len();
        if let Some(expiry) = self.expiry {
            Property::Long(PropertyId::MessageExpiryInterval, expiry).write(&mut server_properties);
        }
        if let Some(Alias::New(alias) | Alias::Known(alias)) = alias {
            Property::Short(PropertyId::TopicAlias, alias).write(&mut server_properties);
        }
        let (before, after) = server_properties.split_at(forwarded_offset);
        variable_header
            .put_varint((server_properties.len() + self.forwarded_properties.len()) as u64);
        for part in [before, &self.forwarded_properties, after] {
            variable_header.put(part);
        }
    }

    /// Returns the packet size for a payload of `payload_bytes` bytes.
    #[inline]
    pub(super) fn packet_bytes(&self, payload_bytes: usize) -> usize {
        let remaining = self.variable_header.len() + payload_bytes;
        // The fixed header is one byte, followed by the remaining length with seven bits per byte.
        let length = match remaining {
            0..0x80 => 1,
            0x80..0x4000 => 2,
            0x4000..0x20_0000 => 3,
            _ => 4,
        };
        1 + length + remaining
    }

    /// Appends the packet up to its payload.
    #[inline]
    pub(super) fn write(
        &mut self,
        delivery: &TopicDelivery<'_>,
        payload_bytes: usize,
        out: &mut Vec<u8>,
    ) {
        if self.has_packet_id
            && let Some(target) = self
                .variable_header
                .get_mut(self.packet_id_offset..self.packet_id_offset + size_of::<u16>())
        {
            target.copy_from_slice(&delivery.packet_id.to_be_bytes());
        }
        let dup = delivery.dup && delivery.qos > 0;
        let first_byte = PUBLISH
            | u8::from(dup) << DUP_SHIFT
            | delivery.qos << QOS_SHIFT
            | u8::from(delivery.retain);
        out.put_u8(first_byte);
        out.put_varint((self.variable_header.len() + payload_bytes) as u64);
        out.put(&self.variable_header);
    }

    /// Undoes a new topic alias if the prepared packet will not be sent.
    pub(super) fn undo_new_alias(&mut self, aliases: Option<&mut Aliases>) {
        if self.sets_alias
            && let Some(aliases) = aliases
        {
            aliases.remove_newest(&self.topic);
        }
    }
}

/// Returns a number that is equal only for messages with the same topic and properties. A stored
/// message has none, so its fields must be compared.
#[inline]
fn envelope_number(delivery: &TopicDelivery<'_>) -> u64 {
    match delivery.content {
        CopyContent::Passing { envelope, .. } => envelope,
        CopyContent::Stored(_) => NO_ENVELOPE_NUMBER,
    }
}

fn put_field(out: &mut Vec<u8>, bytes: &[u8]) {
    let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.put_u16(length);
    out.put(bytes.get(..usize::from(length)).unwrap_or(bytes));
}

const NO_ENVELOPE_NUMBER: u64 = 0;

// The layout of the first byte of a PUBLISH (§3.3.1).
const PUBLISH: u8 = 0x30;
const DUP_SHIFT: u8 = 3;
const QOS_SHIFT: u8 = 1;
