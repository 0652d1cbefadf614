//! Encodes and decodes MQTT 3.1, 3.1.1 and 5.0 packets. Clauses without a version refer to 5.0.
//!
//! ```text
//! packet := type:4 flags:4 │ remaining length: 1 to 4 bytes │ variable header │ payload
//! ```
//!
//! - [`decode_connect`] decodes the first packet, which determines the [`Version`], and [`decode`]
//!   decodes all others. [`decode_publish_start`] decodes the header of a PUBLISH that is too large
//!   to buffer.
//! - Packets borrow from the input without copying or allocating. [`Properties`] is a validated
//!   slice that is iterated, so user properties keep their order and duplicates.
//! - Invalid input yields a [`Violation`], with a [`ReasonCode`], a clause and a readable message.
//! - Each packet has an `encode` method. [`PublishTemplate`] encodes a PUBLISH for many receivers.
//!
//! Invariant: packets and violations do not depend on how the input is split, and no input panics.

mod connect;
mod decode;
mod encode;
mod header;
mod packet;
mod property;
mod publish;
mod reason;
mod subscribe;
mod template;
mod text;
mod topic;
mod violation;

pub use connect::{Connect, Will, decode_connect};
pub use decode::{Decoded, Peer, Rules, decode};
pub use encode::{Oversize, subscribe, unsubscribe};
pub use header::{FixedHeader, PacketType, REMAINING_BYTES_MAX, fixed_header};
pub use packet::{Ack, Auth, ConnAck, Disconnect, Packet, PacketId, SubAck, Version};
pub use property::{Place, Properties, PropertiesIter, Property, PropertyId, PropertyList};
pub(crate) use publish::{DUP, RETAIN};
pub use publish::{Publish, PublishStart, Qos, decode_publish_start};
pub use reason::ReasonCode;
pub use subscribe::{
    Filters, RetainHandling, Subscribe, Subscription, SubscriptionOptions, Subscriptions,
    Unsubscribe,
};
pub use template::{Delivery, Payload, PublishTemplate};
pub use text::TextPolicy;
pub use topic::{TopicFilter, TopicName, is_bridge_state};
pub use violation::{Rule, Violation};
