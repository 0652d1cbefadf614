//! The encoding of the values in a handoff, which is the state that a leader sends to its
//! successor.
//!
//! ```text
//! number := varint        struct := its fields, in the order of its `wire_struct!`
//! list   := count item*   option := 0 | 1 value        bytes := length:u32 byte*
//! ```
//!
//! Every value takes at least one byte, so a list cannot allocate more items than it has bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use menzil_model::fact::{MessageKey, SeenKey, Shift};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{ChannelId, ConnectionId, DeliveryTag, Name, QueueId, Sequence, Table};

use crate::api::ChannelKey;
use crate::api::mqtt::ordered::{OrderedRule, OrderedRules, Target};
use crate::api::resume::{
    ClientId, Progress, put_list, put_numbers, read_list, read_name, read_numbers,
};
use crate::delivery::{AckTimeout, ConsumerId, Settlement};
use crate::headers::DeadLetterReason;
use crate::mqtt::{Options, RetainedDeliveryCursor, SharedMessageAssignment, TopicRights};
use crate::queue::{HandoffEntry, Placement, RecoveredWatermarks};
use crate::shard::publish::forwarded::MovedWindow;
use crate::stream::ConsumerOffsetTracker;

/// A value that a handoff can contain.
pub(super) trait HandoffCodec: Sized {
    fn write(&self, out: &mut Vec<u8>);

    /// Decodes a value that [`HandoffCodec::write`] encoded. Returns `None` if the input is
    /// malformed.
    fn read(reader: &mut Reader<'_>) -> Option<Self>;
}

/// Implements [`HandoffCodec`] for structs, from the list of all their fields.
macro_rules! wire_struct {
    ($($name:ident { $($field:ident),+ $(,)? })+) => {$(
        impl HandoffCodec for $name {
            fn write(&self, out: &mut Vec<u8>) {
                $(HandoffCodec::write(&self.$field, out);)+
            }

            fn read(reader: &mut Reader<'_>) -> Option<Self> {
                Some(Self { $($field: HandoffCodec::read(reader)?),+ })
            }
        }
    )+};
}

pub(super) use wire_struct;

/// Implements [`HandoffCodec`] for tuple structs with one field.
macro_rules! wire_newtype {
    ($($name:ident),+) => {$(
        impl HandoffCodec for $name {
            fn write(&self, out: &mut Vec<u8>) {
                self.0.write(out);
            }

            fn read(reader: &mut Reader<'_>) -> Option<Self> {
                HandoffCodec::read(reader).map(Self)
            }
        }
    )+};
}

/// Implements [`HandoffCodec`] for unsigned integers of at most 64 bits.
macro_rules! wire_number {
    ($($name:ty),+) => {$(
        impl HandoffCodec for $name {
            fn write(&self, out: &mut Vec<u8>) {
                out.put_varint(u64::try_from(*self).unwrap_or(u64::MAX));
            }

            fn read(reader: &mut Reader<'_>) -> Option<Self> {
                reader.varint().ok()?.try_into().ok()
            }
        }
    )+};
}

/// Implements [`HandoffCodec`] for an enum without fields, from the number of each variant.
macro_rules! wire_enum {
    ($name:ident { $($variant:ident = $number:literal),+ }) => {
        impl HandoffCodec for $name {
            fn write(&self, out: &mut Vec<u8>) {
                out.put_u8(match self { $(Self::$variant => $number),+ });
            }

            fn read(reader: &mut Reader<'_>) -> Option<Self> {
                match reader.u8().ok()? {
                    $($number => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }
    };
}

wire_number!(u8, u16, u32, u64, usize);
wire_newtype!(
    ConnectionId,
    ConsumerId,
    DeliveryTag,
    Options,
    QueueId,
    Sequence
);
wire_enum!(Settlement { Acknowledge = 0, Reject = 1, Requeue = 2, Fail = 3, Release = 4 });
wire_enum!(DeadLetterReason { Expired = 0, Rejected = 1, MaxLength = 2, DeliveryLimit = 3 });

wire_struct! {
    ChannelKey { connection, channel }
    ClientId { node, number }
    ConsumerOffsetTracker {
        name, unacked, lowest_requeued, resume_offset, has_changed, is_new, is_resumed,
    }
    HandoffEntry {
        sequence, placement, redelivered, failed_count, acquired_count, group, message_position,
        expires_at,
    }
    MovedWindow { link, capacity, ids }
    OrderedRule { target, allows }
    OrderedRules { send, receive, subscribe, unsubscribe }
    RecoveredWatermarks { below, sent_bits, end }
    RetainedDeliveryCursor { options, resume_after }
    SeenKey { key, at }
    SharedMessageAssignment { group, group_sequence, durable }
    Shift { from, by }
    TopicRights { read, write, denied, ordered }
}

impl HandoffCodec for bool {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_u8(u8::from(*self));
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(reader.u8().ok()? != 0)
    }
}

impl HandoffCodec for i64 {
    fn write(&self, out: &mut Vec<u8>) {
        self.cast_unsigned().write(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        u64::read(reader).map(u64::cast_signed)
    }
}

impl HandoffCodec for ChannelId {
    fn write(&self, out: &mut Vec<u8>) {
        self.number().write(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Self::new(HandoffCodec::read(reader)?)
    }
}

impl HandoffCodec for MessageKey {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_be_bytes());
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let bytes = reader.bytes(size_of::<u128>()).ok()?;
        Some(Self(u128::from_be_bytes(bytes.try_into().ok()?)))
    }
}

impl HandoffCodec for Name {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_short_string(self.as_bytes());
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        read_name(reader)
    }
}

impl HandoffCodec for Bytes {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_long_string(self);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        reader.long_string().ok().map(Self::copy_from_slice)
    }
}

impl HandoffCodec for Table {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_long_string(self.as_bytes());
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Self::copy_from(reader.long_string().ok()?).ok()
    }
}

impl<T: HandoffCodec> HandoffCodec for Box<T> {
    fn write(&self, out: &mut Vec<u8>) {
        T::write(self, out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        T::read(reader).map(Self::new)
    }
}

impl<T: HandoffCodec> HandoffCodec for Option<T> {
    fn write(&self, out: &mut Vec<u8>) {
        self.is_some().write(out);
        if let Some(value) = self {
            value.write(out);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        if bool::read(reader)? {
            T::read(reader).map(Some)
        } else {
            Some(None)
        }
    }
}

impl<A: HandoffCodec, B: HandoffCodec> HandoffCodec for (A, B) {
    fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
        self.1.write(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some((A::read(reader)?, B::read(reader)?))
    }
}

impl<T: HandoffCodec> HandoffCodec for Range<T> {
    fn write(&self, out: &mut Vec<u8>) {
        self.start.write(out);
        self.end.write(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(T::read(reader)?..T::read(reader)?)
    }
}

impl<T: HandoffCodec> HandoffCodec for Vec<T> {
    fn write(&self, out: &mut Vec<u8>) {
        put_list(self, T::write, out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        read_list(reader, T::read)
    }
}

impl<T: HandoffCodec + Ord> HandoffCodec for BTreeSet<T> {
    fn write(&self, out: &mut Vec<u8>) {
        self.len().write(out);
        for item in self {
            item.write(out);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Vec::<T>::read(reader).map(Self::from_iter)
    }
}

impl<K: HandoffCodec + Ord, V: HandoffCodec> HandoffCodec for BTreeMap<K, V> {
    fn write(&self, out: &mut Vec<u8>) {
        self.len().write(out);
        for (key, value) in self {
            key.write(out);
            value.write(out);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Vec::<(K, V)>::read(reader).map(Self::from_iter)
    }
}

impl HandoffCodec for Progress {
    fn write(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Self::decode(reader)
    }
}

impl HandoffCodec for AckTimeout {
    fn write(&self, out: &mut Vec<u8>) {
        self.timeout_ms().write(out);
        put_list(
            &self.buckets(),
            |bucket, out| put_numbers(*bucket, out),
            out,
        );
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let timeout_ms = u64::read(reader)?;
        let buckets = read_list(reader, read_numbers)?;
        Some(Self::with_buckets(timeout_ms, buckets))
    }
}

impl HandoffCodec for Placement {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Ready => out.put_u8(0),
            Self::Unacked => out.put_u8(1),
            Self::Delayed(due_at) => {
                out.put_u8(2);
                out.put_varint(*due_at);
            }
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        match reader.u8().ok()? {
            0 => Some(Self::Ready),
            1 => Some(Self::Unacked),
            2 => HandoffCodec::read(reader).map(Self::Delayed),
            _ => None,
        }
    }
}

impl HandoffCodec for Target {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Pattern(text) => (0_u8, text.clone()).write(out),
            Self::Literal(text) => (1_u8, text.clone()).write(out),
            Self::Wildcards => out.put_u8(2),
            Self::All => out.put_u8(3),
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        match reader.u8().ok()? {
            0 => HandoffCodec::read(reader).map(Self::Pattern),
            1 => HandoffCodec::read(reader).map(Self::Literal),
            2 => Some(Self::Wildcards),
            3 => Some(Self::All),
            _ => None,
        }
    }
}
