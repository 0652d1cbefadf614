//! The deterministic core of the broker: topology, routing and queues of one virtual host.
//!
//! A *shard* is the state of one virtual host, and the *driver* is the code that calls the shard
//! and performs its I/O. A *collection* is a database table to which messages are written. A
//! *viewer* watches MQTT topics without a subscription.
//!
//! [`Shard::execute`] takes a command, decides its outcome (facts), passes each durable fact to the
//! [`Log`], applies it, and emits instructions for the driver (effects). Time, IDs and randomness
//! are passed as arguments, and nothing here blocks.
//!
//! Invariants:
//! - Applying a fact never makes a decision and never allocates an identifier.
//! - A transient message enters the journal only for a quorum queue, a stream, a delay or a
//!   collection, or when it is moved from a place in the journal. Other backlogs are paged to
//!   unnamed files, and a paged address never reaches a fact or a checkpoint.
//! - Decompression, filters and patterns spend one budget for each batch of commands (`budget.rs`).
//! - The bindings of a deleted queue or exchange are in no route, view or checkpoint, although they
//!   are freed later.
//! - A viewer is never a recipient or a consumer. It gets its copy of a message after the routing
//!   decision (ADR 0042).
//! - Every message that an operator moves, copies, replays, imports or migrates is stored by
//!   `shard/operator/destination.rs`, unchanged or not at all (ADR 0044).
//!
//! A module imports only from lower layers. The layers, lowest first:
//!
//! 1. `api` (commands and effects of all protocols), `budget`, `feature_level` and `statistics`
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
#[doc(hidden)]
pub mod feature_level;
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

pub use api::mqtt::{
    CopyContent, EndReason, Filter, Options, OwnedTopicDelivery, SessionOpen, SessionOutput,
    SessionOwner, SessionRequest, TopicDelivery, TopicNotes, TopicPublish, TopicRights, Verdict,
    matches, overlaps, plain_filter,
};
pub use api::stream::{
    Chunk, ChunkContent, Pairs, StartOffset, StreamAction, StreamEntry, StreamError, StreamOutput,
    StreamPublish, StreamReply,
};
pub use api::{
    ArgumentValue, Body, ChannelKey, Command, ConnectionOutput, Consume, DIRECT_REPLY_TO,
    DeliveryContent, DeliveryRef, Effect, Effects, ExchangeBind, ExchangeDeclare, FetchRequest,
    Log, Object, Outbox, Output, PAGED, Publish, PublishRef, QueueBind, QueueDeclare, Refusal,
    Rejection, Reply, Request, Right, SendBuffer, Subject, Warning, credit_bytes,
};
pub use api::{LinkOutput, LinkRequest, QueueInfo, Terminus, forwarding};
pub use headers::LastDeath;
pub use memory::{Pager, Scratch};
pub use menzil_amqp1_codec::plain_body;
pub use mqtt::{Glob, Translation, is_plain_character};
pub use policy::{
    Applied, Pattern, PoliciesView, PolicyError, PolicyOutcome, PolicyRequest, PolicyTrial,
    Reach as PolicyReach,
};
pub use queue::{EntryState, QueueCounters};
pub use shard::StreamOutcome;
#[doc(hidden)]
pub use shard::{
    AbandonedSessions, BacklogKind, BacklogName, BacklogReview, BlockReason, BlockedBacklog,
    CollectionSize, IndirectCause, PerResource, Pressure, QUEUE_MEMORY_BYTES, QuotaBlock,
    QuotaUsage, Resource, Stage, Survey, Weights,
};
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
    PublisherView, ReaderKind, ReaderView, StreamMessages, StreamRun, StreamSummary, StreamView,
    table_of,
};
pub use topology::federation;
pub use topology::{
    BindingView, Bindings, ExchangeView, RouteDependency, Routed, RoutingKeys, Targets, Topology,
    VIEW_PAGE_SLOTS, check_binding, check_exchange, explain, strip_bcc,
};

// The former names of released items.
#[doc(hidden)]
mod deprecated;
#[doc(hidden)]
pub use deprecated::*;

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub use self::shard::{PendingPublish, PublishBlock};
#[doc(hidden)]
pub use self::{
    api::mqtt::{import as mqtt_import, ordered as ordered_rules, viewer},
    api::{
        DeadLetterError, DeliveryRun, ReplayRefusal, TargetName, TransferError, import, resume,
        story,
    },
    headers::death::properties_with_bcc,
    mqtt::{
        ClientDelivery, ClientInFlight, RetainedSource, RetainedSourceCheck,
        mqtt_properties_as_amqp, shared_filter_of_name, shared_queue_hint,
    },
    policy::{Inclusion, check_policy_level, is_policy_key},
    queue::{
        AlertThresholds, Arrival, DeadLetterWait, DeliveryControl, DeliveryRate, OldestArrivals,
    },
    shard::{
        ActionStep, DepartureReason, DryRunTotals, EventSubscriber, FullTargets, Handoff,
        HandoffCopy, HandoffDecoder, HandoffExport, HandoffGrowth, ImportTarget, ImportedLine,
        InterceptorMode, ObjectLimit, ObjectLimits, OldestEntriesView, PauseError, PresenceEvent,
        PublishInterceptors, QueueUser, ReceiveLimits, ReplayError, ReplayOptions, ReplayedEntry,
        ReplayedMessage, ResumedSessionClient, RetainedLevel, SessionQueueLimits, ShardRules,
        TemporaryQueue, TransferOutcome, TransferSource, TransferTarget, TransientIdentity,
        UnackedLimits, UnackedUsage, batch_split_fact, is_resume_fact,
    },
    stream::BatchFilter,
};
