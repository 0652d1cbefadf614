//! The deterministic core of the broker: topology, routing and queues of one virtual host.
//!
//! [`Shard::execute`] takes a command, decides its outcome (facts), passes each durable fact to the
//! [`Log`], applies it, and emits instructions for the driver (effects). Time, IDs and randomness
//! are passed as arguments, and nothing here blocks.
//!
//! A module imports only from lower layers. The layers, lowest first:
//!
//! 1. `api` (commands and effects of all protocols), `budget` and `statistics`
//! 2. `arguments` and `memory`
//! 3. `headers`
//! 4. `topology` (exchanges and bindings)
//! 5. `mqtt` (the state of sessions, which queues contain)
//! 6. `queue` and `routing` (cached routes)
//! 7. `delivery` (channels and consumers), `policy`, `retention` (replays) and `stream` (readers)
//! 8. `shard`, which executes commands
//! 9. `deprecated` and `testing`

mod api;
mod arguments;
mod budget;
mod delivery;
mod deprecated;
mod headers;
mod memory;
mod mqtt;
mod policy;
mod publish_rules;
mod queue;
mod retention;
mod routing;
mod shard;
mod statistics;
mod stream;
pub mod testing;
mod topology;

#[doc(hidden)]
pub use api::DeliveryRun;
pub use api::mqtt::{
    Copy, CopyContent, EndReason, Filter, Options, OwnedCopy, SessionOpen, SessionOutput,
    SessionOwner, SessionRequest, TopicNotes, TopicPublish, TopicRights, Verdict, matches,
    overlaps, plain_filter,
};
#[doc(hidden)]
pub use api::mqtt::{import as mqtt_import, ordered as ordered_rules, viewer};
#[doc(hidden)]
pub use api::resume;
#[doc(hidden)]
pub use api::story;
pub use api::stream::{
    Chunk, ChunkContent, Pairs, StartOffset, StreamAction, StreamEntry, StreamError, StreamOutput,
    StreamPublish, StreamReply,
};
pub use api::{
    ArgumentValue, Body, ChannelKey, Command, ConnectionOutput, Consume, DIRECT_REPLY_TO,
    Delivering, DeliveryContent, Effect, Effects, ExchangeBind, ExchangeDeclare, FetchRequest, Log,
    Object, Outbox, Output, PAGED, Publish, PublishRef, QueueBind, QueueDeclare, Refusal,
    Rejection, Reply, Request, Right, SendBuffer, Subject, Warning, credit_bytes,
};
pub use api::{LinkOutput, LinkRequest, QueueInfo, Terminus, forwarding};
#[doc(hidden)]
pub use api::{ReplayRefusal, TargetName, TransferError, import};
pub use deprecated::*;
pub use headers::LastDeath;
#[doc(hidden)]
pub use headers::death::properties_with_bcc;
pub use memory::{Pager, Scratch};
pub use menzil_amqp1_codec::plain_body;
#[doc(hidden)]
pub use mqtt::{ClientInFlight, HeldDelivery, mqtt_properties_as_amqp};
pub use mqtt::{Glob, Translation, is_plain_character};
#[doc(hidden)]
pub use mqtt::{shared_filter_of_name, shared_queue_hint};
#[doc(hidden)]
pub use policy::Inclusion;
pub use policy::{
    Applied, Pattern, PoliciesView, PolicyError, PolicyOutcome, PolicyRequest, PolicyTrial,
    Reach as PolicyReach,
};
#[doc(hidden)]
pub use queue::{Arrival, Oldest};
pub use queue::{EntryState, QueueCounters};
pub use shard::StreamOutcome;
#[doc(hidden)]
pub use shard::{
    ActionStep, DryRunTotals, FullTargets, ImportTarget, ImportedLine, ReceiveLimits, ReplayError,
    ReplayOptions, ReplayedEntry, ReplayedMessage, TransferOutcome, TransferSource, TransferTarget,
};
pub use shard::{BacklogView, CollectionRules, Receipt};
pub use shard::{
    CAPTURE_PREFIX, QueueFlow, UNROUTABLE_KEYS_MAX, UNROUTABLE_WINDOW_MS, UnroutableCounts,
    UnroutableExchange, UnroutableFate, UnroutableKey, UnroutableSample,
};
pub use shard::{
    ChannelView, ConsumerView, Definition, Definitions, Delay, DelaySummary, Draft, Effective,
    Frozen, MoveError, Outline, QUEUES_COUNTED, QUEUES_PER_SCAN, QueueSummary, QueueView,
    RetainedLevel, RetainedSlice, RetainedView, SessionLimit, SessionSettings, SessionStats,
    SessionSummary, Setting, SettingOrigin, SettingValue, Shard, ShardSettings, SharedStrategy,
    Summary, UnroutableDelayed, VirtualHostOptions,
};
pub use shard::{ConsumerProgress, Notice, NoticeKind, RoutingCost};
pub use shard::{Discard, DiscardReason, DiscardSource, Permitted, SessionClient};
#[doc(hidden)]
pub use shard::{Export, Handoff};
pub use shard::{Holder, PeekedEntry, QueueHead, QueueSlice, ReplayTarget};
#[doc(hidden)]
pub use shard::{ObjectLimit, ObjectLimits, ResumedSessionClient, ShardRules, Stamp, Stamps};
#[doc(hidden)]
pub use shard::{OldestView, QueueUser};
#[doc(hidden)]
pub use shard::{batch_split_fact, is_resume_fact};
pub use statistics::{Consumed, Counters, DeliveryCounters, Publishes, Traffic};
pub use stream::{
    BatchFilter, PublisherView, ReaderKind, ReaderView, StreamMessages, StreamRun, StreamSummary,
    StreamView, table_of,
};
pub use topology::federation;
pub use topology::{
    BindingView, Bindings, ExchangeView, RouteDependency, Routed, RoutingKeys, Targets, Topology,
    VIEW_PAGE_SLOTS, check_binding, check_exchange, explain, strip_bcc,
};
