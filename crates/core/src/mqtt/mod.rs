//! The state of MQTT sessions, and their requests to and outputs from a shard.
//!
//! A session is an unnamed queue whose only consumer is its client. So ordering, limits, expiry,
//! paging, checkpoints and recovery are those of queues. The state specific to sessions is here,
//! and the logic is in `shard/session/`. See ADR 0017.

mod glob;
mod group;
mod in_flight;
mod notes;
mod output;
mod owner;
mod properties;
mod request;
mod retained;
mod rights;
mod session;
mod snapshot;
mod subscriptions;
mod topic_route;
mod tree;

pub use glob::Glob;
pub use menzil_model::mqtt::Translation;
pub use notes::TopicNotes;
pub use output::{Copy, CopyContent, EndReason, OwnedCopy, SessionOutput, Verdict};
pub use owner::SessionOwner;
pub use properties::is_plain_character;
pub use request::{Filter, SessionOpen, SessionRequest, TopicPublish};
pub use rights::{TopicRights, overlaps};
pub use subscriptions::plain_filter;
pub use tree::{Options, matches};

pub(crate) use group::{
    GROUP_ARGUMENT, GROUP_PREFIX, Group, GroupAssignment, Groups, Member, group_filter,
    name_of_group,
};
pub(crate) use in_flight::InFlight;
pub(crate) use properties::{RETAIN_HEADER, Sender, from_amqp, plain_text, to_amqp};
pub(crate) use retained::{RetainedPage, RetainedTopics, SearchBudget, SearchResult};
pub(crate) use session::{DeliveryFlags, RetainedCursor, Session, SessionConnection};
pub(crate) use snapshot::{SessionSnapshot, session_bytes};
pub(crate) use subscriptions::{Subscribed, SubscriptionIds, shared_filter};
pub(crate) use topic_route::{SessionTarget, TopicRoute};
pub(crate) use tree::{Subscriber, SubscriptionTree, TopicMatch};
