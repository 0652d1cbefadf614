//! The state of MQTT sessions, and their requests to and outputs from a shard.
//!
//! A session is an unnamed queue whose only consumer is its client. So ordering, limits, expiry,
//! paging, checkpoints and recovery are those of queues. The state specific to sessions is here,
//! and the logic is in `shard/session/`. See ADR 0017.

mod bridge;
mod flight;
mod frozen;
mod glob;
mod group;
mod notes;
mod output;
mod owner;
mod properties;
mod request;
mod retained;
mod rights;
mod session;
mod subscriptions;
mod topic_route;
mod tree;

pub use bridge::Translation;
pub use glob::Glob;
pub use notes::TopicNotes;
pub use output::{Copy, CopyContent, EndReason, OwnedCopy, SessionOutput, Verdict};
pub use owner::SessionOwner;
pub use properties::is_plain_character;
pub use request::{Filter, SessionOpen, SessionRequest, TopicPublish};
pub use rights::{TopicRights, overlaps};
pub use subscriptions::plain_filter;
pub use tree::{Options, matches};

pub(crate) use flight::InFlight;
pub(crate) use frozen::{FrozenSession, session_bytes};
pub(crate) use group::{
    GROUP_ARGUMENT, GROUP_PREFIX, Group, Groups, Link, Member, group_filter, name_of_group,
};
pub(crate) use properties::{RETAIN_HEADER, Sender, from_amqp, plain_text, to_amqp};
pub(crate) use retained::{Allowance, Piece, RetainedTopics, Search};
pub(crate) use session::{Grant, Sending, Session, SessionLink};
pub(crate) use subscriptions::{Ids, Subscribed, shared_filter};
pub(crate) use topic_route::{SessionTarget, TopicRoute};
pub(crate) use tree::{Found, Subscriber, Tree};
