//! `/api/consumers`: lists consumers.

use menzil_base::host;
use menzil_core::ConsumerView;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::views;

use super::list::Lazy;
use super::prelude::*;
use super::read_request::{ReadRequest, text};
use crate::definitions::json_of;

pub(super) fn routes() -> Routes {
    Routes::default()
        .routes(routes!(list))
        .routes(routes!(list_in))
}

/// Lists the consumers of all virtual hosts.
#[utoipa::path(get, path = "/api/consumers", tag = "channels",
    responses((status = 200, body = Listing<schemas::Consumer>)))]
async fn list(request: ReadRequest) -> Reply {
    request.answer(|request, _| all(request)).await
}

/// Lists the consumers of a virtual host.
#[utoipa::path(get, path = "/api/consumers/{vhost}", tag = "channels",
    responses((status = 200, body = Listing<schemas::Consumer>)))]
async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

fn all(request: &ReadRequest) -> Reply {
    let mut items = Vec::new();
    for shard in &request.shards {
        let mut all: Vec<_> = views::consumers(shard).collect();
        all.sort_by(|a, b| (&a.queue, &a.tag).cmp(&(&b.queue, &b.tag)));
        for one in all {
            items.push(Lazy(text(&one.tag), move || {
                json(&request.node, shard, &one)
            }));
        }
    }
    request.query.list(items)
}

pub(super) fn json(node: &Node, shard: &ShardDriver, consumer: &ConsumerView) -> Value {
    let id = consumer.channel.channel;
    let channel = views::connection(node, consumer.channel.connection).map(|connection| {
        json!({
            "name": connection.channel_name(id),
            "number": id.number(),
            "node": host::node_name(),
            "user": text(&connection.opened.user),
            "connection_name": connection.name(),
            "peer_host": connection.link.peer.ip(),
            "peer_port": connection.link.peer.port(),
        })
    });
    let activity = match consumer.single_active {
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
        "activity_status": activity,
        "prefetch_count": consumer.prefetch,
        "consumer_timeout": consumer.timeout_ms.unwrap_or(0),
        "arguments": json_of(&consumer.arguments),
    })
}
