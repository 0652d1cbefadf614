//! The publisher of a retained message, whose rights are checked again for each new subscription.
//!
//! The journal stores it in a [`Fact::Catalogued`] that follows the message's [`Fact::Retained`]. The key is
//! the publisher's encoded owner. The value is its client identifier, after its length, and the topic.

use std::fmt::Debug;

use bytes::Bytes;
use menzil_model::fact::RETAINED_SOURCE_SECTION;
use menzil_model::wire::{Reader, Writer};
use menzil_model::{Fact, Name};

use super::SessionOwner;

/// The approximate size of a source without its texts, in memory or in a checkpoint.
const OVERHEAD_BYTES: usize = 64;

/// The client that published a retained message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedSource {
    /// The client identifier.
    pub client_id: Bytes,
    /// The owner of its session and its listener, as [`SessionOwner::encode_with_listener`] returns them.
    pub user: Name,
}

/// Applies the present topic rules to the publishers of retained messages.
pub trait RetainedSourceCheck: Debug + Send + Sync {
    /// Whether the client may still publish to the topic.
    fn may_publish(&self, source: &RetainedSource, topic: &[u8]) -> bool;
}

impl RetainedSource {
    /// The user or anonymous client.
    pub fn owner(&self) -> SessionOwner {
        SessionOwner::decode(&self.user)
    }

    /// The listener whose own rules apply, or the empty name for the common rules.
    pub fn listener(&self) -> Name {
        SessionOwner::decode_listener(&self.user)
    }

    pub(crate) fn size_bytes(&self, topic: &[u8]) -> u64 {
        (OVERHEAD_BYTES + self.client_id.len() + self.user.as_bytes().len() + topic.len()) as u64
    }

    pub(crate) fn to_fact(&self, topic: &[u8]) -> Fact {
        let mut value = Vec::new();
        value.put_varint(self.client_id.len() as u64);
        value.put(&self.client_id);
        value.put(topic);
        Fact::Catalogued {
            section: Name::from(RETAINED_SOURCE_SECTION),
            key: vec![self.user.clone()],
            value: Some(value.into()),
        }
    }

    /// Decodes the source and the topic of [`Self::to_fact`]. Returns `None` for any other section.
    pub(crate) fn from_metadata<'a>(
        section: &Name,
        key: &[Name],
        value: Option<&'a [u8]>,
    ) -> Option<(Self, &'a [u8])> {
        if section.as_bytes() != RETAINED_SOURCE_SECTION.as_bytes() {
            return None;
        }
        let mut reader = Reader::new(value?);
        let length = usize::try_from(reader.varint().ok()?).ok()?;
        let source = Self {
            client_id: Bytes::copy_from_slice(reader.bytes(length).ok()?),
            user: key.first()?.clone(),
        };
        Some((source, reader.rest()))
    }
}
