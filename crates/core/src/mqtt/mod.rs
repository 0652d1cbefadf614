//! The state of MQTT sessions. Their requests and outputs are defined in `api`.
//!
//! A session is an unnamed queue whose only consumer is its client. So ordering, limits, expiry,
//! paging, checkpoints and recovery are those of queues. The state specific to sessions is here,
//! and the logic is in `shard/session/`. See ADR 0017.

mod glob;
mod group;
mod in_flight;
mod properties;
mod retained;
mod session;
mod snapshot;
mod subscriptions;
mod topic_route;
mod tree;

pub use glob::Glob;
pub use menzil_model::mqtt::Translation;
pub use properties::is_plain_character;

pub(crate) use crate::api::mqtt::{
    Copy, CopyContent, EndReason, Filter, Options, SessionOpen, SessionOutput, SessionOwner,
    SessionRequest, TopicNotes, TopicPublish, TopicRights, Verdict, matches, plain_filter,
    shared_filter,
};
pub(crate) use group::{
    GROUP_ARGUMENT, GROUP_PREFIX, Group, GroupAssignment, Groups, Member, group_filter,
    name_of_group,
};
pub(crate) use in_flight::InFlight;
pub(crate) use properties::{RETAIN_HEADER, Sender, from_amqp, plain_text, to_amqp};
pub(crate) use retained::{RetainedPage, RetainedTopics, SearchBudget, SearchResult};
pub(crate) use session::{
    DeliveryFlags, RetainedCursor, SESSION_FLAG_BITS, Session, SessionConnection,
};
pub(crate) use snapshot::{SessionSnapshot, session_bytes};
pub(crate) use subscriptions::{Subscribed, SubscriptionIds};
pub(crate) use topic_route::{SessionTarget, TopicRoute};
pub(crate) use tree::{Subscriber, SubscriptionTree, TopicMatch};
