//! `/api/queues`: lists, shows, declares, purges and deletes queues.
//!
//! `ReadRequest` holds the caller, the query options and the shards (virtual hosts) that a request
//! covers. The extractor `VhostRequest` holds the caller and the shard, which is the state of the
//! path's virtual host. `Short` is a name of at most 255 bytes.

mod page;
pub(crate) mod pause;
mod storage;

use std::borrow::Cow;

use menzil_base::host;
use menzil_core::{ConsumerView, PoliciesView, QueueDeclare, QueueView, Request, Shard};
use menzil_model::{Table, TableBuilder};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use self::storage::StorageFields;
use super::streams;
use crate::ages::MessageAges;
use crate::cluster_status::vhost_status;
use crate::definitions::table_to_json;
use crate::delivery_controls::{control_name, pause_warnings};
use crate::history::{Key, ObjectMetrics};
use crate::http::clients::{connections, consumers};
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::{Arguments, Flag, Rest, Short};
use crate::http::request::message_bound;
use crate::http::request::read_request::{
    ReadRequest, add_policies, extend_object, or_not_found, text,
};
use crate::http::response::list::ListItem;
use crate::http::response::rates::Rates;

/// Lists the queues of all virtual hosts.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues", tag = "queues",
    params(("streams" = Option<String>, Query, description = "`only` or `exclude`")),
    responses((status = 200, body = Listing<schemas::Queue>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request.respond_with(list_queues).await
}

/// Same as `/api/queues`.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/detailed", tag = "queues",
    responses((status = 200, body = Listing<schemas::Queue>))))]
pub(crate) async fn list_detailed(request: ReadRequest) -> Reply {
    list(request).await
}

/// Lists the queues of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}", tag = "queues",
    params(("streams" = Option<String>, Query, description = "`only` or `exclude`")),
    responses((status = 200, body = Listing<schemas::Queue>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

fn list_queues(request: &ReadRequest, rates: &Rates<'_>) -> Reply {
    if let Some(reply) = page::by_name(request, rates) {
        return reply;
    }
    let snapshots: Vec<_> = request
        .shards
        .iter()
        .map(|shard| request.queues(shard))
        .collect();
    let replicas: Vec<_> = request
        .shards
        .iter()
        .map(|shard| replicas(&request.node, shard))
        .collect();
    let storage = &StorageFields::for_request(request);

    let mut items = Vec::new();
    let mut sort_keys = Vec::new();
    for ((shard, snapshot), replicas) in request.shards.iter().zip(&snapshots).zip(&replicas) {
        let shard_items = || {
            snapshot.queues().map(|(name, queue)| Item {
                name,
                shard,
                policies: &snapshot.policies,
                replicas,
                queue,
                rates,
                storage,
                sort_key: None,
            })
        };
        items.extend(shard_items());
        // A snapshot caches its sort keys, so requests that share it compute them only once.
        if let Some(field) = request.query.text("sort") {
            let compute = || shard_items().map(|item| item.sort_key(field)).collect();
            sort_keys.push(snapshot.sort_keys(field, compute));
        }
    }
    for (item, key) in items
        .iter_mut()
        .zip(sort_keys.iter().flat_map(|shard_keys| shard_keys.iter()))
    {
        item.sort_key = Some(key);
    }

    match request.query.text("streams") {
        None => {}
        Some("only") => items.retain(|item| item.queue.stream.is_some()),
        Some("exclude") => items.retain(|item| item.queue.stream.is_none()),
        Some(_) => return Err(ApiError::bad_request("streams: expected only or exclude")),
    }
    request.query.list_response(items)
}

/// Returns a queue and its consumers.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}", tag = "queues",
    params(("consumer_details" = Option<bool>, Query, description = "`false` leaves the consumers out")),
    responses((status = 200, body = schemas::Queue))))]
pub(crate) async fn show(request: ReadRequest, Path((_, name)): Path<(String, Short)>) -> Reply {
    request
        .respond_with(move |request, rates| queue_reply(request, rates, &name))
        .await
}

fn queue_reply(request: &ReadRequest, rates: &Rates<'_>, name: &Short) -> Reply {
    let node = &request.node;
    let shard = request.shard()?;
    let queue = &find(shard, name)?;
    let policies = &shard.inspect(Shard::view_policies);
    let mut object = Item {
        name: &text(&queue.definition.name),
        shard,
        policies,
        replicas: &replicas(node, shard),
        queue,
        rates,
        storage: &StorageFields::for_request(request),
        sort_key: None,
    }
    .json();

    // RabbitMQ has these two fields here even if no policy applies.
    for field in ["policy", "operator_policy"] {
        if object.get(field).is_none() {
            extend_object(&mut object, json!({ field: null }));
        }
    }
    extend_object(&mut object, consumer_fields(request, shard, name));
    let warnings = pause_warnings(queue);
    if !warnings.is_empty() {
        extend_object(&mut object, json!({ "pause_warnings": warnings }));
    }
    if let Some(owner) = queue.owner.and_then(|id| views::connection(node, id)) {
        extend_object(
            &mut object,
            json!({ "owner_pid_details": connections::details(&owner) }),
        );
    }
    request.query.object_response(object)
}

/// Returns the fields that describe the consumers of the queue `name`.
fn consumer_fields(request: &ReadRequest, shard: &ShardDriver, name: &Short) -> Value {
    let mut queue_consumers = Vec::new();
    if request.query.text("consumer_details") != Some("false") {
        queue_consumers.extend(views::consumers_of(shard, name.as_bytes()));
        queue_consumers.extend(streams::as_consumers(
            &request.node,
            shard,
            Some(name.as_bytes()),
        ));
    }
    let first_tag_where = |predicate: fn(&ConsumerView) -> bool| {
        let (consumer, _) = queue_consumers
            .iter()
            .find(|(consumer, _)| predicate(consumer))?;
        Some(text(&consumer.tag))
    };
    let details: Value = queue_consumers
        .iter()
        .map(|(consumer, progress)| consumers::json(request, shard, consumer.clone(), progress))
        .collect();
    json!({
        "consumer_details": details,
        "exclusive_consumer_tag": first_tag_where(|consumer| consumer.exclusive),
        "single_active_consumer_tag": first_tag_where(|consumer| consumer.single_active == Some(true)),
    })
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct NewQueue {
    /// Whether the queue survives a restart. Default: false.
    #[serde(default)]
    durable: Flag,
    /// Whether the queue is deleted when its last consumer is cancelled.
    #[serde(default)]
    auto_delete: Flag,
    /// Ignored, because there is no connection to own the queue.
    #[serde(rename = "exclusive")]
    #[serde(default)]
    _exclusive: Flag,
    /// Shorthand for the `x-queue-type` argument.
    #[serde(rename = "type", alias = "queue_type")]
    kind: Option<String>,
    #[serde(default)]
    arguments: Arguments,
    #[serde(flatten)]
    _rest: Rest,
}

/// Declares a queue.
#[cfg_attr(test, utoipa::path(put, path = "/api/queues/{vhost}/{name}", tag = "queues", request_body = NewQueue))]
pub(crate) async fn declare(
    vhost_request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<NewQueue>,
) -> Reply {
    name.check_new_name()?;
    if name.as_bytes().starts_with(menzil_core::DIRECT_REPLY_TO) {
        return Err(ApiError::bad_request("name: reserved for direct reply-to"));
    }
    let request = Request::QueueDeclare(QueueDeclare {
        queue: name.name(),
        passive: false,
        durable: body.durable.0,
        exclusive: false,
        auto_delete: body.auto_delete.0,
        nowait: false,
        arguments: with_type(body.arguments.0, body.kind.as_deref()),
        // Only a server-named queue needs randomness.
        entropy: 0,
    });
    let is_new = find(&vhost_request.shard, &name).is_err();
    vhost_request.execute_and_respond(request).await?;
    created(is_new)
}

/// Adds the `x-queue-type` argument, unless it is already present.
fn with_type(arguments: Table, kind: Option<&str>) -> Table {
    let Some(kind) = kind else { return arguments };
    if kind.is_empty() || arguments.find(QUEUE_TYPE_ARGUMENT.as_bytes()).is_some() {
        return arguments;
    }
    let type_argument = TableBuilder::new().field(
        QUEUE_TYPE_ARGUMENT,
        menzil_model::Value::LongString(kind.as_bytes()),
    );
    Table::copy_from(&[arguments.as_bytes(), type_argument.build().as_bytes()].concat())
        .unwrap_or(arguments)
}

/// Deletes a queue and its messages.
#[cfg_attr(test, utoipa::path(delete, path = "/api/queues/{vhost}/{name}", tag = "queues", params(
    ("if-empty" = Option<bool>, Query, description = "Delete only if no message is ready, or waits for a retry or a dead-letter target"),
    ("if-messages-at-most" = Option<u64>, Query, description = "Answer 409 rather than delete more messages than this"),
    ("if-unused" = Option<bool>, Query, description = "Delete only if the queue has no consumers"),
)))]
pub(crate) async fn delete(
    vhost_request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    let request = Request::QueueDelete {
        queue: find(&vhost_request.shard, &name)?.definition.name,
        if_unused: query.strict_flag("if-unused")?,
        if_empty: query.strict_flag("if-empty")?,
        nowait: false,
    };
    // The limit of `if-messages-at-most` is checked together with the deletion. `call_if` returns
    // `None` if the check fails.
    let bound = message_bound::from_query(&query)?;
    let is_within_bound = move |shard: &Shard| {
        shard
            .view_queue(name.as_bytes())
            .is_none_or(|queue| queue.ready + queue.unsettled <= bound)
    };
    vhost_request
        .execute(move |mut client| async move { client.call_if(request, is_within_bound).await })
        .await?
        .ok_or_else(|| message_bound::exceeded_error(bound, 0))?;
    no_content()
}

/// Purges the ready messages of a queue.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/queues/{vhost}/{name}/contents", tag = "queues")
)]
pub(crate) async fn purge(
    vhost_request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
) -> Reply {
    let queue = find(&vhost_request.shard, &name)?.definition.name;
    vhost_request
        .execute_and_respond(Request::QueuePurge {
            queue,
            nowait: false,
        })
        .await
}

pub(crate) fn find(shard: &ShardDriver, name: &Short) -> Result<QueueView, ApiError> {
    or_not_found(shard.inspect(|shard| shard.view_queue(name.as_bytes())))
}

/// Returns the fields `leader`, `members` and `online`, which are the same for all replicated
/// queues of a virtual host. Returns null on a single node.
fn replicas(node: &Node, shard: &ShardDriver) -> Value {
    vhost_status(node, shard.name.as_bytes()).map_or(Value::Null, |(_, group)| {
        json!({ "leader": host::node_name(), "members": group.members, "online": group.online })
    })
}

/// A queue in a list, with everything that is needed to compute its JSON fields on demand.
struct Item<'a> {
    name: &'a str,
    shard: &'a ShardDriver,
    policies: &'a PoliciesView,
    replicas: &'a Value,
    queue: &'a QueueView,
    rates: &'a Rates<'a>,
    storage: &'a StorageFields<'a>,
    /// The value of the field that the request sorts by.
    sort_key: Option<&'a Value>,
}

impl ListItem for Item<'_> {
    fn name(&self) -> Cow<'_, str> {
        self.name.into()
    }

    fn json(&self) -> Value {
        let mut object: Value = SIMPLE_FIELDS
            .iter()
            .map(|(field, get)| (*field, get(self)))
            .collect();
        let applied = self.policies.of_queue(&self.queue.definition);
        extend_object(
            &mut object,
            json!({ "effective_policy_definition": table_to_json(&applied.definition) }),
        );
        add_policies(&mut object, &applied);
        extend_object(&mut object, json!(ages(self)));
        if let Some(limit) = delivery_limit(self.queue) {
            extend_object(&mut object, json!({ "delivery_limit": limit }));
        }
        add_delivery_controls(&mut object, self.queue);
        if let Some(stream) = self.queue.stream {
            let first = stream.first_offset;
            let next = stream.next_offset;
            let lag = stream.lag_max;
            extend_object(
                &mut object,
                json!({ "first_offset": first, "next_offset": next, "offset_lag": lag }),
            );
        }
        extend_object(&mut object, replica_fields(self));
        if self.queue.kind == "quorum" {
            let waiting = self.queue.waiting_dead_letters;
            extend_object(&mut object, json!({ "messages_dlx": waiting }));
        }
        self.storage.add(&mut object, self.shard, self.queue);
        self.rates.add_fields(
            &mut object,
            ObjectMetrics::from_queue(self.shard.id, self.queue),
        );
        object
    }

    fn cached_sort_key(&self) -> Option<&Value> {
        self.sort_key
    }

    fn field(&self, path: &str) -> Option<Value> {
        if let Some((_, get)) = SIMPLE_FIELDS.iter().find(|(field, _)| *field == path) {
            return Some(get(self));
        }
        if let Some(age) = MessageAges::field(path, || ages(self)) {
            return Some(age);
        }
        let metrics = ObjectMetrics::from_queue(self.shard.id, self.queue);
        self.rates.field(&metrics, path)
    }
}

/// As in RabbitMQ, a quorum queue or a stream has these fields on a single node too.
fn replica_fields(item: &Item<'_>) -> Value {
    let definition = &item.queue.definition;
    if item.replicas.is_null() && item.queue.kind != "classic" {
        let node = host::node_name();
        json!({ "leader": node, "members": [node], "online": [node] })
    } else if definition.durable && !definition.exclusive {
        item.replicas.clone()
    } else {
        Value::Null
    }
}

/// Returns the `delivery_limit` field. As in RabbitMQ, a quorum queue always has it, because
/// clients take a missing field for no limit.
fn delivery_limit(queue: &QueueView) -> Option<Value> {
    match queue.delivery_limit() {
        Some(limit) => Some(limit.into()),
        None => (queue.kind == "quorum").then(|| "unlimited".into()),
    }
}

fn state(queue: &QueueView) -> &'static str {
    if queue.is_paused { "paused" } else { "running" }
}

fn add_delivery_controls(object: &mut Value, queue: &QueueView) {
    if let Some(rate) = queue.delivery_rate() {
        extend_object(object, json!({ "delivery_rate": rate.to_string() }));
    }
    if let Some(limit) = queue.unacked_max() {
        extend_object(object, json!({ "max_unacked": limit }));
    }
    if let Some(control) = queue.limited_by {
        extend_object(object, json!({ "limited_by": control_name(control) }));
    }
}

fn ages(item: &Item<'_>) -> MessageAges {
    MessageAges::new(
        item.queue.oldest_entries().resolve_arrival_times(),
        item.rates.now_ms(item.shard),
    )
}

fn capacity(item: &Item<'_>) -> Value {
    item.queue
        .consumer_capacity(item.rates.now_ms(item.shard))
        .into()
}

/// The name of a JSON field, and the function that computes its value.
type FieldGetter = (&'static str, fn(&Item<'_>) -> Value);

/// The fields that can be computed separately, so that sorting 50,000 queues by one of them is
/// cheap.
const SIMPLE_FIELDS: [FieldGetter; 20] = [
    ("name", |item| item.name.into()),
    ("vhost", |item| text(&item.shard.name).into()),
    ("node", |_| host::node_name().into()),
    ("state", |item| state(item.queue).into()),
    ("type", |item| item.queue.kind.into()),
    ("durable", |item| item.queue.definition.durable.into()),
    ("auto_delete", |item| {
        item.queue.definition.auto_delete.into()
    }),
    ("internal", |_| false.into()),
    ("internal_owner", |_| false.into()),
    ("on_hold", |item| item.queue.is_on_hold.into()),
    ("exclusive", |item| item.queue.definition.exclusive.into()),
    ("consumers", |item| item.queue.consumers.into()),
    ("message_bytes_ready", |item| item.queue.ready_bytes.into()),
    ("message_bytes_unacknowledged", |item| {
        item.queue.unsettled_bytes.into()
    }),
    ("message_bytes", |Item { queue, .. }| {
        (queue.ready_bytes + queue.unsettled_bytes).into()
    }),
    ("memory", |item| item.queue.memory_bytes.into()),
    ("growth_rate", |item| {
        let key = Key::Queue(item.shard.id, item.queue.definition.id);
        item.rates.growth(key).into()
    }),
    ("consumer_capacity", capacity),
    ("consumer_utilisation", capacity),
    ("arguments", |Item { queue, .. }| {
        table_to_json(&with_type(
            queue.definition.arguments.clone(),
            Some(queue.kind),
        ))
    }),
];

const QUEUE_TYPE_ARGUMENT: &str = "x-queue-type";
