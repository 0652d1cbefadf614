//! The story of a traced message as the HTTP API shows it.
//!
//! A story is the record of the steps that one traced message took through the broker.

use menzil_base::log::format_timestamp;
use menzil_core::Object;
use menzil_core::story::{Binding, Detail, Envelope, Step, StepKind, Story};
use menzil_model::{Properties, Table, text_of};
use menzil_node::monitoring::traces::text::{describe, kind_name, object_type, step_time};

use crate::definitions::table_to_json;
use crate::http::prelude::*;
use crate::http::request::read_request::text;

/// The story of one message.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct TracedMessage {
    /// Identifies the story in its virtual host.
    id: String,
    exchange: String,
    routing_key: String,
    /// The MQTT topic of the message, if it has one.
    topic: Option<String>,
    message_id: Option<String>,
    correlation_id: Option<String>,
    /// The trace ID in the message's `traceparent`.
    trace_id: Option<String>,
    /// Its headers or MQTT user properties, up to 1 KiB.
    #[cfg_attr(test, schema(value_type = Object))]
    headers: Value,
    body_bytes: u64,
    /// Whether it is still in a queue, a session, a delay or a collection's backlog.
    waiting: bool,
    /// Sentences that say what the story lacks; empty if it is complete.
    incomplete: Vec<String>,
    /// The steps of the story, oldest first.
    steps: Vec<TracedStep>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TracedStep {
    at: String,
    /// `published`, `routed`, `unroutable`, `returned`, `confirming`, `confirmed`, `nacked`,
    /// `rolled_back`, `enqueued`, `delayed`, `due`, `refused`, `deduplicated`, `delivered`,
    /// `redelivered`, `acknowledged`, `forwarded`, `stored`, `rejected`, `requeued`, `expired`,
    /// `dead_lettered`, `moved`, `purged` or `dropped`.
    kind: &'static str,
    /// The whole step as a sentence.
    text: String,
    /// `queue`, `stream`, `session`, `shared_subscription`, `exchange` or `collection`.
    #[serde(skip_serializing_if = "Option::is_none")]
    object_type: Option<&'static str>,
    /// The name of the object in which the step happened, or the client identifier of a session.
    #[serde(skip_serializing_if = "Option::is_none")]
    object: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    /// The connection's name; absent for the HTTP API and for links on this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    connection: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    protocol: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer_tag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    /// The first 16 bindings that matched.
    #[serde(skip_serializing_if = "Option::is_none")]
    bindings: Option<Vec<TracedBinding>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TracedBinding {
    source: String,
    /// The binding key; null if the destination is the source's alternate exchange.
    routing_key: Option<String>,
    #[cfg_attr(test, schema(value_type = Object))]
    arguments: Value,
    destination: String,
    destination_type: &'static str,
}

impl TracedMessage {
    /// Converts a story for a response. `hidden` is the number of steps that were removed from it
    /// because the caller may not read them.
    pub(super) fn new(story: &Story, hidden: usize) -> Self {
        let message = &story.envelope;
        let properties = Properties::of_stored(&message.properties);
        let headers = Table::copy_from(properties.headers.unwrap_or_default());
        let mut steps: Vec<_> = story.steps.iter().collect();
        // A confirm that still waits for its commit has no time yet, and is sorted last.
        steps.sort_by_key(|step| step_time(step).unwrap_or(u64::MAX));
        Self {
            id: message.id.to_string(),
            exchange: text(&message.exchange),
            routing_key: text(&message.routing_key),
            topic: message.topic.as_deref().map(text_of),
            message_id: properties.message_id.map(text_of),
            correlation_id: properties.correlation_id.map(text_of),
            trace_id: message.trace_parent.map(|(id, _)| format!("{id:032x}")),
            headers: table_to_json(&headers.unwrap_or_default()),
            body_bytes: message.body_bytes,
            waiting: story.is_waiting,
            incomplete: describe_gaps(story, hidden),
            steps: steps
                .iter()
                .map(|step| TracedStep::new(message, step))
                .collect(),
        }
    }
}

/// Describes what is missing from a story.
fn describe_gaps(story: &Story, hidden: usize) -> Vec<String> {
    let steps = story.omitted_steps;
    let headers = story.envelope.omitted_headers;
    let has_publish = story
        .steps
        .first()
        .is_some_and(|step| step.kind == StepKind::Published);

    let mut gaps = Vec::new();
    if !has_publish {
        gaps.push("Its publish and its earlier steps were not traced.".to_owned());
    }
    if steps > 0 {
        gaps.push(format!(
            "Steps or recipients that exceed a story's limits: {steps}."
        ));
    }
    if hidden > 0 {
        gaps.push(format!("Steps in queues that you may not read: {hidden}."));
    }
    if headers > 0 {
        gaps.push(format!("Headers that were too large to record: {headers}."));
    }
    gaps
}

impl TracedStep {
    fn new(message: &Envelope, step: &Step) -> Self {
        let peer = step.client.as_ref().and_then(|client| client.peer.get());
        let at = step_time(step);
        let mut traced = Self {
            at: format_timestamp(at.unwrap_or(step.at)),
            kind: at.map_or("confirming", |_| kind_name(step.kind)),
            text: describe(message, step),
            object_type: step.place.as_ref().map(|place| object_type(place.kind)),
            object: step.place.as_ref().map(|place| text(&place.name)),
            user: step.client.as_ref().map(|client| text(&client.user)),
            connection: peer.map(|peer| peer.connection.clone()),
            protocol: peer.map(|peer| peer.protocol),
            consumer_tag: None,
            reason: None,
            bindings: None,
        };
        match &step.detail {
            Detail::None | Detail::DueAt(_) | Detail::Commit(_) => {}
            Detail::Reason(reason) => traced.reason = Some(reason),
            Detail::Consumer(tag) => traced.consumer_tag = Some(text(tag)),
            Detail::Bindings(bindings) => {
                traced.bindings = Some(bindings.listed.iter().map(TracedBinding::new).collect());
            }
        }
        traced
    }
}

impl TracedBinding {
    fn new(binding: &Binding) -> Self {
        let (destination_type, destination) = match &binding.destination {
            Object::Queue(name) => ("queue", text(name)),
            Object::Exchange(name) => ("exchange", text(name)),
        };
        // The route to an alternate exchange has no binding key and no arguments.
        let condition = binding.condition.as_ref();
        Self {
            source: text(&binding.source),
            routing_key: condition.map(|(key, _)| text(key)),
            arguments: condition
                .map_or_else(|| json!({}), |(_, arguments)| table_to_json(arguments)),
            destination,
            destination_type,
        }
    }
}
