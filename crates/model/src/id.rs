//! Numeric identifiers of shards, queues, exchanges, connections and journal records.
//!
//! The id of a stored object is never reused within a data directory. A *fact* (the content of a
//! journal record) therefore identifies its object even after that object has been deleted.
//!
//! The top two bits of a queue id distinguish ordinary queues from two kinds of hidden queue. A
//! *store* holds the messages that an exchange retains or delays. A *backlog* holds messages until
//! they are written to a *collection*, which is a set of documents in a database.
//!
//! ```text
//! bit 63  bit 62  other bits
//!   0       0     queue number   an ordinary queue
//!   0       1     queue number   a backlog
//!   1       0     exchange id    a store of retained messages
//!   1       1     exchange id    a store of delayed messages
//! ```

use std::fmt;
use std::num::NonZeroU16;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id! {
    /// Identifies a shard: one virtual host's state, and the unit of concurrency and replication.
    ShardId(u32)
}
id! {
    /// Identifies a queue. The id of a deleted queue is never reused.
    QueueId(u64)
}
id! {
    /// Identifies an exchange. The id of a deleted exchange is never reused.
    ExchangeId(u64)
}
id! {
    /// Identifies a client connection. An id is never reused while the process runs.
    ConnectionId(u64)
}

impl ConnectionId {
    /// Whether the HTTP API opened this connection inside the process. The ids of such connections
    /// count down from `u64::MAX`, and the ids of network connections count up from 1.
    pub fn is_in_process(self) -> bool {
        self.0 > u64::MAX / 2
    }
}

id! {
    /// AMQP 0-9-1 delivery tag: counts deliveries of one channel from 1 (§1.8.3.13).
    DeliveryTag(u64)
}
id! {
    /// The position of a message in its queue's order. Sequences start at 1 and may have gaps.
    Sequence(u64)
}

/// Why an exchange stores messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StorePurpose {
    /// The exchange keeps messages to replay them to later bindings.
    Retention,
    /// The exchange holds messages until their delay ends.
    Delay,
}

impl ShardId {
    /// The shard for node-wide definitions, such as users. Shards of virtual hosts start at 1.
    pub const CATALOG: Self = Self(0);
}

impl QueueId {
    /// Returns the id of the hidden queue in which an exchange stores messages. It is derived from
    /// the exchange id, so no fact has to declare it. Ordinary queue ids never reach this range.
    pub fn store_of(exchange: ExchangeId, purpose: StorePurpose) -> Self {
        let purpose_flag = match purpose {
            StorePurpose::Retention => 0,
            StorePurpose::Delay => DELAY_FLAG,
        };
        Self(STORE_FLAG | purpose_flag | (exchange.0 & EXCHANGE_MASK))
    }

    /// Whether this is the hidden queue of an exchange.
    #[inline]
    pub fn is_store(self) -> bool {
        self.0 & STORE_FLAG != 0
    }

    /// Returns the id of a collection's hidden queue. No other queue may have the same `number`.
    pub fn backlog(number: u64) -> Self {
        Self(BACKLOG_FLAG | number)
    }

    /// Whether this is the hidden queue of a collection.
    #[inline]
    pub fn is_backlog(self) -> bool {
        self.0 & (STORE_FLAG | BACKLOG_FLAG) == BACKLOG_FLAG
    }

    /// Returns the queue number of an ordinary queue or a backlog. A store has no queue number.
    pub fn number(self) -> u64 {
        self.0 & !BACKLOG_FLAG
    }

    /// If this is the hidden queue of an exchange, returns the exchange and the queue's purpose.
    pub fn store(self) -> Option<(ExchangeId, StorePurpose)> {
        let purpose = if self.0 & DELAY_FLAG == 0 {
            StorePurpose::Retention
        } else {
            StorePurpose::Delay
        };
        self.is_store()
            .then_some((ExchangeId(self.0 & EXCHANGE_MASK), purpose))
    }
}

/// Marks the id of an exchange's hidden queue.
const STORE_FLAG: u64 = 1 << 63;
/// Marks a store of delayed messages if [`STORE_FLAG`] is set.
const DELAY_FLAG: u64 = 1 << 62;
/// Marks a collection's backlog if [`STORE_FLAG`] is not set.
const BACKLOG_FLAG: u64 = 1 << 62;
const EXCHANGE_MASK: u64 = DELAY_FLAG - 1;

/// An AMQP channel number. Zero denotes the connection itself (AMQP 0-9-1 §4.2.3) and cannot be
/// represented.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChannelId(pub NonZeroU16);

impl ChannelId {
    /// Creates a channel id. Returns `None` for zero.
    pub fn new(number: u16) -> Option<Self> {
        NonZeroU16::new(number).map(Self)
    }

    /// Returns the channel number as it appears in a frame.
    pub fn number(self) -> u16 {
        self.0.get()
    }
}

/// The permanent identifier of a journal record: its shard and its index in that shard. Only the
/// journal knows the file position. Indexes start at 1 and have no gaps; index 0 means "before the
/// first record".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The shard that the record belongs to.
    pub shard: ShardId,
    /// The record's index in the shard.
    pub index: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.shard, self.index)
    }
}

/// The category of a record, which determines how damage is handled: a damaged message is
/// quarantined, and a damaged topology fact prevents startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Class {
    /// Exchanges, queues, bindings.
    Topology = 1,
    /// Messages and what happened to them.
    Message = 2,
    /// Stored MQTT session state.
    Session = 3,
}

impl Class {
    /// Decodes a class from its stored byte.
    pub fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Topology),
            2 => Some(Self::Message),
            3 => Some(Self::Session),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_id_encodes_its_exchange_and_purpose() {
        let stores = [StorePurpose::Retention, StorePurpose::Delay]
            .map(|purpose| (purpose, QueueId::store_of(ExchangeId(7), purpose)));
        assert_ne!(stores[0].1, stores[1].1);
        for (purpose, id) in stores {
            assert_eq!(id.store(), Some((ExchangeId(7), purpose)));
        }
        assert_eq!(QueueId(7).store(), None);
    }
}
