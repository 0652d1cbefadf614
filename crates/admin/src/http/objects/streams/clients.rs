//! `/api/stream`: the connections, publishers and consumers of the stream protocol.
//!
//! The stream protocol calls a consumer a subscription. A reader is any consumer of a stream, over
//! this protocol or over AMQP. `ReadRequest` holds the caller, the query options and the shards
//! (virtual hosts) that a request covers.

use std::num::NonZeroU16;

use axum::http::HeaderMap;
use menzil_base::config::Protocol;
use menzil_base::host;
use menzil_core::{
    ChannelKey, ConsumerProgress, ConsumerView, PublisherView, ReaderKind, ReaderView,
};
use menzil_model::{ChannelId, Name};
use menzil_node::driver::connection_view::ConnectionView;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use super::subscription_tag;
use crate::definitions::table_to_json;
use crate::http::clients::connections;
use crate::http::prelude::*;
use crate::http::request::fields::Short;
use crate::http::request::read_request::{ReadRequest, or_not_found, text};

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamPublisher {
    #[serde(flatten)]
    client: StreamClient,
    publisher_id: u8,
    /// The publisher's name for deduplication, or an empty string if it has none.
    reference: String,
    published: u64,
    confirmed: u64,
    errored: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamConsumer {
    #[serde(flatten)]
    client: StreamClient,
    subscription_id: u8,
    /// The number of chunks that the broker may still send to the consumer.
    credits: u32,
    /// The number of messages that were sent to the consumer.
    consumed: u64,
    /// The offset that precedes the next message for the consumer.
    offset: u64,
    offset_lag: u64,
    active: bool,
    /// `up`, or in a group `single_active` or `waiting`.
    activity_status: &'static str,
    #[cfg_attr(test, schema(value_type = std::collections::BTreeMap<String, String>))]
    properties: Value,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamClient {
    connection_details: StreamConnectionDetails,
    queue: StreamName,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamConnectionDetails {
    name: String,
    node: &'static str,
    peer_host: String,
    peer_port: u16,
    user: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamName {
    name: String,
    vhost: String,
}

/// Lists the connections of the stream protocol.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/connections", tag = "streams",
    responses((status = 200, body = Listing<schemas::Connection>))))]
pub(crate) async fn list_connections(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, rates| {
            connections::list_response(request, rates, stream_connections(request).into_iter())
        })
        .await
}

/// Lists the stream protocol's connections in a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/connections/{vhost}", tag = "streams",
    responses((status = 200, body = Listing<schemas::Connection>))))]
pub(crate) async fn list_connections_in(request: ReadRequest) -> Reply {
    list_connections(request).await
}

/// Returns a connection of the stream protocol.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/connections/{vhost}/{name}", tag = "streams",
    responses((status = 200, body = schemas::Connection))))]
pub(crate) async fn show_connection(
    request: ReadRequest,
    Path((_, name)): Path<(String, String)>,
) -> Reply {
    // This fails with 404 if the connection uses another protocol.
    find(&request, &name)?;
    connections::show(request, Path(name)).await
}

/// Closes a connection of the stream protocol.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/stream/connections/{vhost}/{name}",
        tag = "streams"
    )
)]
pub(crate) async fn close_connection(
    request: ReadRequest,
    Path((_, name)): Path<(String, String)>,
    headers: HeaderMap,
) -> Reply {
    find(&request, &name)?;
    connections::close(request, Path(name), headers).await
}

/// Lists the publishers of a connection.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/connections/{vhost}/{name}/publishers", tag = "streams",
    responses((status = 200, body = Listing<StreamPublisher>))))]
pub(crate) async fn publishers_of_connection(
    request: ReadRequest,
    Path((_, name)): Path<(String, String)>,
) -> Reply {
    request
        .query
        .list_response(publishers(&find(&request, &name)?, None))
}

/// Lists the consumers of a connection.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/connections/{vhost}/{name}/consumers", tag = "streams",
    responses((status = 200, body = Listing<StreamConsumer>))))]
pub(crate) async fn consumers_of_connection(
    request: ReadRequest,
    Path((_, name)): Path<(String, String)>,
) -> Reply {
    request
        .query
        .list_response(consumers(&find(&request, &name)?))
}

/// Lists the publishers of the stream protocol.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/publishers", tag = "streams",
    responses((status = 200, body = Listing<StreamPublisher>))))]
pub(crate) async fn list_publishers(request: ReadRequest) -> Reply {
    list_all(request, |connection| publishers(connection, None)).await
}

/// Lists the stream protocol's publishers in a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/publishers/{vhost}", tag = "streams",
    responses((status = 200, body = Listing<StreamPublisher>))))]
pub(crate) async fn list_publishers_in(request: ReadRequest) -> Reply {
    list_publishers(request).await
}

/// Lists the publishers of a stream.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/publishers/{vhost}/{name}", tag = "streams",
    responses((status = 200, body = Listing<StreamPublisher>))))]
pub(crate) async fn publishers_of_stream(
    request: ReadRequest,
    Path((_, name)): Path<(String, Short)>,
) -> Reply {
    list_all(request, move |connection| {
        publishers(connection, Some(&name.name()))
    })
    .await
}

/// Lists the consumers of the stream protocol.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/consumers", tag = "streams",
    responses((status = 200, body = Listing<StreamConsumer>))))]
pub(crate) async fn list_consumers(request: ReadRequest) -> Reply {
    list_all(request, consumers).await
}

/// Lists the stream protocol's consumers in a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/consumers/{vhost}", tag = "streams",
    responses((status = 200, body = Listing<StreamConsumer>))))]
pub(crate) async fn list_consumers_in(request: ReadRequest) -> Reply {
    list_consumers(request).await
}

async fn list_all(
    request: ReadRequest,
    items_of: impl Fn(&ConnectionView) -> Vec<Value> + Send + 'static,
) -> Reply {
    request
        .respond_with(move |request, _| {
            request.query.list_response(
                stream_connections(request)
                    .iter()
                    .flat_map(items_of)
                    .collect(),
            )
        })
        .await
}

/// Returns the visible connections of the stream protocol, ordered by name.
fn stream_connections(request: &ReadRequest) -> Vec<ConnectionView> {
    let mut visible: Vec<_> = connections::visible_connections(request)
        .filter(uses_stream_protocol)
        .collect();
    visible.sort_by_cached_key(ConnectionView::name);
    visible
}

fn find(request: &ReadRequest, name: &str) -> Result<ConnectionView, ApiError> {
    let connection = connections::find(request, name)?;
    or_not_found(uses_stream_protocol(&connection).then_some(connection))
}

fn uses_stream_protocol(connection: &ConnectionView) -> bool {
    connection.handle.protocol == Protocol::Stream
}

/// Returns the publishers and readers of a connection. Both lists are empty if it has closed.
fn publishers_and_readers(connection: &ConnectionView) -> (Vec<PublisherView>, Vec<ReaderView>) {
    let found = connection
        .shard
        .inspect(|shard| shard.view_stream_client(connection.handle.id));
    found.unwrap_or_default()
}

/// Returns the publishers of a connection to `stream`, or to all streams if that is `None`.
fn publishers(connection: &ConnectionView, stream: Option<&Name>) -> Vec<Value> {
    let (publishers, _) = publishers_and_readers(connection);
    let selected = publishers
        .into_iter()
        .filter(|view| stream.is_none_or(|name| *name == view.stream));
    let publisher = |view: PublisherView| StreamPublisher {
        client: describe_client(connection, &view.stream),
        publisher_id: view.number,
        reference: text(&view.name),
        published: view.confirmed + view.errored,
        confirmed: view.confirmed,
        errored: view.errored,
    };
    selected.map(|view| json!(publisher(view))).collect()
}

fn consumers(connection: &ConnectionView) -> Vec<Value> {
    let (_, readers) = publishers_and_readers(connection);
    let consumers = readers.into_iter().filter_map(|reader| {
        let ReaderKind::Subscription {
            number,
            credit,
            is_grouped,
            properties,
            ..
        } = &reader.kind
        else {
            return None;
        };
        Some(json!(StreamConsumer {
            client: describe_client(connection, &reader.stream),
            subscription_id: *number,
            credits: *credit,
            consumed: reader.delivered,
            offset: reader.next_offset.saturating_sub(1),
            offset_lag: reader.lag,
            active: reader.is_active,
            activity_status: match (is_grouped, reader.is_active) {
                (false, _) => "up",
                (true, true) => "single_active",
                (true, false) => "waiting",
            },
            properties: table_to_json(properties),
        }))
    });
    consumers.collect()
}

fn describe_client(connection: &ConnectionView, stream: &Name) -> StreamClient {
    StreamClient {
        connection_details: StreamConnectionDetails {
            name: connection.name(),
            node: host::node_name(),
            peer_host: connection.handle.peer_host(),
            peer_port: connection.handle.peer.port(),
            user: text(&connection.info.user),
        },
        queue: StreamName {
            name: text(stream),
            vhost: text(&connection.shard.name),
        },
    }
}

/// Returns the subscriptions of a virtual host, or of one stream, as consumers, because RabbitMQ
/// lists them with the consumers. Their channel number is a placeholder.
pub(crate) fn as_consumers(
    node: &Node,
    shard: &ShardDriver,
    stream: Option<&[u8]>,
) -> Vec<(ConsumerView, ConsumerProgress)> {
    let readers: Vec<_> = if let Some(name) = stream {
        let found = shard.inspect(|shard| shard.view_stream(name));
        found.map_or_default(|stream| stream.readers)
    } else {
        views::connections(node)
            .filter(|connection| {
                uses_stream_protocol(connection) && connection.shard.name == shard.name
            })
            .flat_map(|connection| {
                let (_, readers) = publishers_and_readers(&connection);
                readers
            })
            .collect()
    };
    let mut progress = ConsumerProgress::default();
    progress.no_ack = true;
    readers
        .into_iter()
        .filter_map(subscription_as_consumer)
        .map(|view| (view, progress))
        .collect()
}

/// Returns `None` if the reader is an AMQP consumer and not a subscription.
fn subscription_as_consumer(reader: ReaderView) -> Option<ConsumerView> {
    let ReaderKind::Subscription {
        connection,
        number,
        is_grouped,
        properties,
        ..
    } = reader.kind
    else {
        return None;
    };
    Some(ConsumerView {
        channel: ChannelKey {
            connection,
            channel: ChannelId(NonZeroU16::MAX),
        },
        tag: Name::truncated_from(subscription_tag(number).as_bytes()),
        queue: reader.stream,
        no_ack: true,
        exclusive: false,
        single_active: is_grouped.then_some(reader.is_active),
        prefetch: 0,
        is_blocked: false,
        timeout_ms: None,
        arguments: properties,
    })
}
