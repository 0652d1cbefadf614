//! The state of MQTT sessions. Their requests and outputs are defined in `api`.
//!
//! A session is an unnamed queue whose only consumer is its client. So ordering, limits, expiry,
//! paging, checkpoints and recovery are those of queues. The state specific to sessions is here,
//! and the logic is in `shard/session/`. See ADR 0017.

mod glob;
mod group;
mod in_flight;
mod properties;
mod resume;
mod retained;
mod session;
mod snapshot;
mod subscriptions;
mod topic_route;
mod tree;
mod viewers;

pub use crate::api::mqtt::{RetainedSource, RetainedSourceCheck};
pub use glob::Glob;
pub use menzil_model::mqtt::Translation;
pub use properties::is_plain_character;
pub use resume::{ClientDelivery, ClientInFlight};

pub(crate) use crate::api::mqtt::{
    CopyContent, EndReason, Filter, Options, SessionOpen, SessionOutput, SessionOwner,
    SessionRequest, TopicDelivery, TopicNotes, TopicPublish, TopicRights, Verdict, matches,
    plain_filter, split_shared_filter,
};
pub(crate) use group::{
    GroupMember, SHARED_FILTER_ARGUMENT, SHARED_QUEUE_PREFIX, SharedMessageAssignment,
    SharedSubscriptionGroup, SharedSubscriptions, shared_filter_of_queue, shared_queue_name,
};
pub use group::{shared_filter_of_name, shared_queue_hint};
pub(crate) use in_flight::{InFlightMessage, InFlightWindow};
pub use properties::mqtt_properties_as_amqp;
pub(crate) use properties::{
    PublisherIdentity, RETAIN_HEADER, are_valid_properties, as_valid_mqtt_string, from_amqp,
    to_amqp,
};
pub(crate) use retained::{
    RetainedSearchBudget, RetainedSearchResult, RetainedTopics, SortedTopicBlock,
};
pub(crate) use session::{
    DeliveryFlags, RetainedDeliveryCursor, SESSION_FLAG_BITS, Session, SessionConnection,
};
pub(crate) use snapshot::{
    SessionSnapshot, checkpoint_bytes_of_empty_session, session_checkpoint_bytes,
};
pub(crate) use subscriptions::{SubscriptionIds, SubscriptionSettings, Subscriptions};
pub(crate) use topic_route::{SessionTarget, TopicRoute};
pub(crate) use tree::{Subscriber, SubscriptionTree, TopicMatch};
pub(crate) use viewers::{VIEWER_BYTES_MAX, Viewers};
