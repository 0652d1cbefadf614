//! MQTT 5.0 properties (§2.2.2).
//!
//! Properties stay in their encoded form. They are validated once, and each lookup scans them
//! again. This is cheap because most packets have none, and it preserves order and duplicates.

mod check;
mod id;
mod list;

use menzil_model::wire::Reader;

use super::header::read_integer;
use super::text::TextPolicy;
use super::violation::Rule;

pub(super) use check::check;
use id::ValueType;
pub use id::{Place, PropertyId};
pub use list::{Property, PropertyList};

/// Validated properties of a packet. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Properties<'a> {
    bytes: &'a [u8],
    /// A bit set of the property identifiers present.
    seen: u64,
}

impl<'a> Properties<'a> {
    /// An empty set of properties.
    pub const EMPTY: Self = Self {
        bytes: &[],
        seen: 0,
    };

    /// Validates encoded properties, given without their length prefix.
    ///
    /// # Errors
    /// A property is malformed or not allowed in `place`.
    pub fn parse(bytes: &'a [u8], place: Place, policy: TextPolicy) -> Result<Self, Rule> {
        check(bytes, place, policy)
    }

    /// Returns the encoded properties without their length prefix.
    #[inline]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Whether there are no properties.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Whether the property is present.
    #[inline]
    pub fn has(&self, id: PropertyId) -> bool {
        self.seen & id.bit() != 0
    }

    /// Iterates over all properties in order, including duplicates.
    #[inline]
    pub fn iter(&self) -> PropertiesIter<'a> {
        PropertiesIter {
            rest: Reader::new(self.bytes),
        }
    }

    /// Returns the first property with this identifier.
    pub fn find(&self, id: PropertyId) -> Option<Property<'a>> {
        if !self.has(id) {
            return None;
        }
        self.iter().find(|property| property.id() == id)
    }

    /// Returns the value of a numeric property (0 or 1 for a Boolean), or `None` if the property is
    /// absent or not numeric.
    pub fn number(&self, id: PropertyId) -> Option<u32> {
        match self.find(id)? {
            Property::Flag(_, value) => Some(u32::from(value)),
            Property::Short(_, value) => Some(u32::from(value)),
            Property::Long(_, value) | Property::Variable(_, value) => Some(value),
            Property::Text(..) | Property::Binary(..) | Property::User { .. } => None,
        }
    }

    /// Returns the value of a string or binary property.
    pub fn bytes(&self, id: PropertyId) -> Option<&'a [u8]> {
        match self.find(id)? {
            Property::Text(_, value) | Property::Binary(_, value) => Some(value),
            Property::Flag(..)
            | Property::Short(..)
            | Property::Long(..)
            | Property::Variable(..)
            | Property::User { .. } => None,
        }
    }

    /// Names and values of the user properties, in order, with duplicates.
    pub fn user(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        // Avoid scanning the properties if none of them is a user property.
        let properties = if self.has(PropertyId::UserProperty) {
            self.iter()
        } else {
            Self::EMPTY.iter()
        };
        properties.filter_map(|property| match property {
            Property::User { name, value } => Some((name, value)),
            Property::Flag(..)
            | Property::Short(..)
            | Property::Long(..)
            | Property::Variable(..)
            | Property::Text(..)
            | Property::Binary(..) => None,
        })
    }

    /// Appends the properties that are forwarded to subscribers (§3.3.2.3). This excludes the
    /// message expiry, which is recomputed, the topic alias, subscription identifiers and the will
    /// delay.
    pub fn write_forwarded(&self, out: &mut Vec<u8>) {
        if self.seen & NOT_FORWARDED == 0 {
            out.extend_from_slice(self.bytes);
            return;
        }
        for property in self {
            if property.id().bit() & NOT_FORWARDED == 0 {
                property.write(out);
            }
        }
    }
}

impl<'a> IntoIterator for &Properties<'a> {
    type Item = Property<'a>;
    type IntoIter = PropertiesIter<'a>;

    fn into_iter(self) -> PropertiesIter<'a> {
        self.iter()
    }
}

/// The properties that [`Properties::write_forwarded`] omits.
const NOT_FORWARDED: u64 = PropertyId::MessageExpiryInterval.bit()
    | PropertyId::TopicAlias.bit()
    | PropertyId::SubscriptionIdentifier.bit()
    | PropertyId::WillDelayInterval.bit();

/// An iterator over [`Properties`].
#[derive(Clone, Debug)]
pub struct PropertiesIter<'a> {
    rest: Reader<'a>,
}

impl<'a> Iterator for PropertiesIter<'a> {
    type Item = Property<'a>;

    fn next(&mut self) -> Option<Property<'a>> {
        let id = PropertyId::new(read_integer(&mut self.rest).ok()?)?;
        let rest = &mut self.rest;
        Some(match id.kind() {
            ValueType::Flag => Property::Flag(id, rest.u8().ok()? != 0),
            ValueType::Short => Property::Short(id, rest.u16().ok()?),
            ValueType::Long => Property::Long(id, rest.u32().ok()?),
            ValueType::Variable => Property::Variable(id, read_integer(rest).ok()?),
            ValueType::Text => Property::Text(id, read_field(rest)?),
            ValueType::Binary => Property::Binary(id, read_field(rest)?),
            ValueType::Pair => Property::User {
                name: read_field(rest)?,
                value: read_field(rest)?,
            },
        })
    }
}

/// Reads a length-prefixed string or binary field (§1.5.4, §1.5.6).
#[inline]
fn read_field<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let length = reader.u16().ok()?;
    reader.bytes(usize::from(length)).ok()
}
