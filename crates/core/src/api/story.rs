//! Message traces, and the stories that they record (ADR 0039).
//!
//! A *collection* is a table in an external database. Its *backlog* is the internal queue of the
//! messages that wait to be written to that table.
//!
//! All times are wall-clock milliseconds since 1970.
//!
//! A *trace* selects messages by exchange, queue or topic for a limited time. The *story* of a
//! selected message is the list of *steps* that happened to it, such as being enqueued or
//! delivered. A virtual host keeps its stories in memory. The *driver* is the code that calls the
//! shard and performs its I/O; it fills in the details that the shard does not know.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use menzil_model::{ConnectionId, Name, QueueId, Table};

use super::refusal::Object;

/// The most messages that one trace starts to follow in a second.
pub const MESSAGES_PER_SECOND_MAX: u64 = 1000;
/// The maximum memory for the stories of one virtual host.
pub const STORIES_BYTES_MAX: usize = 16 << 20;
/// How long stories are kept after the last trace of their virtual host has ended.
pub const RETENTION_MS: u64 = 3_600_000;

/// What a trace's name refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceKind {
    /// Messages that are published or dead-lettered to an exchange.
    Exchange,
    /// Messages that are routed to a queue or stream.
    Queue,
    /// Messages whose MQTT topic matches a topic filter.
    Topic,
}

/// Selects the messages to follow, until a given time.
#[derive(Clone, Debug)]
pub struct Trace {
    /// What `name` refers to.
    pub kind: TraceKind,
    /// The exchange, queue or topic filter.
    pub name: Name,
    /// When the trace was started.
    pub started_at: u64,
    /// When the trace stops selecting messages.
    pub ends_at: u64,
    /// The number of messages that the trace has followed.
    pub traced: u64,
    /// The number of messages that were not followed because of [`MESSAGES_PER_SECOND_MAX`].
    pub skipped: u64,
}

/// A summary of a virtual host's traces and stories.
#[derive(Clone, Debug, Default)]
pub struct TracingSummary {
    /// The running and recently ended traces.
    pub traces: Vec<Trace>,
    /// The number of stories.
    pub stories: usize,
    /// The estimated memory that the stories use.
    pub bytes: usize,
    /// The current limit of `bytes`.
    pub bytes_max: usize,
    /// The number of stories that were removed to stay within the limit.
    pub evicted: u64,
    /// When the oldest story began.
    pub oldest_at: Option<u64>,
}

/// What identifies a traced message. It never includes the body.
#[derive(Debug)]
pub struct Envelope {
    /// The story's number, which is unique in its virtual host.
    pub id: u64,
    /// The exchange.
    pub exchange: Name,
    /// The routing key.
    pub routing_key: Name,
    /// The MQTT topic, if the message has one.
    pub topic: Option<Bytes>,
    /// The message ID, the correlation ID and as many headers as a size limit allows, encoded as
    /// AMQP properties.
    pub properties: Box<[u8]>,
    /// The number of headers that were left out of `properties`.
    pub omitted_headers: u64,
    /// The size of the body.
    pub body_bytes: u64,
    /// The trace ID and the span ID of a valid `traceparent` header.
    pub trace_parent: Option<(u128, u64)>,
}

/// What happened to one message.
#[derive(Clone, Debug)]
pub struct Story {
    /// The message.
    pub envelope: Arc<Envelope>,
    /// The steps in the order of the broker's decisions.
    pub steps: Vec<Step>,
    /// The number of steps and recipients that were not recorded.
    pub omitted_steps: u64,
    /// Whether the message is still in a queue, an MQTT session, a delayed exchange or the backlog
    /// of a database collection.
    pub is_waiting: bool,
}

/// One event in a story.
#[derive(Clone, Debug)]
pub struct Step {
    /// When the broker made the decision.
    pub at: u64,
    /// What happened.
    pub kind: StepKind,
    /// The queue in which the step happened.
    pub place: Option<Arc<Place>>,
    /// The publisher or consumer.
    pub client: Option<Arc<Client>>,
    /// Data that depends on the kind.
    pub detail: Detail,
}

/// What happened in a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are the terms of the manual")]
pub enum StepKind {
    Published,
    Routed,
    Unroutable,
    Returned,
    Confirmed,
    Nacked,
    RolledBack,
    Enqueued,
    Delayed,
    Due,
    Refused,
    Deduplicated,
    Delivered,
    Redelivered,
    Acknowledged,
    Forwarded,
    Stored,
    Rejected,
    Requeued,
    Expired,
    DeadLettered,
    Moved,
    Purged,
    Dropped,
}

/// The data of a step that depends on its kind.
#[derive(Clone, Debug)]
pub enum Detail {
    /// The step has no further data.
    None,
    /// The reason for the step.
    Reason(&'static str),
    /// The consumer tag.
    Consumer(Name),
    /// When a delayed message is due.
    DueAt(u64),
    /// The bindings that matched.
    Bindings(Arc<Bindings>),
    /// The commit that a confirm waits for.
    Commit(CommitTime),
}

/// The time of a commit. The driver sets it when the commit has happened.
pub type CommitTime = Arc<OnceLock<u64>>;

/// Where a step happened: a queue, or another holder of messages that the broker implements as a
/// queue.
#[derive(Debug)]
pub struct Place {
    /// The queue's id.
    pub id: QueueId,
    /// The queue's role.
    pub kind: PlaceKind,
    /// The name of the queue, exchange or collection, or the session's client identifier.
    pub name: Name,
    /// The topic under which a session or shared subscription has the message.
    pub topic: Option<Bytes>,
    /// The connection that owns an exclusive queue.
    pub owner: Option<ConnectionId>,
}

/// The role of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlaceKind {
    /// A classic or quorum queue.
    Queue,
    /// A stream.
    Stream,
    /// An MQTT session.
    Session,
    /// An MQTT shared subscription.
    SharedSubscription,
    /// An exchange that delays the message.
    Delay,
    /// An exchange that retains the message for later bindings.
    Retention,
    /// The backlog of a collection.
    Collection,
}

/// The connection of a publisher or consumer.
#[derive(Debug)]
pub struct Client {
    /// The connection.
    pub connection: ConnectionId,
    /// The connection's user.
    pub user: Name,
    /// The details of the network connection. The driver sets them, unless the client is part of
    /// the broker.
    pub peer: OnceLock<Peer>,
}

/// What only the driver knows about a connection.
#[derive(Debug)]
pub struct Peer {
    /// The connection's name in the HTTP API.
    pub connection: String,
    /// The protocol and its version.
    pub protocol: &'static str,
    /// The name or identifier that the client chose.
    pub client_name: Option<String>,
}

/// The bindings that matched a message when it was published.
#[derive(Debug, Default)]
pub struct Bindings {
    /// The first matching bindings.
    pub listed: Vec<Binding>,
    /// The number of matching bindings that are not listed.
    pub omitted: usize,
}

/// A binding that matched, or the step to an alternate exchange.
#[derive(Clone, Debug)]
pub struct Binding {
    /// The source exchange.
    pub source: Name,
    /// The binding key and arguments; `None` if the destination is the alternate exchange.
    pub condition: Option<(Name, Table)>,
    /// The destination.
    pub destination: Object,
}

/// The values in new steps that the driver must fill in at the end of a batch of commands.
#[derive(Debug, Default)]
pub struct PendingStepFields {
    /// Clients whose `peer` is not set yet.
    pub clients: Vec<Arc<Client>>,
    /// The cell for the commit time, if a traced confirm waits for the commit of this batch.
    pub commit: Option<CommitTime>,
}

/// Steps of messages with a `traceparent`, for an OpenTelemetry collector.
#[derive(Debug, Default)]
pub struct ExportedSteps {
    /// The steps since the last export.
    pub steps: Vec<(Arc<Envelope>, Step)>,
    /// The number of steps that were dropped because the export buffer was full.
    pub dropped: u64,
}
