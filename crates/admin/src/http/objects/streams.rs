//! `/api/queues/{vhost}/{name}/stream`: the offsets and readers of a stream, and its truncation.
//!
//! A reader is a connected consumer of a stream. A stored offset is the last offset that a named
//! consumer has processed. Links, such as shovels, store offsets too. The extractor `VhostRequest`
//! holds the caller and the shard, which is the state of the path's virtual host.

pub(crate) mod clients;
pub(crate) mod messages;
pub(crate) mod offsets;
pub(crate) mod super_streams;

use std::collections::BTreeMap;

use menzil_base::log::{self, format_timestamp};
use menzil_core::{ReaderKind, ReaderView, Right, StreamView, Subject};
use menzil_model::{Escaped, Name};
use menzil_node::driver::shard_driver::{Batch, FlushList, ShardDriver};
use menzil_node::monitoring::views;

use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, not_found_with_reason, object_not_found};
use crate::http::request::fields::Short;
use crate::http::request::read_request::{ReadRequest, text};

pub(crate) use clients::as_consumers;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamStatus {
    /// The offset of the oldest message.
    first_offset: u64,
    /// The offset that the next message gets.
    next_offset: u64,
    /// When the oldest message was stored.
    first_time: Option<String>,
    /// The size that `x-max-length-bytes` limits.
    bytes: u64,
    /// AMQP consumers, and subscriptions of the stream protocol.
    readers: Vec<StreamReader>,
    stored_offsets: Vec<StoredOffset>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamReader {
    /// The name of the reader's connection. Null if it belongs to another user and the caller lacks
    /// the `monitoring` tag.
    connection: Option<String>,
    consumer_tag: String,
    /// The name under which an AMQP consumer stores its offset, or that of a subscription's group.
    name: Option<String>,
    /// False while another member of its group is the single active consumer.
    active: bool,
    /// The offset of the next message for the reader.
    next_offset: u64,
    /// The number of messages that have not been sent to the reader yet.
    lag: u64,
    delivered: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StoredOffset {
    name: String,
    /// The last offset that the consumer has processed.
    offset: u64,
    /// The number of messages after that offset, including those that the stream has removed.
    /// `/api/stream/offsets` counts the two separately.
    lag: u64,
}

/// Returns the offsets of a stream, its readers and their lag.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/stream", tag = "streams",
    responses((status = 200, body = StreamStatus))))]
pub(crate) async fn show(request: ReadRequest, Path((_, name)): Path<(String, Short)>) -> Reply {
    let StreamView {
        summary,
        readers,
        offsets,
        ..
    } = committed_view(&request, &name).await?;
    let stored = offsets.iter().map(|(name, offset)| StoredOffset {
        name: text(name),
        offset: *offset,
        lag: summary.next_offset.saturating_sub(offset.saturating_add(1)),
    });
    ok(&StreamStatus {
        first_offset: summary.first_offset,
        next_offset: summary.next_offset,
        first_time: summary.first_time_ms.map(format_timestamp),
        bytes: summary.bytes,
        readers: readers
            .iter()
            .map(|view| describe_reader(&request, view))
            .collect(),
        stored_offsets: stored.collect(),
    })
}

fn describe_reader(request: &ReadRequest, view: &ReaderView) -> StreamReader {
    let (connection, consumer_tag) = match &view.kind {
        ReaderKind::Consumer { channel, tag } => (channel.connection, text(tag)),
        ReaderKind::Subscription {
            connection, number, ..
        } => (*connection, subscription_tag(*number)),
    };
    let connection = views::connection(&request.node, connection)
        .filter(|connection| request.can_see_connection(connection));
    StreamReader {
        connection: connection.map(|connection| connection.name()),
        consumer_tag,
        name: view.name.as_ref().map(text),
        active: view.is_active,
        next_offset: view.next_offset,
        lag: view.lag,
        delivered: view.delivered,
    }
}

/// RabbitMQ's consumer tag for a subscription.
fn subscription_tag(number: u8) -> String {
    format!("stream.subid-{number}")
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Tracking {
    /// The stored offset of each named consumer.
    offsets: BTreeMap<String, u64>,
    /// The last publishing ID of each named publisher.
    writers: BTreeMap<String, u64>,
}

/// Returns the stored offsets and publishing IDs of a stream.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/{vhost}/{name}/tracking", tag = "streams",
    responses((status = 200, body = Tracking))))]
pub(crate) async fn tracking(
    request: ReadRequest,
    Path((_, name)): Path<(String, Short)>,
) -> Reply {
    let view = committed_view(&request, &name).await?;
    let by_name = |entries: &[(Name, u64)]| {
        entries
            .iter()
            .map(|(name, number)| (text(name), *number))
            .collect()
    };
    ok(&Tracking {
        offsets: by_name(&view.offsets),
        writers: by_name(&view.sequences),
    })
}

/// Returns a view of the stream, once the offsets in it are on disk.
async fn committed_view(request: &ReadRequest, name: &Short) -> Result<StreamView, ApiError> {
    let shard = request.shard()?;
    let view = shard.inspect(|shard| shard.view_stream(name.as_bytes()));
    request.node.log.sync(&shard.commit_progress).await?;
    view.ok_or_else(|| stream_not_found(shard, name))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Truncation {
    /// The offset of the first message to keep.
    before: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Truncated {
    /// The number of messages that were removed.
    removed: u64,
}

/// Removes the messages before an offset, and responds once that is on disk.
///
/// Needs configure permission on the stream. The other messages keep their offsets.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/stream/truncate", tag = "streams",
    request_body = Truncation, responses((status = 200, body = Truncated))))]
pub(crate) async fn truncate(
    vhost_request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<Truncation>,
) -> Reply {
    check_permission(&vhost_request, &name, Right::Configure).await?;
    let removed = run_and_commit(&vhost_request, |batch, to_flush| {
        let Some(stream) = batch
            .shard()
            .view_queue(name.as_bytes())
            .and_then(|queue| queue.stream)
        else {
            return Err(stream_not_found(&vhost_request.shard, &name));
        };
        if body.before > stream.next_offset {
            let end = stream.next_offset;
            return Err(ApiError::bad_request(format_args!(
                "before: the stream ends at offset {end}; use {end} to remove every message"
            )));
        }
        Ok(batch
            .truncate_stream(name.as_bytes(), body.before, to_flush)
            .unwrap_or(0))
    })
    .await??;

    let vhost = &vhost_request.shard.name;
    let stream = &name.name();
    let user = &vhost_request.caller.name();
    log::info(
        "stream truncated",
        &[
            ("virtual_host", vhost),
            ("stream", stream),
            ("removed", &removed),
            ("by", user),
        ],
    );
    ok(&Truncated { removed })
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewOffset {
    /// The last offset that counts as processed.
    offset: u64,
}

/// Stores the offset of a named consumer, which takes effect when it next starts.
///
/// Needs read permission on the stream, and for the offset of a link also configure permission.
#[cfg_attr(test, utoipa::path(put, path = "/api/queues/{vhost}/{name}/stream/offsets/{consumer}", tag = "streams",
    request_body = NewOffset))]
pub(crate) async fn set_offset(
    vhost_request: VhostRequest,
    Path((_, name, consumer)): Path<(String, Short, Short)>,
    Body(body): Body<NewOffset>,
) -> Reply {
    store_offset(&vhost_request, &name, consumer.name(), Some(body.offset)).await
}

/// Removes the stored offset of a named consumer.
///
/// Needs read permission on the stream, and for the offset of a link also configure permission.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/queues/{vhost}/{name}/stream/offsets/{consumer}",
        tag = "streams"
    )
)]
pub(crate) async fn delete_offset(
    vhost_request: VhostRequest,
    Path((_, name, consumer)): Path<(String, Short, Short)>,
) -> Reply {
    store_offset(&vhost_request, &name, consumer.name(), None).await
}

/// Stores a consumer's offset, or removes it if `offset` is `None`.
async fn store_offset(
    vhost_request: &VhostRequest,
    name: &Short,
    consumer: Name,
    offset: Option<u64>,
) -> Reply {
    check_offset_rights(vhost_request, name, &consumer).await?;
    run_and_commit(vhost_request, |batch, to_flush| {
        let shard = batch.shard();
        let id = shard
            .stream_id(name.as_bytes())
            .ok_or_else(|| stream_not_found(&vhost_request.shard, name))?;
        if offset.is_none() && shard.stored_offset(id, &consumer).is_none() {
            return Err(offset_not_found(&consumer));
        }
        let end = shard
            .view_queue(name.as_bytes())
            .and_then(|queue| queue.stream)
            .map_or(0, |stream| stream.next_offset);
        if offset.is_some_and(|offset| offset >= end) {
            return Err(ApiError::bad_request(format_args!(
                "offset: it must be below the stream's next offset, {end}"
            )));
        }
        if !batch.store_offset(id, consumer, offset, to_flush) {
            return Err(ApiError::unavailable("the disk is full"));
        }
        Ok(())
    })
    .await??;
    no_content()
}

/// Runs `work` with the shard locked, and returns its result once its changes are on disk. The
/// flush list collects the connections that have new output, which is written after unlocking.
async fn run_and_commit<T>(
    vhost_request: &VhostRequest,
    work: impl FnOnce(&mut Batch<'_>, &mut FlushList) -> T,
) -> Result<T, ApiError> {
    let mut to_flush = FlushList::new();
    let result = work(
        &mut vhost_request.shard.batch(&vhost_request.node),
        &mut to_flush,
    );
    vhost_request.node.flush(&mut to_flush);
    vhost_request
        .node
        .log
        .sync(&vhost_request.shard.commit_progress)
        .await?;
    Ok(result)
}

/// Fails with 401 unless the caller has the permission.
async fn check_permission(
    vhost_request: &VhostRequest,
    stream: &Short,
    right: Right,
) -> Result<(), ApiError> {
    if vhost_request
        .has_permission(Subject::Queue(stream.as_bytes(), right))
        .await?
    {
        return Ok(());
    }
    let right = right.name();
    let stream = Escaped(stream.as_bytes());
    Err(ApiError::not_authorised(format_args!(
        "this needs {right} permission on stream '{stream}'"
    )))
}

/// Fails with 401 unless the caller may change the stored offset of this consumer.
async fn check_offset_rights(
    vhost_request: &VhostRequest,
    stream: &Short,
    consumer: &Name,
) -> Result<(), ApiError> {
    check_permission(vhost_request, stream, Right::Read).await?;
    if menzil_core::forwarding::is_link_name(consumer.as_bytes()) {
        check_permission(vhost_request, stream, Right::Configure).await?;
    }
    Ok(())
}

fn offset_not_found(consumer: &Name) -> ApiError {
    not_found_with_reason(&format!(
        "the stream has no offset for consumer '{consumer}'"
    ))
}

fn stream_not_found(shard: &ShardDriver, name: &Short) -> ApiError {
    object_not_found("stream", name.as_bytes(), &text(&shard.name))
}
