//! The deterministic core of the broker: topology, routing and queues of one virtual host.
//!
//! [`Shard::execute`] takes a command, decides its outcome (facts), passes each durable fact to the
//! [`Log`], applies it, and emits instructions for the driver (effects). Time, IDs and randomness
//! are passed as arguments, and nothing here blocks.

mod api;
mod arguments;
mod budget;
mod delivery;
mod deprecated;
mod headers;
mod memory;
mod mqtt;
mod policy;
mod queue;
mod retention;
mod routing;
mod shard;
mod statistics;
mod stream;
pub mod testing;
mod topology;

pub use api::{
    ArgumentValue, Body, ChannelKey, Command, ConnectionOutput, Consume, DIRECT_REPLY_TO,
    Delivering, DeliveryContent, Effect, Effects, ExchangeBind, ExchangeDeclare, FetchRequest, Log,
    Object, Outbox, Output, Publish, PublishRef, QueueBind, QueueDeclare, Refusal, Rejection,
    Reply, Request, Right, SendBuffer, Subject, Warning, credit_bytes,
};
pub use api::{LinkOutput, LinkRequest, QueueInfo, Terminus, forwarding};
pub use deprecated::*;
pub use headers::LastDeath;
pub use memory::{PAGED, Pager, Scratch};
pub use menzil_amqp1_codec::plain_body;
pub use mqtt::{
    Copy, CopyContent, EndReason, Filter, Glob, Options, OwnedCopy, SessionOpen, SessionOutput,
    SessionOwner, SessionRequest, TopicNotes, TopicPublish, TopicRights, Translation, Verdict,
    is_plain_character, matches, overlaps, plain_filter,
};
#[doc(hidden)]
pub use policy::Inclusion;
pub use policy::{
    Applied, Pattern, PoliciesView, PolicyError, PolicyOutcome, PolicyRequest, PolicyTrial,
    Reach as PolicyReach,
};
pub use queue::{EntryState, QueueCounters};
pub use shard::StreamOutcome;
pub use shard::{BacklogView, CollectionRules, Receipt};
pub use shard::{
    CAPTURE_PREFIX, QueueFlow, UNROUTABLE_KEYS_MAX, UNROUTABLE_WINDOW_MS, UnroutableCounts,
    UnroutableExchange, UnroutableFate, UnroutableKey, UnroutableSample,
};
pub use shard::{
    ChannelView, ConsumerView, Definition, Definitions, Delay, DelaySummary, Draft, Effective,
    Frozen, MoveError, Outline, QUEUES_COUNTED, QUEUES_PER_SCAN, QueueSummary, QueueView,
    RetainedSlice, RetainedView, SessionLimit, SessionSettings, SessionStats, SessionSummary,
    Setting, SettingOrigin, SettingValue, Shard, ShardSettings, SharedStrategy, Summary,
    UnroutableDelayed, VirtualHostOptions,
};
pub use shard::{ConsumerProgress, Notice, NoticeKind, RoutingCost};
pub use shard::{Discard, DiscardReason, DiscardSource, Permitted, SessionClient};
pub use shard::{Holder, PeekedEntry, QueueHead, QueueSlice, ReplayTarget};
pub use statistics::{Consumed, Counters, DeliveryCounters, Publishes, Traffic};
pub use stream::{
    Chunk, ChunkContent, Pairs, PublisherView, ReaderKind, ReaderView, StartOffset, StreamAction,
    StreamEntry, StreamError, StreamMessages, StreamOutput, StreamPublish, StreamReply, StreamRun,
    StreamSummary, StreamView, table_of,
};
pub use topology::federation;
pub use topology::{
    BindingView, Bindings, ExchangeView, RouteDependency, Routed, RoutingKeys, Targets, Topology,
    VIEW_PAGE_SLOTS, check_binding, check_exchange, explain, strip_bcc,
};
