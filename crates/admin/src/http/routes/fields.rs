//! The fields of the routes that do more than read.
//!
//! Each constant is the list for one or more rows of the route table. It must name the dry run and
//! every selection (an option that narrows the request) that the handler supports, because all
//! others are refused. It also names the values that the audit record keeps. Never record a secret
//! or a part of a message.

use AuditUsage::{DryRun, Presence, Unrecorded, Value};

use menzil_node::feature_level;

use crate::http::request::message_bound;

/// A query option, or a field of a request's or response's body.
pub(crate) struct Field {
    pub(crate) source: Source,
    pub(crate) name: &'static str,
    pub(crate) usage: AuditUsage,
    /// The feature level that a cluster needs before all of its nodes support this query option.
    /// Every release has level 1.
    pub(super) feature_level: u32,
}

/// Where the handler reads or writes a field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Query,
    Body,
    Response,
}

/// What the audit record keeps of a field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuditUsage {
    /// The value is recorded. For an array, its length is recorded.
    Value,
    /// Only `true` is recorded, if the field is given and not empty.
    Presence,
    /// The handler supports the field, but its value is not recorded.
    Unrecorded,
    /// If the field is true, the request changes nothing and is not recorded.
    DryRun,
}

const fn query(name: &'static str, usage: AuditUsage) -> Field {
    Field {
        source: Source::Query,
        name,
        usage,
        feature_level: 1,
    }
}

const fn body(name: &'static str, usage: AuditUsage) -> Field {
    Field {
        source: Source::Body,
        name,
        usage,
        feature_level: 1,
    }
}

const fn response(name: &'static str) -> Field {
    Field {
        source: Source::Response,
        name,
        usage: Value,
        feature_level: 1,
    }
}

/// The option `if-messages-at-most`, which limits how many messages a deletion may remove.
const MESSAGE_BOUND: Field = Field {
    feature_level: feature_level::RELEASE_0_4,
    ..query(message_bound::OPTION, Unrecorded)
};

pub(super) const DRY_RUN: &[Field] = &[query("dry_run", DryRun)];
pub(super) const FORCE: &[Field] = &[query("force", Value)];
pub(super) const SILENCE: &[Field] = &[body("seconds", Value), body("reason", Value)];

// Logins and users
pub(super) const SOURCE_TRACKING: &[Field] = &[body("enabled", Value)];
pub(super) const SIGNING_KEY: &[Field] = &[body("key", Unrecorded)];
pub(super) const USERS: &[Field] = &[body("users", Unrecorded)];

// Objects of virtual hosts
pub(super) const EXCHANGE: &[Field] = &[
    body("type", Value),
    body("durable", Value),
    body("auto_delete", Value),
    body("internal", Value),
    body("arguments", Value),
];
pub(super) const EXCHANGE_DELETION: &[Field] = &[query("if-unused", Unrecorded)];
pub(super) const QUEUE: &[Field] = &[
    body("type", Value),
    body("durable", Value),
    body("auto_delete", Value),
    body("arguments", Value),
];
pub(super) const QUEUE_DELETION: &[Field] = &[
    query("if-empty", Unrecorded),
    MESSAGE_BOUND,
    query("if-unused", Unrecorded),
];
pub(super) const BINDING: &[Field] = &[body("routing_key", Value), body("arguments", Value)];
pub(super) const BINDING_COPY: &[Field] = &[
    query("dry_run", DryRun),
    body("from", Value),
    body("to", Value),
    response("destinations"),
];
pub(super) const TRUNCATION: &[Field] = &[body("before", Value), response("removed")];
pub(super) const OFFSET: &[Field] = &[body("offset", Value)];
pub(super) const OFFSET_RESET: &[Field] = &[
    query("dry_run", DryRun),
    body("offset", Unrecorded),
    body("stream_id", Unrecorded),
    body("time", Unrecorded),
    body("to", Unrecorded),
    response("resume_offset"),
    response("skipped"),
    response("repeated"),
];
pub(super) const SUPER_STREAM: &[Field] = &[
    body("partitions", Value),
    body("binding-keys", Value),
    body("arguments", Value),
];
pub(super) const POLICY: &[Field] = &[
    body("pattern", Value),
    body("apply-to", Value),
    body("priority", Value),
    body("definition", Value),
];

// Messages
pub(super) const GET: &[Field] = &[body("count", Unrecorded)];
pub(super) const REPLAY: &[Field] = &[
    body("to", Value),
    body("cause", Presence),
    body("ids", Value),
    body("count", Unrecorded),
    body("after", Unrecorded),
    body("allow_full", Value),
    body("allow_transient", Value),
    body("allow_discard", Value),
    response("replayed"),
    response("incomplete"),
];
pub(super) const TRANSFER: &[Field] = &[
    body("dry_run", DryRun),
    body("to_vhost", Unrecorded),
    body("to", Value),
    body("filter", Presence),
    body("ids", Value),
    body("count", Unrecorded),
    body("after", Unrecorded),
    body("allow_transient", Value),
    body("allow_discard", Value),
    response("affected"),
    response("incomplete"),
    response("stopped"),
];
pub(super) const MESSAGE_IMPORT: &[Field] = &[
    query("first_line", Value),
    query("allow_discard", Value),
    response("affected"),
    response("incomplete"),
    response("failed"),
    response("stopped"),
];
pub(super) const EXPORT: &[Field] = &[
    query("after", Presence),
    query("count", Value),
    query("key", Presence),
    query("header", Presence),
    query("property", Presence),
    query("contains", Presence),
    query("size_min", Value),
    query("size_max", Value),
    query("cause", Presence),
];
pub(super) const CANCELLATION: &[Field] = &[body("ids", Unrecorded), response("cancelled")];

// MQTT and documents
pub(super) const SESSION_DELETION: &[Field] = &[MESSAGE_BOUND];
pub(super) const OFFLINE_SESSIONS: &[Field] = &[query("away_seconds", Value), response("deleted")];
pub(super) const MQTT_IMPORT: &[Field] = &[
    response("sessions"),
    response("retained"),
    response("messages"),
];
pub(super) const RETAINED: &[Field] = &[query("filter", Value), MESSAGE_BOUND, response("deleted")];
pub(super) const MQTT_PUBLISH: &[Field] = &[body("topic", Unrecorded), body("retain", Value)];
pub(super) const INGEST_RULE: &[Field] = &[body("topic", Unrecorded)];
pub(super) const DOCUMENTS: &[Field] = &[
    body("filter", Presence),
    body("limit", Value),
    body("skip", Value),
];
pub(super) const DOCUMENT_DELETION: &[Field] = &[
    body("dry_run", DryRun),
    body("topic", Value),
    body("filter", Presence),
    body("from", Value),
    body("to", Value),
    body("last_id", Unrecorded),
    body("basis", Unrecorded),
    response("documents"),
];
pub(super) const SERIES_DELETION: &[Field] = &[
    body("dry_run", DryRun),
    body("topic", Value),
    body("field", Value),
    body("from", Value),
    body("to", Value),
    body("last_id", Unrecorded),
    body("basis", Unrecorded),
    response("series"),
];
pub(super) const SERIES_REBUILD: &[Field] = &[body("dry_run", DryRun), response("documents")];

// Nodes and the cluster
pub(super) const DRAIN: &[Field] = &[
    body("close_connections", Value),
    body("force", Value),
    body("stop_app", Value),
];
pub(super) const WATERMARKS: &[Field] = &[
    body("memory_high_watermark", Value),
    body("disk_free_limit", Value),
    body("disk_monitoring", Value),
];
pub(super) const LOG_LEVEL: &[Field] = &[body("level", Value)];
pub(super) const BACKUP: &[Field] = &[query("follow", Value), query("collections", Value)];
pub(super) const REMOVAL: &[Field] = &[body("node", Value), body("force", Value)];
pub(super) const RECOVERY: &[Field] = &[
    body("vhost", Value),
    body("accept_data_loss", Value),
    response("recovered"),
];
pub(super) const LEADERS: &[Field] = &[body("vhosts", Value)];
pub(super) const LEADER: &[Field] = &[
    body("vhost", Value),
    body("node", Value),
    body("force", Value),
    response("moved"),
];

// Diagnostics and compatibility
pub(super) const TRACE_START: &[Field] = &[
    body("kind", Value),
    body("name", Value),
    body("seconds", Value),
];
pub(super) const TRACE_STOP: &[Field] = &[query("kind", Value), query("name", Value)];
pub(super) const CONTROL: &[Field] = &[
    query("vhost", Unrecorded),
    body("vhost", Unrecorded),
    body("vhosts", Unrecorded),
    body("users", Unrecorded),
    body("name", Unrecorded),
    body("pattern", Unrecorded),
    body("queue", Unrecorded),
    body("exchange", Unrecorded),
    body("key", Unrecorded),
    body("ids", Unrecorded),
    body("after", Unrecorded),
    body("limit", Unrecorded),
];
