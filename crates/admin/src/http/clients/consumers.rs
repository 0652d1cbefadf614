//! `/api/consumers`: lists consumers.
//!
//! `ReadRequest` holds the caller, the query options and the shards (virtual hosts) that a request
//! covers.

use std::borrow::Cow;

use menzil_base::config::Protocol;
use menzil_base::host;
use menzil_core::{ConsumerProgress, ConsumerView};
use menzil_node::driver::connection_view::ConnectionView;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use super::connections;
use crate::definitions::table_to_json;
use crate::doctor::{ConsumerActivity, ConsumerState};
use crate::http::objects::streams;
use crate::http::prelude::*;
use crate::http::request::read_request::{ReadRequest, text};
use crate::http::response::list::ListItem;

/// Lists the consumers of all virtual hosts.
#[cfg_attr(test, utoipa::path(get, path = "/api/consumers", tag = "channels", params(Selection),
    responses((status = 200, body = Listing<schemas::Consumer>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, _| list_consumers(request))
        .await
}

/// Lists the consumers of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/consumers/{vhost}", tag = "channels", params(Selection),
    responses((status = 200, body = Listing<schemas::Consumer>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

/// The query parameters that select consumers.
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct Selection {
    /// Only the consumers of this queue.
    queue: Option<String>,
    /// Only the consumers of the connection with this name.
    connection: Option<String>,
    /// Only the consumers on channels with this number.
    channel: Option<u64>,
    /// Only the consumers in this state. `sort=state` lists stuck and rejecting consumers first.
    state: Option<String>,
}

fn list_consumers(request: &ReadRequest) -> Reply {
    let parameter = |key| request.query.text(key).map(str::to_owned);
    let selection = Selection {
        queue: parameter("queue"),
        connection: parameter("connection"),
        channel: request.query.number("channel")?,
        state: parameter("state"),
    };
    let connection = match selection.connection {
        Some(name) => Some(connections::find(request, &name)?.handle.id),
        None => None,
    };

    let mut items = Vec::new();
    for shard in &request.shards {
        let mut consumers: Vec<_> = match &selection.queue {
            Some(queue) => views::consumers_of(shard, queue.as_bytes()).collect(),
            None => views::consumers_with_progress(shard).collect(),
        };
        // As in RabbitMQ, the subscriptions of the stream protocol are listed as consumers too.
        let stream = selection.queue.as_deref().map(str::as_bytes);
        consumers.extend(streams::as_consumers(&request.node, shard, stream));
        consumers.retain(|(ConsumerView { channel: key, .. }, _)| {
            let matches_connection = connection.is_none_or(|id| id == key.connection);
            let matches_channel = selection
                .channel
                .is_none_or(|number| number == u64::from(key.channel.number()));
            matches_connection && matches_channel
        });
        consumers.sort_by(|(a, _), (b, _)| (&a.queue, &a.tag).cmp(&(&b.queue, &b.tag)));
        for (consumer, progress) in consumers {
            items.push(Item::new(request, shard, consumer, &progress));
        }
    }

    if let Some(state) = selection.state {
        let state = serde_json::from_value::<ConsumerState>(state.into())
            .map_err(|error| ApiError::bad_request(format_args!("state: {error}")))?;
        items.retain(|item| item.activity.state == state);
    }
    request.query.list_response(items)
}

pub(crate) fn json(
    request: &ReadRequest,
    shard: &ShardDriver,
    consumer: ConsumerView,
    progress: &ConsumerProgress,
) -> Value {
    Item::new(request, shard, consumer, progress).json()
}

/// A consumer in a list, whose JSON fields are computed on demand.
struct Item<'a> {
    node: &'a Node,
    shard: &'a ShardDriver,
    consumer: ConsumerView,
    unacknowledged: u64,
    /// The state that the broker's self-diagnosis, the doctor, derives from the consumer's
    /// progress.
    activity: ConsumerActivity,
}

impl<'a> Item<'a> {
    fn new(
        request: &'a ReadRequest,
        shard: &'a ShardDriver,
        consumer: ConsumerView,
        progress: &ConsumerProgress,
    ) -> Self {
        Self {
            node: &request.node,
            shard,
            consumer,
            unacknowledged: progress.unsettled,
            activity: request
                .doctor
                .consumer_activity(&request.node, shard.id, progress),
        }
    }

    fn connection(&self) -> Option<ConnectionView> {
        views::connection(self.node, self.consumer.channel.connection)
    }
}

impl ListItem for Item<'_> {
    const SEARCH_FIELDS: &'static [&'static str] = &["queue.name", "client_name"];

    fn name(&self) -> Cow<'_, str> {
        text(&self.consumer.tag).into()
    }

    fn field(&self, path: &str) -> Option<Value> {
        Some(match path {
            "name" | "consumer_tag" => self.name().into(),
            "queue.name" => text(&self.consumer.queue).into(),
            "queue.vhost" => text(&self.shard.name).into(),
            "client_name" => self
                .connection()
                .and_then(|connection| connection.client_name())
                .into(),
            // The number of the variant is the sort key, so that problems come first.
            "state" => (self.activity.state as u8).into(),
            "messages_unacknowledged" => self.unacknowledged.into(),
            "prefetch_count" => self.consumer.prefetch.into(),
            // A consumer that has never acknowledged sorts as the longest wait.
            "seconds_since_ack" => self.activity.seconds_since_ack.unwrap_or(u64::MAX).into(),
            _ => return None,
        })
    }

    fn json(&self) -> Value {
        let consumer = &self.consumer;
        let shard = self.shard;
        let connection = self.connection();
        let id = consumer.channel.channel;
        let channel = connection.as_ref().map(|connection| {
            let has_channels = connection.handle.protocol != Protocol::Stream;
            json!({
                "name": if has_channels { connection.channel_name(id) } else { String::new() },
                "number": if has_channels { id.number() } else { 0 },
                "node": host::node_name(),
                "user": text(&connection.info.user),
                "connection_name": connection.name(),
                "peer_host": connection.handle.peer_host(),
                "peer_port": connection.handle.peer.port(),
            })
        });
        // `single_active` is `None` unless the queue is in single active consumer mode.
        let activity_status = match consumer.single_active {
            None if consumer.is_blocked => "blocked",
            None => "up",
            Some(true) => "single_active",
            Some(false) => "waiting",
        };
        json!({
            "consumer_tag": text(&consumer.tag),
            "queue": { "name": text(&consumer.queue), "vhost": text(&shard.name) },
            "channel_details": channel.unwrap_or_else(|| json!({})),
            "ack_required": !consumer.no_ack,
            "exclusive": consumer.exclusive,
            "active": consumer.single_active != Some(false),
            "activity_status": activity_status,
            "prefetch_count": consumer.prefetch,
            "consumer_timeout": consumer.timeout_ms.unwrap_or(0),
            "arguments": table_to_json(&consumer.arguments),
            "state": self.activity.state,
            "messages_unacknowledged": self.unacknowledged,
            "seconds_since_ack": self.activity.seconds_since_ack,
            "client_name": connection.and_then(|connection| connection.client_name()),
        })
    }
}
