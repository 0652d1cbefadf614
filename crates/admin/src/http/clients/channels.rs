//! `/api/channels`: lists and shows channels.
//!
//! `ReadRequest` holds the caller, the query options and the shards (virtual hosts) that a request
//! covers.

use std::borrow::Cow;

use menzil_base::host;
use menzil_core::ChannelView;
use menzil_model::{ConnectionId, Map};
use menzil_node::driver::connection_view::ConnectionView;
use menzil_node::monitoring::views;

use super::{connections, consumers};
use crate::history::ObjectMetrics;
use crate::http::prelude::*;
use crate::http::request::read_request::{ReadRequest, extend_object, or_not_found, text};
use crate::http::response::list::ListItem;
use crate::http::response::rates::Rates;

/// Lists channels. Users without the `monitoring` tag see only their own.
#[cfg_attr(test, utoipa::path(get, path = "/api/channels", tag = "channels",
    responses((status = 200, body = Listing<schemas::Channel>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, rates| {
            list_channels(request, rates, connections::visible_connections(request))
        })
        .await
}

/// Lists the channels of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/vhosts/{vhost}/channels", tag = "channels",
    responses((status = 200, body = Listing<schemas::Channel>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

/// Lists the channels of a connection.
#[cfg_attr(test, utoipa::path(get, path = "/api/connections/{name}/channels", tag = "channels",
    responses((status = 200, body = Listing<schemas::Channel>))))]
pub(crate) async fn list_of(request: ReadRequest, Path(name): Path<String>) -> Reply {
    request
        .respond_with(move |request, rates| {
            list_channels(request, rates, [connections::find(request, &name)?])
        })
        .await
}

/// Returns a channel and its consumers.
#[cfg_attr(test, utoipa::path(get, path = "/api/channels/{name}", tag = "channels",
    params(("consumer_details" = Option<bool>, Query, description = "`false` leaves the consumers out")),
    responses((status = 200, body = schemas::Channel))))]
pub(crate) async fn show(request: ReadRequest, Path(name): Path<String>) -> Reply {
    request
        .respond_with(move |request, rates| channel_reply(request, rates, &name))
        .await
}

fn channel_reply(request: &ReadRequest, rates: &Rates<'_>, name: &str) -> Reply {
    // A channel's name is its connection's name, a space and its number.
    let (connection_name, _) = or_not_found(name.rsplit_once(' '))?;
    let connection = connections::find(request, connection_name)?;
    let shard = &connection.shard;
    let mut channels =
        views::channels(shard).filter(|channel| channel.key.connection == connection.handle.id);
    let channel = or_not_found(
        channels.find(|channel| connection.channel_name(channel.key.channel) == name),
    )?;

    let mut details = Vec::new();
    if request.query.text("consumer_details") != Some("false") {
        for (consumer, progress) in views::consumers_with_progress(shard) {
            if consumer.channel == channel.key {
                details.push(consumers::json(request, shard, consumer, &progress));
            }
        }
    }
    let mut object = json(&connection, &channel, rates);
    extend_object(&mut object, json!({ "consumer_details": details }));
    request.query.object_response(object)
}

/// Lists the channels that belong to the given connections, ordered by name.
fn list_channels(
    request: &ReadRequest,
    rates: &Rates<'_>,
    connections: impl IntoIterator<Item = ConnectionView>,
) -> Reply {
    let connections: Map<ConnectionId, _> = connections
        .into_iter()
        .map(|connection| (connection.handle.id, connection))
        .collect();
    let mut items = Vec::new();
    for channel in request
        .shards
        .iter()
        .flat_map(|shard| views::channels(shard))
    {
        if let Some(connection) = connections.get(&channel.key.connection) {
            let name = connection.channel_name(channel.key.channel);
            items.push(Item {
                name,
                connection,
                channel,
                rates,
            });
        }
    }
    items.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    request.query.list_response(items)
}

/// A channel in a list, whose JSON fields are computed on demand.
struct Item<'a> {
    name: String,
    connection: &'a ConnectionView,
    channel: ChannelView,
    rates: &'a Rates<'a>,
}

impl ListItem for Item<'_> {
    const SEARCH_FIELDS: &'static [&'static str] = &["user", "client_name"];

    fn name(&self) -> Cow<'_, str> {
        Cow::from(&self.name)
    }

    fn json(&self) -> Value {
        json(self.connection, &self.channel, self.rates)
    }

    fn field(&self, path: &str) -> Option<Value> {
        let connection = self.connection;
        let channel = &self.channel;
        Some(match path {
            "name" => self.name().into(),
            "vhost" => text(&connection.shard.name).into(),
            "user" => text(&connection.info.user).into(),
            "client_name" => connection.client_name().into(),
            "number" => channel.key.channel.number().into(),
            "confirm" => channel.confirms.is_some().into(),
            "transactional" => channel.uncommitted.is_some().into(),
            "consumer_count" => channel.consumers.into(),
            "prefetch_count" => channel.prefetch.into(),
            "global_prefetch_count" => channel.global_prefetch.into(),
            "messages_unacknowledged" => channel.unsettled.into(),
            "messages_unconfirmed" => connection.unconfirmed_count(channel.key.channel).into(),
            _ => self
                .rates
                .field(&ObjectMetrics::from_channel(channel), path)?,
        })
    }
}

fn json(connection: &ConnectionView, channel: &ChannelView, rates: &Rates<'_>) -> Value {
    let id = channel.key.channel;
    // These count the publishes and acknowledgements of the open transaction, if there is one.
    let (publishes, settles) = channel.uncommitted.unwrap_or_default();
    let mut object = json!({
        "name": connection.channel_name(id),
        "number": id.number(),
        "node": host::node_name(),
        "state": "running",
        "vhost": text(&connection.shard.name),
        "user": text(&connection.info.user),
        "client_name": connection.client_name(),
        "connection_details": connections::details(connection),
        "confirm": channel.confirms.is_some(),
        "transactional": channel.uncommitted.is_some(),
        "consumer_count": channel.consumers,
        "prefetch_count": channel.prefetch,
        "global_prefetch_count": channel.global_prefetch,
        "messages_unacknowledged": channel.unsettled,
        "messages_unconfirmed": connection.unconfirmed_count(id),
        "messages_uncommitted": publishes,
        "acks_uncommitted": settles,
    });
    rates.add_fields(&mut object, ObjectMetrics::from_channel(channel));
    object
}
