//! The collections `_mqtt` and `_amqp`: the durable state of a virtual host as documents.
//!
//! Nothing is stored or changed. The documents are generated while a query runs, from copies that
//! are made in batches, so two documents may reflect different moments. A message becomes a
//! document only if the caller could also read it through the route for its queue or for retained
//! messages.

use std::ops::ControlFlow::{self, Continue};

use base64ct::{Base64, Encoding as _};
use menzil_core::{BindingView, Bindings, Object, Options, Right, Shard, Subject, TopicNotes};
use menzil_model::{Message, Name, QueueId, text_of};
use menzil_node::driver::connection_view::connection;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::inspection::peek;
use menzil_node::monitoring::views;

use crate::definitions::table_to_json;
use crate::http::messaging::payload::body_prefix;
use crate::http::mqtt::retained_payloads::TopicReadAccess;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::read_request::{extend_object, text};

/// The size at which a payload in a document is truncated.
const PAYLOAD_BYTES_MAX: u64 = 1 << 20;

/// The number of retained messages that are looked up each time the shard is locked.
const RETAINED_BATCH_SIZE: usize = 256;

#[derive(Clone, Copy)]
pub(super) enum BrokerState {
    Mqtt,
    Amqp,
}

impl BrokerState {
    pub(super) fn from_name(name: &str) -> Option<Self> {
        match name {
            "_mqtt" => Some(Self::Mqtt),
            "_amqp" => Some(Self::Amqp),
            _ => None,
        }
    }

    /// Calls `emit` with each document until it returns `Break`. Some documents that cannot match
    /// `filter` are skipped, but the caller must still apply the filter. Blocks the thread.
    pub(super) fn generate(
        self,
        request: &VhostRequest,
        filter: &Value,
        emit: &mut dyn FnMut(Value) -> ControlFlow<()>,
    ) {
        let mut generator = Generator {
            node: &request.node,
            shard: &request.shard,
            caller: &request.caller,
            access: TopicReadAccess::new(
                &request.node,
                &request.caller,
                request.shard.name.as_bytes(),
            ),
            filter,
            emit,
        };
        let _stopped = match self {
            Self::Mqtt => generator.emit_mqtt(),
            Self::Amqp => generator.emit_amqp(),
        };
    }
}

/// Produces the documents of one query. Its methods return `Break` once the query needs no more.
struct Generator<'a> {
    node: &'a Node,
    shard: &'a ShardDriver,
    caller: &'a Caller,
    /// Checks the caller's permissions on topics and queues.
    access: TopicReadAccess<'a>,
    filter: &'a Value,
    emit: &'a mut dyn FnMut(Value) -> ControlFlow<()>,
}

impl Generator<'_> {
    /// Returns false if the filter requires a different string in the field. This avoids reading
    /// messages that cannot match.
    fn filter_allows(&self, field: &str, value: &str) -> bool {
        let required = self.filter.get(field).and_then(Value::as_str);
        required.is_none_or(|required| required == value)
    }

    fn may_read_queue(&self, name: &[u8]) -> bool {
        let subject = Subject::Queue(name, Right::Read);
        self.access
            .owner
            .check(self.shard.name.as_bytes(), subject)
            .is_ok()
    }

    fn emit_mqtt(&mut self) -> ControlFlow<()> {
        if self.filter_allows("_kind", "retain") {
            self.emit_retained()?;
        }
        for session in views::sessions(self.shard).filter(|session| session.durable) {
            if self.filter_allows("client", &text_of(&session.client_id)) {
                self.emit_subscriptions(&session.client_id)?;
                self.emit_session_messages(&session.client_id)?;
            }
        }
        Continue(())
    }

    fn emit_retained(&mut self) -> ControlFlow<()> {
        let node = self.node;
        let shard = self.shard;
        // List all topics, from the first one on.
        let mut retained = views::retained(shard, b"#", b"").peekable();
        while retained.peek().is_some() {
            let batch: Vec<_> = retained.by_ref().take(RETAINED_BATCH_SIZE).collect();
            let entries: Vec<_> = shard.inspect(|shard| {
                let entries = batch.iter().map(|view| shard.peek_retained(&view.topic));
                entries.collect()
            });
            // Only committed records can be read. A failure need not be reported here, because the
            // query syncs again before it sends its result.
            if node.log.sync_blocking(&shard.commit_progress).is_err() {
                return ControlFlow::Break(());
            }
            for (view, entry) in batch.iter().zip(entries) {
                let Some(entry) = entry else {
                    continue;
                };
                if entry.has_expired(shard.now_ms(node))
                    || self.access.may_read(&view.topic) != Ok(true)
                {
                    continue;
                }
                if let Some(found) = peek::read(node, shard, vec![entry], PAYLOAD_BYTES_MAX).pop()
                    && let Some(message) = found.message
                {
                    let document =
                        json!({"_kind": "retain", "topic": text_of(&view.topic), "qos": view.qos});
                    (self.emit)(with_payload(document, &message, found.entry.body_bytes()))?;
                }
            }
        }
        Continue(())
    }

    fn emit_subscriptions(&mut self, client: &[u8]) -> ControlFlow<()> {
        let subscriptions = self
            .shard
            .inspect(|shard| shard.view_subscriptions(client, usize::MAX));
        subscriptions
            .into_iter()
            .flatten()
            .try_for_each(|subscription| {
                (self.emit)(json!({
                    "_kind": "sub",
                    "client": text_of(client),
                    "filter": text_of(&subscription.filter),
                    "qos": Options(subscription.options).qos(),
                }))
            })
    }

    fn emit_session_messages(&mut self, client: &[u8]) -> ControlFlow<()> {
        let queue = self.shard.inspect(|shard| shard.session_queue(client));
        let Some(queue) = queue else {
            return Continue(());
        };
        if !self.filter_allows("_kind", "msg") {
            return Continue(());
        }
        let mut messages = peek::durable_messages(self.node, self.shard, queue, PAYLOAD_BYTES_MAX);
        // Permissions refer to a session by RabbitMQ's two queue names. Either is sufficient.
        let names = [b"qos1", b"qos0"].map(|qos| [b"mqtt-subscription-", client, qos].concat());
        messages.try_for_each(|(entry, message)| {
            let topic = TopicNotes::read(message.notes()).unwrap_or_default().topic;
            let may_read_session = names.iter().any(|name| self.may_read_queue(name));
            if !may_read_session || self.access.may_read(topic) != Ok(true) {
                return Continue(());
            }
            let document = json!({
                "_kind": "msg",
                "client": text_of(client),
                "seq": entry.arrival(),
                "topic": text_of(topic),
                "qos": entry.qos(),
            });
            (self.emit)(with_payload(document, &message, entry.body_bytes()))
        })
    }

    fn emit_amqp(&mut self) -> ControlFlow<()> {
        if self.filter_allows("_kind", "exchange") {
            self.emit_exchanges()?;
        }
        if self.filter_allows("_kind", "bind") {
            self.emit_bindings()?;
        }
        for view in views::queues(self.shard).filter(|view| view.definition.durable) {
            let queue = &view.definition;
            let is_callers_connection = |id| {
                connection(self.node, id).is_some_and(|view| self.caller.owns_connection(&view))
            };
            // An exclusive queue has a connection as its owner, and only the user of that
            // connection may read the queue.
            let is_readable = view.owner.is_none_or(is_callers_connection)
                && self.may_read_queue(queue.name.as_bytes());
            let name = text(&queue.name);
            let arguments = table_to_json(&queue.arguments);
            let mut document = json!({"_kind": "queue", "name": name, "arguments": arguments});
            if !is_readable {
                extend_object(&mut document, json!({"readable": false}));
            }
            (self.emit)(document)?;
            let wants_messages =
                self.filter_allows("_kind", "qmsg") && self.filter_allows("queue", &name);
            if is_readable && wants_messages {
                self.emit_queue_messages(queue.id, &queue.name)?;
            }
        }
        Continue(())
    }

    /// Emits the durable exchanges, except the built-in ones.
    fn emit_exchanges(&mut self) -> ControlFlow<()> {
        for exchange in views::exchanges(self.shard).map(|view| view.definition) {
            let name = text(&exchange.name);
            let is_built_in = name.is_empty() || name.starts_with("amq.");
            if exchange.durable && !is_built_in {
                (self.emit)(json!({
                    "_kind": "exchange",
                    "name": name,
                    "type": exchange.kind.name(),
                    "arguments": table_to_json(&exchange.arguments),
                }))?;
            }
        }
        Continue(())
    }

    fn emit_bindings(&mut self) -> ControlFlow<()> {
        for binding in views::bindings(self.shard, &Bindings::All) {
            let (field, destination) = match &binding.destination {
                Object::Queue(name) => ("queue", name),
                Object::Exchange(name) => ("to_exchange", name),
            };
            if self.shard.inspect(|shard| is_durable(shard, &binding)) {
                (self.emit)(json!({
                    "_kind": "bind",
                    "exchange": text(&binding.source),
                    field: text(destination),
                    "key": text(&binding.key),
                    "arguments": table_to_json(&binding.arguments),
                }))?;
            }
        }
        Continue(())
    }

    fn emit_queue_messages(&mut self, queue: QueueId, name: &Name) -> ControlFlow<()> {
        // Local permissions are checked for each message. An external backend is asked only once
        // per queue.
        let has_local_permissions = self.caller.identity.authority.is_local();
        let mut messages = peek::durable_messages(self.node, self.shard, queue, PAYLOAD_BYTES_MAX);
        messages.try_for_each(|(entry, message)| {
            if has_local_permissions && !self.may_read_queue(name.as_bytes()) {
                return Continue(());
            }
            let (_, properties) = menzil_model::Properties::split(message.properties());
            let document = json!({
                "_kind": "qmsg",
                "queue": text(name),
                "seq": entry.arrival(),
                "exchange": text_of(message.exchange()),
                "rkey": text_of(message.routing_key()),
                "props": Base64::encode_string(properties),
                "body": Base64::encode_string(&body_prefix(&message, PAYLOAD_BYTES_MAX)),
            });
            (self.emit)(with_truncation(document, entry.body_bytes()))
        })
    }
}

fn is_durable(shard: &Shard, binding: &BindingView) -> bool {
    let is_durable_exchange = |name: &Name| {
        let exchange = shard.topology().view_exchange(name.as_bytes());
        exchange.is_some_and(|view| view.definition.durable)
    };
    is_durable_exchange(&binding.source)
        && match &binding.destination {
            Object::Exchange(name) => is_durable_exchange(name),
            Object::Queue(name) => shard
                .view_queue(name.as_bytes())
                .is_some_and(|view| view.definition.durable),
        }
}

/// Adds an MQTT payload of `bytes` bytes: as text, or else as base64.
fn with_payload(mut document: Value, message: &Message, bytes: u64) -> Value {
    let fields = match String::from_utf8(body_prefix(message, PAYLOAD_BYTES_MAX)) {
        Ok(text) => json!({ "payload": text }),
        Err(error) => {
            json!({"payload": Base64::encode_string(error.as_bytes()), "encoding": "base64"})
        }
    };
    extend_object(&mut document, fields);
    with_truncation(document, bytes)
}

/// Adds the original size to a document whose payload of `bytes` bytes was truncated.
fn with_truncation(mut document: Value, bytes: u64) -> Value {
    if bytes > PAYLOAD_BYTES_MAX {
        extend_object(&mut document, json!({ "truncated_from": bytes }));
    }
    document
}
