//! `/api/message-traces`: starts and stops traces, and finds the stories of messages (ADR 0039).
//!
//! A trace follows the messages of an exchange, a queue or a topic filter for a limited time. A
//! story is the record of the steps that one traced message took through the broker.
//!
//! A shard is the state of one virtual host.
//!
//! The creator of a trace is the user who started it. The type `Owner` represents a user with the
//! current permissions, which here is the caller.

mod reader;
mod search;
mod view;

use menzil_base::log::format_timestamp;
use menzil_core::story::{MESSAGES_PER_SECOND_MAX, RETENTION_MS, Trace, TraceKind};
use menzil_core::{Shard, Subject};
use menzil_model::{Escaped, Name};
use menzil_mqtt::codec::{TextPolicy, TopicFilter};
use menzil_node::auth::access::Owner;
use menzil_node::auth::owners;
use menzil_node::auth::users::Tag;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::feature_level;
use menzil_node::metadata::catalog::MessageTrace;
use menzil_node::metadata::changes;
use menzil_node::monitoring::traces;

use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, not_found_with_reason, object_not_found};
use crate::http::request::read_request::{ReadRequest, text};
use reader::TraceAccess;
use search::Search;
use view::TracedMessage;

const SECONDS_DEFAULT: u64 = 600;
const SECONDS_MAX: u64 = 24 * 3600;
/// The name of the default exchange in requests and responses.
const DEFAULT_EXCHANGE: &str = "amq.default";

/// What a trace's name refers to.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum TraceTarget {
    Exchange,
    Queue,
    Topic,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TraceRequest {
    kind: TraceTarget,
    /// An exchange, a queue or stream, or an MQTT topic filter.
    name: String,
    /// How long the trace runs, from 1 to 86400. Default: 600.
    seconds: Option<u64>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TraceState {
    kind: TraceTarget,
    name: String,
    /// The user who started the trace.
    user: String,
    started_at: String,
    ends_at: String,
    running: bool,
    /// The messages that it has followed on this node.
    traced: u64,
    /// The messages that it has not followed, because they exceeded `rate_limit`.
    skipped: u64,
}

/// The traces and the stories of one virtual host.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TraceRecord {
    vhost: String,
    /// The running traces, and those that ended in the last hour.
    traces: Vec<TraceState>,
    /// The most messages that one trace starts to follow in a second.
    rate_limit: u64,
    /// Stories that began earlier are missing, because they were evicted, or because the server
    /// restarted or the leader changed.
    records_since: String,
    /// The number of stories that were removed to stay within `bytes_max`.
    evicted: u64,
    bytes: usize,
    bytes_max: usize,
    /// Sentences that say which messages are missing from the record.
    warnings: Vec<String>,
    /// The stories that match and that the caller may read, newest first.
    messages: Vec<TracedMessage>,
    /// The `before` value for the next page; null on the last page.
    next: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TraceRecords {
    /// The virtual hosts that have traces.
    vhosts: Vec<TraceRecord>,
}

/// Lists message traces and the stories that they have recorded. Needs the `monitoring` tag.
///
/// The response has only the messages, and the steps of them, that the caller could consume.
#[cfg_attr(test, utoipa::path(get, path = "/api/message-traces", tag = "messages", params(search::Parameters),
    responses((status = 200, body = TraceRecords))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    let search = Search::from_query(&request.query)?;
    request
        .respond_with(move |request, _| {
            let records = request
                .shards
                .iter()
                .map(|shard| read_vhost_traces(request, shard, &search));
            let vhosts = records
                .filter_map(Result::transpose)
                .collect::<Result<_, _>>()?;
            ok(&TraceRecords { vhosts })
        })
        .await
}

/// Lists the message traces and the stories of a virtual host. Needs the `monitoring` tag.
#[cfg_attr(test, utoipa::path(get, path = "/api/message-traces/{vhost}", tag = "messages", params(search::Parameters),
    responses((status = 200, body = TraceRecords))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

/// Starts a message trace, or sets the end of the running one with this kind and name.
///
/// Needs the `monitoring` tag, and read permission on the exchange, the queue or the topic filter.
#[cfg_attr(test, utoipa::path(post, path = "/api/message-traces/{vhost}", tag = "messages", request_body = TraceRequest,
    responses((status = 204, description = "The trace is running"))))]
pub(crate) async fn start(request: VhostRequest, Body(body): Body<TraceRequest>) -> Reply {
    let seconds @ 1..=SECONDS_MAX = body.seconds.unwrap_or(SECONDS_DEFAULT) else {
        return Err(ApiError::bad_request(format_args!(
            "seconds: must be from 1 to {SECONDS_MAX}"
        )));
    };
    run_blocking(move || {
        let (kind, name) = authorize_trace(&request, body.kind, &body.name)?;
        let object = check_target(&request, kind, name)?;
        // First end the traces whose object was deleted or whose creator has lost the permission.
        traces::stop_invalid_traces(&request.node, &request.shard)?;
        let now = request.shard.system_time_ms(&request.node);
        let mut trace = MessageTrace {
            kind,
            name: name.to_owned(),
            started_at: now,
            ends_at: now + seconds * 1000,
            user: request.caller.name(),
            creator: None,
            object: None,
        };
        // The fields `creator` and `object` are stored only once every node of the cluster can read
        // them.
        if request.node.has_feature_level(feature_level::RELEASE_0_4) {
            // A trace ends when its creator loses the permission. A user of an external backend is
            // not recorded as the creator, because that user's rights are unknown after the login.
            let owner = Owner::from_identity(&request.node.users, &request.caller.identity);
            trace.creator = owner.creator().ok().flatten();
            trace.object = object;
        }
        changes::change_catalog(&request.node, &request.caller.identity.name, |draft| {
            let is_administrator = request.caller.has_tag(Tag::Administrator);
            traces::start(draft, &text(&request.shard.name), trace, is_administrator)
        })?;
        no_content()
    })
    .await
}

/// Stops a message trace. The messages that it already follows are still recorded. Needs the same
/// permissions as starting a trace.
///
/// Only an administrator stops the trace of another user.
#[cfg_attr(test, utoipa::path(delete, path = "/api/message-traces/{vhost}", tag = "messages", params(
    ("kind" = TraceTarget, Query, description = "What `name` refers to"),
    ("name" = String, Query, description = "The exchange, queue or topic filter"),
),
    responses((status = 204, description = "The trace is stopped"))))]
pub(crate) async fn stop(request: VhostRequest, query: Query) -> Reply {
    let target = TraceTarget::deserialize(json!(query.text("kind")))
        .map_err(|_| ApiError::bad_request("kind: expected exchange, queue or topic"))?;
    run_blocking(move || {
        let (kind, name) =
            authorize_trace(&request, target, query.text("name").unwrap_or_default())?;
        let now = request.shard.system_time_ms(&request.node);
        let is_administrator = request.caller.has_tag(Tag::Administrator);
        let may_stop =
            |stored: &MessageTrace| is_administrator || stored.user == request.caller.name();
        let outcome =
            changes::change_catalog(&request.node, &request.caller.identity.name, |draft| {
                traces::stop(draft, &text(&request.shard.name), kind, name, now, may_stop)
            })?;
        match outcome {
            traces::StopOutcome::Stopped => no_content(),
            traces::StopOutcome::NotRunning => Err(not_found_with_reason(
                "no such trace is running: see `menzil trace list`",
            )),
            traces::StopOutcome::NotOwner => Err(ApiError::not_authorised(
                "another user started this trace: ask that user or an administrator to stop it",
            )),
        }
    })
    .await
}

/// Validates a trace's name, and checks the caller's permissions on it. Returns the kind and the
/// name as they are stored, where the default exchange has an empty name. Blocks the thread.
fn authorize_trace<'n>(
    request: &VhostRequest,
    target: TraceTarget,
    name: &'n str,
) -> Result<(TraceKind, &'n str), ApiError> {
    if name.is_empty() || name.len() > Name::BYTES_MAX {
        return Err(ApiError::bad_request(
            "name: must have 1 to 255 bytes; the default exchange is amq.default",
        ));
    }
    let (kind, name) = match target {
        TraceTarget::Exchange if name == DEFAULT_EXCHANGE => (TraceKind::Exchange, ""),
        TraceTarget::Exchange => (TraceKind::Exchange, name),
        TraceTarget::Queue => (TraceKind::Queue, name),
        TraceTarget::Topic => {
            // A filter of any depth is accepted, unless it names a shared subscription.
            let filter = TopicFilter::parse(name.as_bytes(), TextPolicy::Any, u16::MAX);
            let is_valid = filter.is_ok_and(|filter| filter.group().is_none());
            if !is_valid {
                return Err(ApiError::bad_request(
                    "name: expected a topic filter such as a/+/#",
                ));
            }
            (TraceKind::Topic, name)
        }
    };
    let access = TraceAccess::new(&request.node, &request.caller, &request.shard);
    access.check_trace(kind, name.as_bytes())?;
    Ok((kind, name))
}

/// Checks that the exchange or queue exists, and is not exclusive to another user. Returns its
/// identifier, or `None` for a topic filter.
fn check_target(
    request: &VhostRequest,
    kind: TraceKind,
    name: &str,
) -> Result<Option<u64>, ApiError> {
    let shard = &*request.shard;
    let name = name.as_bytes();
    let access = TraceAccess::new(&request.node, &request.caller, shard);
    if kind == TraceKind::Queue && access.is_exclusive_to_other(name) {
        return Err(ApiError::bad_request(format_args!(
            "queue '{}' is exclusive to a connection of another user",
            Escaped(name)
        )));
    }
    if kind == TraceKind::Queue && name.starts_with(b"mqtt.share/") {
        return Err(ApiError::bad_request(
            "the queue of a shared subscription cannot be traced; trace its topic filter instead",
        ));
    }
    let object_kind = match kind {
        TraceKind::Exchange => "exchange",
        TraceKind::Queue => "queue",
        TraceKind::Topic => return Ok(None),
    };
    owners::traces::find_object_id(shard, kind, name)
        .map(Some)
        .ok_or_else(|| object_not_found(object_kind, name, &text(&shard.name)))
}

/// Returns the traces and stories of a virtual host, or `None` if it has no traces or the caller
/// has no access to it. Blocks the thread.
fn read_vhost_traces(
    request: &ReadRequest,
    shard: &ShardDriver,
    search: &Search,
) -> Result<Option<TraceRecord>, ApiError> {
    let node = &request.node;
    let summary = shard.inspect(Shard::story_summary);
    let access = TraceAccess::new(node, &request.caller, shard);
    if summary.traces.is_empty() || !access.has_permission(Subject::VirtualHost)? {
        return Ok(None);
    }
    let now = shard.system_time_ms(node);
    let running_since = shard.running_since_ms(node);
    let mut traces = Vec::new();
    for trace in &summary.traces {
        let is_recent = trace.ends_at + RETENTION_MS > now;
        if is_recent && access.may_trace(trace.kind, &trace.name)? {
            traces.push(trace_state(node, shard, trace, now));
        }
    }

    let first_started_at = summary
        .traces
        .iter()
        .map(|trace| trace.started_at)
        .min()
        .unwrap_or(now);
    let oldest_story_at = if summary.evicted > 0 {
        summary.oldest_at
    } else {
        None
    };
    let records_since =
        format_timestamp(oldest_story_at.unwrap_or_else(|| first_started_at.max(running_since)));
    let mut warnings = Vec::new();
    if summary.evicted > 0 {
        warnings.push(format!(
            "The record is full: it has evicted {} messages from before {records_since}.",
            summary.evicted
        ));
    } else if first_started_at < running_since {
        warnings.push(format!(
            "There are no records from before {records_since}, when the server restarted or the leader changed."
        ));
    }
    warnings.extend(rate_limit_warning(&traces));

    let (messages, next) = search.run(shard, &access)?;
    Ok(Some(TraceRecord {
        vhost: text(&shard.name),
        traces,
        rate_limit: MESSAGES_PER_SECOND_MAX,
        records_since,
        evicted: summary.evicted,
        bytes: summary.bytes,
        bytes_max: summary.bytes_max,
        warnings,
        messages,
        next: next.map(|id| id.to_string()),
    }))
}

fn rate_limit_warning(traces: &[TraceState]) -> Option<String> {
    let skipped: u64 = traces.iter().map(|trace| trace.skipped).sum();
    if skipped == 0 {
        return None;
    }
    Some(format!(
        "{skipped} messages were skipped, because a trace follows at most {MESSAGES_PER_SECOND_MAX} new messages a second."
    ))
}

fn trace_state(node: &Node, shard: &ShardDriver, trace: &Trace, now: u64) -> TraceState {
    let catalog = node.catalog.read();
    let name = text(&trace.name);
    let stored = catalog
        .vhost(shard.name.as_bytes())
        .message_traces
        .iter()
        .find(|stored| stored.kind == trace.kind && stored.name == name);
    TraceState {
        kind: match trace.kind {
            TraceKind::Exchange => TraceTarget::Exchange,
            TraceKind::Queue => TraceTarget::Queue,
            TraceKind::Topic => TraceTarget::Topic,
        },
        name: if name.is_empty() {
            DEFAULT_EXCHANGE.to_owned()
        } else {
            name
        },
        user: stored.map_or_default(|stored| stored.user.clone()),
        started_at: format_timestamp(trace.started_at),
        ends_at: format_timestamp(trace.ends_at),
        running: trace.ends_at > now,
        traced: trace.traced,
        skipped: trace.skipped,
    }
}
