//! A single property, and a builder for property lists.

use menzil_model::wire::Writer;

use super::id::{Place, PropertyId, ValueType};
use super::{Properties, check};
use crate::codec::encode::put_field;
use crate::codec::text::TextPolicy;
use crate::codec::violation::Rule;

/// One property.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property<'a> {
    /// A byte that is 0 or 1.
    Flag(PropertyId, bool),
    /// A two-byte integer.
    Short(PropertyId, u16),
    /// A four-byte integer.
    Long(PropertyId, u32),
    /// A variable byte integer, at most 268,435,455.
    Variable(PropertyId, u32),
    /// A UTF-8 string.
    Text(PropertyId, &'a [u8]),
    /// Binary data.
    Binary(PropertyId, &'a [u8]),
    /// A user property.
    User {
        /// The name, in UTF-8.
        name: &'a [u8],
        /// The value, in UTF-8.
        value: &'a [u8],
    },
}

impl Property<'_> {
    /// A CONNECT user property that tells Menzil that the client resends refused messages.
    pub const REPEATS_REFUSED: Property<'static> = Property::User {
        name: b"menzil.repeats_refused",
        value: b"true",
    };

    /// Returns the property's identifier.
    #[inline]
    pub fn id(&self) -> PropertyId {
        match *self {
            Self::Flag(id, _)
            | Self::Short(id, _)
            | Self::Long(id, _)
            | Self::Variable(id, _)
            | Self::Text(id, _)
            | Self::Binary(id, _) => id,
            Self::User { .. } => PropertyId::UserProperty,
        }
    }

    /// Appends the identifier and value. Strings are truncated to 65,535 bytes.
    pub fn write(&self, out: &mut Vec<u8>) {
        debug_assert_eq!(self.kind(), self.id().kind(), "{:?}", self.id());
        out.put_u8(self.id() as u8);
        match *self {
            Self::Flag(_, value) => out.put_u8(u8::from(value)),
            Self::Short(_, value) => out.put_u16(value),
            Self::Long(_, value) => out.put_u32(value),
            Self::Variable(_, value) => out.put_varint(u64::from(value)),
            Self::Text(_, bytes) | Self::Binary(_, bytes) => put_field(out, bytes),
            Self::User { name, value } => {
                put_field(out, name);
                put_field(out, value);
            }
        }
    }

    fn kind(&self) -> ValueType {
        match self {
            Self::Flag(..) => ValueType::Flag,
            Self::Short(..) => ValueType::Short,
            Self::Long(..) => ValueType::Long,
            Self::Variable(..) => ValueType::Variable,
            Self::Text(..) => ValueType::Text,
            Self::Binary(..) => ValueType::Binary,
            Self::User { .. } => ValueType::Pair,
        }
    }
}

/// A builder for the properties of a packet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PropertyList {
    bytes: Vec<u8>,
    /// A bit set of the property identifiers in the list.
    seen: u64,
}

impl PropertyList {
    /// Appends a property.
    pub fn push(&mut self, property: Property<'_>) -> &mut Self {
        property.write(&mut self.bytes);
        self.seen |= property.id().bit();
        self
    }

    /// Removes all properties and keeps the allocation.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.seen = 0;
    }

    /// Borrows the list as [`Properties`] without validation; [`PropertyList::check`] validates it.
    #[inline]
    pub fn as_properties(&self) -> Properties<'_> {
        Properties {
            bytes: &self.bytes,
            seen: self.seen,
        }
    }

    /// Validates the list and borrows it as [`Properties`].
    ///
    /// # Errors
    /// The same as for [`Properties::parse`].
    pub fn check(&self, place: Place, policy: TextPolicy) -> Result<Properties<'_>, Rule> {
        check(&self.bytes, place, policy)
    }
}
