//! SUBSCRIBE and UNSUBSCRIBE (§3.8, §3.10).

use menzil_model::wire::{Reader, Writer};

use super::decode::{Rules, read_bytes, read_field, read_packet_id, read_properties, read_u8};
use super::encode::put_field;
use super::packet::{PacketId, Version};
use super::property::{Place, Properties};
use super::publish::Qos;
use super::text::TextPolicy;
use super::topic::TopicFilter;
use super::violation::Rule;

// The layout of the subscription options byte (§3.8.3.1).
const QOS_MASK: u8 = 0b0011;
const NO_LOCAL: u8 = 0b0100;
const RETAIN_AS_PUBLISHED: u8 = 0b1000;
const RETAIN_HANDLING_SHIFT: u8 = 4;

/// SUBSCRIBE (§3.8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscribe<'a> {
    /// The packet identifier, which SUBACK repeats.
    pub packet_id: PacketId,
    /// The properties; empty before 5.0.
    pub properties: Properties<'a>,
    /// The subscriptions; at least one.
    pub subscriptions: Subscriptions<'a>,
}

/// UNSUBSCRIBE (§3.10).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unsubscribe<'a> {
    /// The packet identifier, which UNSUBACK repeats.
    pub packet_id: PacketId,
    /// The properties; empty before 5.0.
    pub properties: Properties<'a>,
    /// The topic filters; at least one.
    pub filters: Filters<'a>,
}

/// A topic filter with its subscription options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscription<'a> {
    /// The topic filter.
    pub filter: TopicFilter<'a>,
    /// The subscription options.
    pub options: SubscriptionOptions,
}

impl Subscription<'_> {
    /// Appends the subscription in SUBSCRIBE format. Before 5.0 the only option is the QoS.
    pub fn write(&self, version: Version, out: &mut Vec<u8>) {
        put_field(out, self.filter.as_bytes());
        out.put_u8(if version.is_5() {
            self.options.to_byte()
        } else {
            self.options.qos.number()
        });
    }
}

/// Subscription options (§3.8.3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriptionOptions {
    /// The maximum QoS of delivered messages.
    pub qos: Qos,
    /// Do not deliver messages that this client published.
    pub no_local: bool,
    /// Whether deliveries keep the RETAIN flag with which the message was published.
    pub retain_as_published: bool,
    /// Whether retained messages are sent on subscribing.
    pub retain_handling: RetainHandling,
}

/// Whether retained messages are sent when a subscription is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum RetainHandling {
    /// Always send retained messages.
    Send = 0,
    /// Send retained messages only if the subscription is new.
    SendIfNew = 1,
    /// Do not send retained messages.
    Keep = 2,
}

impl SubscriptionOptions {
    /// Creates options with only a QoS, as in MQTT 3.1.1.
    #[inline]
    pub fn of(qos: Qos) -> Self {
        Self {
            qos,
            no_local: false,
            retain_as_published: false,
            retain_handling: RetainHandling::Send,
        }
    }

    /// Parses the subscription options byte.
    ///
    /// # Errors
    /// A reserved bit is set, or the QoS or retain handling is 3 (MQTT-3.8.3-5; MQTT 3.1.1
    /// MQTT-3-8.3-4).
    pub fn from_byte(byte: u8, version: Version) -> Result<Self, Rule> {
        let reserved = if version.is_5() {
            0b1100_0000
        } else {
            0b1111_1100
        };
        let qos = Qos::new(byte & QOS_MASK).ok_or(Rule::SubscriptionOptions)?;
        let retain_handling = match (byte >> RETAIN_HANDLING_SHIFT) & 0b11 {
            0 => RetainHandling::Send,
            1 => RetainHandling::SendIfNew,
            2 => RetainHandling::Keep,
            _ => return Err(Rule::SubscriptionOptions),
        };
        if byte & reserved != 0 {
            return Err(Rule::SubscriptionOptions);
        }
        Ok(Self {
            qos,
            no_local: byte & NO_LOCAL != 0,
            retain_as_published: byte & RETAIN_AS_PUBLISHED != 0,
            retain_handling,
        })
    }

    /// Encodes the subscription options byte of 5.0.
    pub fn to_byte(self) -> u8 {
        let mut byte = self.qos.number() | (self.retain_handling as u8) << RETAIN_HANDLING_SHIFT;
        if self.no_local {
            byte |= NO_LOCAL;
        }
        if self.retain_as_published {
            byte |= RETAIN_AS_PUBLISHED;
        }
        byte
    }
}

/// Validated subscriptions in their encoded form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscriptions<'a> {
    bytes: &'a [u8],
    count: usize,
    version: Version,
}

impl<'a> Subscriptions<'a> {
    /// Validates the payload of a SUBSCRIBE.
    ///
    /// # Errors
    /// The list is empty (MQTT-3.8.3-2), or a subscription is invalid.
    pub fn parse(bytes: &'a [u8], version: Version, rules: &Rules) -> Result<Self, Rule> {
        let mut reader = Reader::new(bytes);
        let mut count = 0;
        while !reader.is_empty() {
            read_subscription(&mut reader, version, rules.text, rules.topic_levels_max)?;
            count += 1;
        }
        if count == 0 {
            return Err(Rule::NoFilters);
        }
        Ok(Self {
            bytes,
            count,
            version,
        })
    }

    /// Returns the number of subscriptions, at least 1.
    #[inline]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Iterates over the subscriptions in order.
    pub fn iter(&self) -> impl Iterator<Item = Subscription<'a>> + Clone + use<'a> {
        let mut reader = Reader::new(self.bytes);
        let version = self.version;
        std::iter::from_fn(move || {
            // `parse` has already validated the filters, so no limits are applied here.
            read_subscription(&mut reader, version, TextPolicy::Any, u16::MAX).ok()
        })
    }

    /// Returns the encoded subscriptions.
    #[inline]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }
}

fn read_subscription<'a>(
    reader: &mut Reader<'a>,
    version: Version,
    policy: TextPolicy,
    levels_max: u16,
) -> Result<Subscription<'a>, Rule> {
    let filter = read_field(reader)?;
    let options = read_u8(reader)?;
    let filter = TopicFilter::parse(filter, policy, levels_max)?;
    let options = SubscriptionOptions::from_byte(options, version)?;
    if options.no_local && filter.group().is_some() {
        return Err(Rule::SharedNoLocal);
    }
    Ok(Subscription { filter, options })
}

/// Validated topic filters in their encoded form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filters<'a> {
    bytes: &'a [u8],
    count: usize,
}

impl<'a> Filters<'a> {
    /// Validates the payload of an UNSUBSCRIBE.
    ///
    /// # Errors
    /// The list is empty (MQTT-3.10.3-2), or a filter is invalid.
    pub fn parse(bytes: &'a [u8], rules: &Rules) -> Result<Self, Rule> {
        let mut reader = Reader::new(bytes);
        let mut count = 0;
        while !reader.is_empty() {
            let filter = read_field(&mut reader)?;
            TopicFilter::parse(filter, rules.text, rules.topic_levels_max)?;
            count += 1;
        }
        if count == 0 {
            return Err(Rule::NoFilters);
        }
        Ok(Self { bytes, count })
    }

    /// Returns the number of filters, at least 1.
    #[inline]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Iterates over the filters in order.
    pub fn iter(&self) -> impl Iterator<Item = TopicFilter<'a>> + Clone + use<'a> {
        let mut reader = Reader::new(self.bytes);
        std::iter::from_fn(move || {
            let filter = read_field(&mut reader).ok()?;
            // `parse` has already validated the filters, so no limits are applied here.
            TopicFilter::parse(filter, TextPolicy::Any, u16::MAX).ok()
        })
    }

    /// Returns the encoded filters.
    #[inline]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }
}

pub(super) fn read_subscribe<'a>(
    reader: &mut Reader<'a>,
    version: Version,
    rules: &Rules,
) -> Result<Subscribe<'a>, Rule> {
    let packet_id = read_packet_id(reader)?;
    let properties = read_properties(reader, Place::Subscribe, version, rules)?;
    let bytes = read_bytes(reader, reader.rest().len())?;
    Ok(Subscribe {
        packet_id,
        properties,
        subscriptions: Subscriptions::parse(bytes, version, rules)?,
    })
}

pub(super) fn read_unsubscribe<'a>(
    reader: &mut Reader<'a>,
    version: Version,
    rules: &Rules,
) -> Result<Unsubscribe<'a>, Rule> {
    let packet_id = read_packet_id(reader)?;
    let properties = read_properties(reader, Place::Unsubscribe, version, rules)?;
    let bytes = read_bytes(reader, reader.rest().len())?;
    Ok(Unsubscribe {
        packet_id,
        properties,
        filters: Filters::parse(bytes, rules)?,
    })
}
