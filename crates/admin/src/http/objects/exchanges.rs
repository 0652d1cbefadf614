//! `/api/exchanges`: lists, shows, declares and deletes exchanges.
//!
//! `ReadRequest` holds the caller, the query options and the shards (virtual hosts) that a request
//! covers. The extractor `VhostRequest` holds the caller and the shard, which is the state of the
//! path's virtual host. `Short` is a name of at most 255 bytes.

use std::borrow::Cow;

use menzil_core::{ExchangeDeclare, ExchangeView, PoliciesView, Request, Shard};
use menzil_model::Name;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use crate::definitions::table_to_json;
use crate::history::ObjectMetrics;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::{Arguments, Flag, Rest, Short};
use crate::http::request::read_request::{ReadRequest, add_policies, or_not_found, text};
use crate::http::response::list::ListItem;
use crate::http::response::rates::Rates;

/// Lists the exchanges of all virtual hosts.
#[cfg_attr(test, utoipa::path(get, path = "/api/exchanges", tag = "exchanges",
    responses((status = 200, body = Listing<schemas::Exchange>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request.respond_with(list_exchanges).await
}

/// Lists the exchanges of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/exchanges/{vhost}", tag = "exchanges",
    responses((status = 200, body = Listing<schemas::Exchange>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

fn list_exchanges(request: &ReadRequest, rates: &Rates<'_>) -> Reply {
    let policies: Vec<_> = request
        .shards
        .iter()
        .map(|shard| shard.inspect(Shard::view_policies))
        .collect();
    let mut items = Vec::new();
    for (shard, policies) in request.shards.iter().zip(&policies) {
        let mut exchanges: Vec<_> = views::exchanges(shard).collect();
        exchanges.sort_unstable_by(|a, b| a.definition.name.cmp(&b.definition.name));
        items.extend(exchanges.into_iter().map(|exchange| Item {
            shard,
            policies,
            exchange,
            rates,
        }));
    }
    request.query.list_response(items)
}

/// An exchange in a list, with everything that is needed to compute its JSON fields on demand.
struct Item<'a> {
    shard: &'a ShardDriver,
    policies: &'a PoliciesView,
    exchange: ExchangeView,
    rates: &'a Rates<'a>,
}

impl ListItem for Item<'_> {
    fn name(&self) -> Cow<'_, str> {
        text(&self.exchange.definition.name).into()
    }

    fn json(&self) -> Value {
        json(self.shard, self.policies, &self.exchange, self.rates)
    }

    fn field(&self, path: &str) -> Option<Value> {
        Some(match path {
            "name" => self.name().into(),
            "vhost" => text(&self.shard.name).into(),
            "type" => self.exchange.definition.kind.name().into(),
            _ => self.rates.field(
                &ObjectMetrics::from_exchange(self.shard.id, &self.exchange),
                path,
            )?,
        })
    }
}

/// Returns an exchange.
#[cfg_attr(test, utoipa::path(get, path = "/api/exchanges/{vhost}/{name}", tag = "exchanges",
    responses((status = 200, body = schemas::Exchange))))]
pub(crate) async fn show(request: ReadRequest, Path((_, name)): Path<(String, Short)>) -> Reply {
    let work = move |request: &ReadRequest, rates: &Rates<'_>| {
        let shard = request.shard()?;
        let exchange = find(shard, &name)?;
        let policies = shard.inspect(Shard::view_policies);
        request
            .query
            .object_response(json(shard, &policies, &exchange, rates))
    };
    request.respond_with(work).await
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct NewExchange {
    /// The exchange type. Default: `direct`.
    #[serde(rename = "type")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    kind: Option<Short>,
    /// Whether the exchange survives a restart. Default: false.
    #[serde(default)]
    durable: Flag,
    /// Whether the exchange is deleted when its last outgoing binding is removed.
    #[serde(default)]
    auto_delete: Flag,
    /// Whether the exchange accepts messages only from other exchanges.
    #[serde(default)]
    internal: Flag,
    #[serde(default)]
    arguments: Arguments,
    #[serde(flatten)]
    _rest: Rest,
}

/// Declares an exchange.
#[cfg_attr(test, utoipa::path(put, path = "/api/exchanges/{vhost}/{name}", tag = "exchanges", request_body = NewExchange))]
pub(crate) async fn declare(
    vhost_request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<NewExchange>,
) -> Reply {
    name.check_new_name()?;
    let request = Request::ExchangeDeclare(ExchangeDeclare {
        exchange: name.exchange_name(),
        kind: body
            .kind
            .map_or_else(|| Name::from("direct"), |kind| kind.name()),
        passive: false,
        durable: body.durable.0,
        auto_delete: body.auto_delete.0,
        internal: body.internal.0,
        nowait: false,
        arguments: body.arguments.0,
    });
    // Declaring an existing exchange succeeds too, so this lookup decides between 201 and 204.
    let is_new = find(&vhost_request.shard, &name).is_err();
    vhost_request.execute_and_respond(request).await?;
    created(is_new)
}

/// Deletes an exchange and its bindings.
#[cfg_attr(test, utoipa::path(delete, path = "/api/exchanges/{vhost}/{name}", tag = "exchanges", params(
    ("if-unused" = Option<bool>, Query, description = "Delete only if the exchange is the source of no binding and has no delayed messages"),
)))]
pub(crate) async fn delete(
    vhost_request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    let request = Request::ExchangeDelete {
        exchange: find(&vhost_request.shard, &name)?.definition.name,
        if_unused: query.strict_flag("if-unused")?,
        nowait: false,
    };
    vhost_request.execute_and_respond(request).await
}

/// Returns an exchange, or fails with 404. The name `amq.default` means the default exchange.
pub(crate) fn find(shard: &ShardDriver, name: &Short) -> Result<ExchangeView, ApiError> {
    or_not_found(shard.inspect(|shard| {
        shard
            .topology()
            .view_exchange(name.exchange_name().as_bytes())
    }))
}

fn json(
    shard: &ShardDriver,
    policies: &PoliciesView,
    exchange: &ExchangeView,
    rates: &Rates<'_>,
) -> Value {
    let definition = &exchange.definition;
    let mut object = json!({
        "name": text(&definition.name),
        "vhost": text(&shard.name),
        "type": definition.kind.name(),
        "durable": definition.durable,
        "auto_delete": definition.auto_delete,
        "internal": definition.internal,
        "arguments": table_to_json(&definition.arguments),
    });
    add_policies(&mut object, &policies.of_exchange(&definition.name));
    rates.add_fields(
        &mut object,
        ObjectMetrics::from_exchange(shard.id, exchange),
    );
    object
}
