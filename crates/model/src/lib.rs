//! Names, ids, messages, field tables and facts: the types that all other crates share.
//!
//! This crate uses no I/O, clock, threads or randomness.

mod collection;
pub mod fact;
mod id;
mod index;
mod message;
#[doc(hidden)]
pub mod mqtt;
mod name;
mod properties;
pub mod table;
mod topic_levels;
pub mod wire;

pub use collection::CollectionName;
pub use fact::Fact;
pub use id::{
    ChannelId, Class, ConnectionId, DeliveryTag, ExchangeId, Position, QueueId, Sequence, ShardId,
    StorePurpose,
};
#[doc(hidden)]
pub use index::{FactIndex, RecordIndex};
pub use message::Message;
pub use name::{Escaped, Name, text_of};
pub use properties::{Properties, PropertiesError};
pub use table::{Table, TableBuilder, TableError, Value};
#[doc(hidden)]
pub use topic_levels::TopicLevels;

/// Hash map with a fixed seed, for state that must be deterministic. Hash flooding is an accepted
/// risk, because only authenticated clients can choose keys.
pub type Map<K, V> = std::collections::HashMap<K, V, FixedHasher>;

/// Hash set with a fixed seed; see [`Map`].
pub type Set<K> = std::collections::HashSet<K, FixedHasher>;

/// Makes the hashers of [`Map`] and [`Set`].
pub type FixedHasher = foldhash::fast::FixedState;
