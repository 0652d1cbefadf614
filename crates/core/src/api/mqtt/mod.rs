//! The requests and outputs of MQTT sessions, and the types that they contain.

mod filter;
pub mod import;
mod notes;
mod options;
pub mod ordered;
mod output;
mod owner;
mod request;
mod retained_source;
mod rights;
pub mod viewer;

pub(crate) use filter::{SHARE_PREFIX, split_shared_filter};
pub use filter::{matches, plain_filter};
pub use notes::TopicNotes;
pub use options::Options;
pub use output::{
    CopyContent, EndReason, OwnedTopicDelivery, SessionOutput, TopicDelivery, Verdict,
};
pub use owner::SessionOwner;
pub use request::{Filter, SessionOpen, SessionRequest, TopicPublish};
pub use retained_source::{RetainedSource, RetainedSourceCheck};
pub use rights::{TopicRights, overlaps};
