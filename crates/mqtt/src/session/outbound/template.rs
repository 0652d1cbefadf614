//! Caches the header of a PUBLISH for the next delivery to the same client, which usually differs
//! only in the marked fields.
//!
//! ```text
//! │ type, DUP, QoS, RETAIN │ length │ topic name │ packet identifier │ properties │ payload │
//!   ^^^^^^^^^^^^^^^^^^^^^^   ^^^^^^                ^^^^^^^^^^^^^^^^^                  ^^^^^^^
//! ```
//!
//! A *copy* is one subscriber's delivery of a message, and its *notes* hold the
//! topic and the publisher's properties. A *mount point* is a topic prefix that is hidden from the
//! client.

use menzil_core::{CopyContent, TopicDelivery};
use menzil_model::wire::{Writer, is_same};

use super::aliases::{Alias, Aliases};
use crate::codec::{Property, PropertyId, Version};

#[derive(Debug, Default)]
pub(super) struct Template {
    /// A number that is equal only for messages with the same topic and properties, from
    /// [`CopyContent::Passing`]. It is 0 for a stored message, whose fields must be compared.
    envelope: u64,
    topic: Vec<u8>,
    /// The length of the mount point in `topic`.
    mount_point_bytes: usize,
    /// The encoded properties that are forwarded from the publisher.
    forwarded: Vec<u8>,
    subscription_ids: Vec<u32>,
    expiry: Option<u32>,
    has_packet_id: bool,
    /// The variable header: topic name, space for the packet identifier, and properties.
    head: Vec<u8>,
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
        copy: &TopicDelivery<'_>,
        mount_point_bytes: usize,
        version: Version,
        aliases: Option<&mut Aliases>,
    ) {
        if !self.matches(copy) {
            self.mount_point_bytes = mount_point_bytes;
            self.rebuild(copy, version, aliases);
        }
    }

    /// Whether the cached header fits the delivery. After a match, further deliveries with the same
    /// envelope number need no comparison of the topic and properties.
    #[inline]
    fn matches(&mut self, copy: &TopicDelivery<'_>) -> bool {
        if self.head.is_empty()
            || self.sets_alias
            || self.has_packet_id != (copy.qos > 0)
            || self.expiry != copy.expiry
            || !is_same(&self.subscription_ids, copy.ids)
        {
            return false;
        }
        let envelope = match copy.content {
            CopyContent::Passing { envelope, .. } => envelope,
            CopyContent::Stored(_) => 0,
        };
        if envelope == self.envelope && envelope != 0 {
            return true;
        }
        let notes = copy.notes();
        if self.topic != notes.topic || !is_same(&self.forwarded, notes.properties) {
            return false;
        }
        self.envelope = envelope;
        true
    }

    fn rebuild(
        &mut self,
        copy: &TopicDelivery<'_>,
        version: Version,
        aliases: Option<&mut Aliases>,
    ) {
        let notes = copy.notes();
        self.topic.clear();
        self.topic.extend_from_slice(notes.topic);
        self.forwarded.clear();
        self.forwarded.extend_from_slice(notes.properties);
        self.subscription_ids.clear();
        self.subscription_ids.extend_from_slice(copy.ids);
        self.expiry = copy.expiry;
        self.has_packet_id = copy.qos > 0;
        self.envelope = match copy.content {
            CopyContent::Passing { envelope, .. } => envelope,
            CopyContent::Stored(_) => 0,
        };
        self.encode_head(
            version,
            aliases.and_then(|aliases| aliases.get_or_assign(notes.topic)),
        );
    }

    fn encode_head(&mut self, version: Version, alias: Option<Alias>) {
        let visible = self.topic.get(self.mount_point_bytes..).unwrap_or_default();
        let topic = match alias {
            Some(Alias::Known(_)) => &[],
            Some(Alias::New(_)) | None => visible,
        };
        self.sets_alias = matches!(alias, Some(Alias::New(_)));

        let head = &mut self.head;
        head.clear();
        put_field(head, topic);
        self.packet_id_offset = head.len();
        if self.has_packet_id {
            // This reserves the space for the packet identifier, which `write` fills in.
            head.put_u16(0);
        }
        if !version.is_5() {
            return;
        }

        // The forwarded properties go between the subscription identifiers and the other properties
        // that the server adds.
        let mut added = Vec::new();
        for id in &self.subscription_ids {
            Property::Variable(PropertyId::SubscriptionIdentifier, *id).write(&mut added);
        }
        let forwarded_at = added.len();
        if let Some(expiry) = self.expiry {
            Property::Long(PropertyId::MessageExpiryInterval, expiry).write(&mut added);
        }
        if let Some(Alias::New(alias) | Alias::Known(alias)) = alias {
            Property::Short(PropertyId::TopicAlias, alias).write(&mut added);
        }
        let (before, after) = added.split_at(forwarded_at);
        head.put_varint((added.len() + self.forwarded.len()) as u64);
        for part in [before, &self.forwarded, after] {
            head.put(part);
        }
    }

    /// Returns the packet size for a payload of `payload_bytes` bytes.
    #[inline]
    pub(super) fn packet_bytes(&self, payload_bytes: usize) -> usize {
        let remaining = self.head.len() + payload_bytes;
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
        copy: &TopicDelivery<'_>,
        payload_bytes: usize,
        out: &mut Vec<u8>,
    ) {
        if self.has_packet_id
            && let Some(target) = self
                .head
                .get_mut(self.packet_id_offset..self.packet_id_offset + 2)
        {
            target.copy_from_slice(&copy.packet_id.to_be_bytes());
        }
        let dup = copy.dup && copy.qos > 0;
        let first = PUBLISH | u8::from(dup) << 3 | copy.qos << 1 | u8::from(copy.retain);
        out.put_u8(first);
        out.put_varint((self.head.len() + payload_bytes) as u64);
        out.put(&self.head);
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

fn put_field(out: &mut Vec<u8>, bytes: &[u8]) {
    let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.put_u16(length);
    out.put(bytes.get(..usize::from(length)).unwrap_or(bytes));
}

const PUBLISH: u8 = 0x30;
