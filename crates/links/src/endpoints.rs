//! Where a link takes messages from and sends them to. Invariant: an [`Endpoint`] has no password.
//!
//! A *link* is a shovel, a federation link or an MQTT bridge. These types describe its two ends for
//! the HTTP API.

use std::sync::Arc;

use menzil_core::Shard;
use menzil_model::{Name, Value};
use menzil_node::driver::Node;

use crate::bridge::Bridge;
use crate::plan::{Plan, TaskKind};
use crate::spec::{Consumer, Source, Spec};
use crate::uri::{Protocol, Uri};

/// One end of a link. It is empty if the definition is not valid.
#[derive(Clone, Debug, Default)]
pub struct Endpoint {
    /// The first URI, without the login.
    pub uri: String,
    /// The end's virtual host, if all of its URIs name the same virtual host of this broker.
    pub vhost: Option<Name>,
    /// A queue, a stream or an AMQP 1.0 address.
    pub queue: Option<Name>,
    pub exchange: Option<Name>,
    /// The binding key at a source, or the routing key at a destination.
    pub key: Option<Name>,
    /// The topic filters that a bridge subscribes to at this end.
    pub topics: Vec<String>,
}

/// The source and the destination in a link's current definition.
#[derive(Default)]
pub struct Endpoints {
    pub source: Endpoint,
    pub destination: Endpoint,
    bridge: Option<Arc<Bridge>>,
    /// The node and the link's consumer, which are needed to count the messages of a local source.
    /// This is `None` for a bridge, and if the link's creator may have lost access to the source.
    source_access: Option<(Arc<Node>, Consumer)>,
}

impl Endpoint {
    /// Creates an endpoint that has only the URI and the virtual host.
    fn from_uris(uris: &[Uri]) -> Self {
        let Some(first) = uris.first() else {
            return Self::default();
        };
        let is_same_local_vhost =
            |uri: &Uri| uri.protocol == Protocol::Local && uri.vhost == first.vhost;
        Self {
            uri: first.redacted.clone(),
            vhost: uris
                .iter()
                .all(is_same_local_vhost)
                .then(|| first.vhost.clone()),
            ..Self::default()
        }
    }
}

impl Endpoints {
    pub(crate) fn from_plan(node: &Arc<Node>, plan: &Plan) -> Self {
        let vhost = &plan.shard.0.name;
        match &plan.task_kind {
            Ok(TaskKind::Forward(spec)) => {
                let source = source_of(spec);
                // A link is suspended while the user who created it lacks a permission. Its status
                // must then not reveal the length of a queue in another virtual host.
                let may_count =
                    plan.suspension_reason.is_none() || source.vhost.as_ref() == Some(vhost);
                Self {
                    source,
                    destination: destination_of(spec),
                    bridge: None,
                    source_access: may_count.then(|| (Arc::clone(node), spec.consumer.clone())),
                }
            }
            Ok(TaskKind::Bridge(bridge)) => {
                let [mut source, destination] = bridge.endpoints();
                source.vhost = Some(vhost.clone());
                Self {
                    source,
                    destination,
                    bridge: Some(Arc::clone(bridge)),
                    source_access: None,
                }
            }
            Ok(TaskKind::Register) | Err(_) => Self::default(),
        }
    }

    /// The topic under which a bridge sends a local message to the other broker, if it does.
    pub fn remote_topic(&self, topic: &[u8]) -> Option<Vec<u8>> {
        self.bridge.as_ref()?.remote_topic(topic)
    }

    /// Returns how many messages wait at the source, not counting the `pending` ones that the link
    /// holds. Returns `None` if the source is not on this node or cannot be counted.
    pub(crate) fn source_length(&self, pending: u64) -> Option<u64> {
        let (node, consumer) = self.source_access.as_ref()?;
        let shard = node.shards.get(self.source.vhost.as_ref()?.as_bytes())?;
        let name = self.source.queue.as_ref()?.as_bytes();
        shard.inspect(|shard| match shard.view_queue(name) {
            Some(queue) if queue.stream.is_some() => {
                Some(count_unread(shard, name, consumer)?.saturating_sub(pending))
            }
            queue => Some(queue.map_or(0, |queue| queue.ready)),
        })
    }
}

/// Counts a stream's messages after the link's stored offset. Without an offset, the count is known
/// only if the link starts at `first`.
fn count_unread(shard: &Shard, stream: &[u8], consumer: &Consumer) -> Option<u64> {
    let queue = shard.view_queue(stream)?;
    let string_argument = |key: &str| match consumer.arguments.find(key.as_bytes()) {
        Some(Value::LongString(text)) => Some(text),
        _ => None,
    };
    let name = string_argument("x-stream-consumer-name")
        .map_or_else(|| consumer.name.clone(), Name::truncated_from);
    let next = match shard.stored_offset(queue.definition.id, &name) {
        // `u64::MAX` stands for the position before offset 0.
        Some(last) => last.wrapping_add(1),
        None if string_argument("x-stream-offset").is_some_and(|start| start == b"first") => 0,
        None => return None,
    };
    let summary = queue.stream?;
    Some(
        summary
            .next_offset
            .saturating_sub(next.max(summary.first_offset)),
    )
}

fn source_of(spec: &Spec) -> Endpoint {
    let (exchange, key) = match &spec.source {
        Source::Queue(_) => (None, None),
        Source::Exchange { exchange, key, .. } => (Some(exchange.clone()), Some(key.clone())),
        Source::Upstream(upstream) => (Some(upstream.exchange.name.clone()), None),
    };
    let first = spec.source_uris.first();
    Endpoint {
        queue: first.map(|uri| spec.source.queue(&uri.vhost).name),
        exchange,
        key,
        ..Endpoint::from_uris(&spec.source_uris)
    }
}

fn destination_of(spec: &Spec) -> Endpoint {
    let exchange = spec.rewrite.exchange.clone();
    let key = spec.rewrite.routing_key.clone();
    let is_default_exchange = exchange.as_ref().is_some_and(Name::is_empty);
    let declared_queue = spec
        .destination
        .queue
        .as_ref()
        .map(|queue| queue.name.clone());
    let end = Endpoint::from_uris(&spec.destination_uris);
    if declared_queue.is_some() {
        Endpoint {
            queue: declared_queue,
            ..end
        }
    } else if is_default_exchange && key.is_some() {
        // The default exchange routes to the queue that the key names.
        Endpoint { queue: key, ..end }
    } else {
        Endpoint {
            exchange,
            key,
            ..end
        }
    }
}
