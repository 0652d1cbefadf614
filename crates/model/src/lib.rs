//! Names, ids, messages, field tables and facts: the types that all other crates share.
//!
//! This crate uses no I/O, clock, threads or randomness.

mod collection;
mod deprecated;
pub mod fact;
mod id;
mod index;
mod message;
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
pub use message::Message;
pub use name::{Escaped, Name, text_of};
pub use properties::{Properties, PropertiesError};
pub use table::{Table, TableBuilder, TableError, Value};

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub mod mqtt;
#[doc(hidden)]
pub use self::{
    index::{FactIndex, RecordIndex},
    topic_levels::TopicLevels,
};

/// Hash map with a fixed seed, for state that must be deterministic. Hash flooding is an accepted
/// risk, because only authenticated clients can choose keys.
pub type Map<K, V> = std::collections::HashMap<K, V, FixedHasher>;

/// Hash set with a fixed seed; see [`Map`].
pub type Set<K> = std::collections::HashSet<K, FixedHasher>;

/// Makes the hashers of [`Map`] and [`Set`].
pub type FixedHasher = foldhash::fast::FixedState;
