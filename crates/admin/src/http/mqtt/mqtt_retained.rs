//! `/api/mqtt/retained`: lists and deletes retained messages. There can be millions, so lists are
//! paginated with a topic as the cursor.

use menzil_base::log;
use menzil_core::RetainedView;
use menzil_model::{Name, text_of};
use menzil_mqtt::codec::{TextPolicy, TopicFilter};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use super::mqtt_sessions::DeletedCount;
use super::retained_payloads::{self, RetainedContent};
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::message_bound;
use crate::http::request::read_request::ReadRequest;

/// Lists retained messages. Needs the `monitoring` tag.
///
/// With `truncate`, a message has its payload if the caller has read permission on `mqtt_exchange`
/// and on the topic, and the topic rules allow it.
#[cfg_attr(test, utoipa::path(get, path = "/api/mqtt/retained/{vhost}", tag = "mqtt", params(
    ("filter" = Option<String>, Query, description = "A topic filter. Default: `#`"),
    ("after" = Option<String>, Query, description = "The `next` value of the previous page"),
    ("page_size" = Option<u64>, Query, description = "From 1 to 10000. Default: 1000"),
    ("truncate" = Option<u64>, Query, description = "Adds up to this many bytes of each payload, at most 1 MiB. \
        A page then has at most 100 messages, and fewer if their payloads exceed 4 MiB"),
),
    responses((status = 200, body = RetainedPage))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    let after = request.query.text("after").unwrap_or_default().to_owned();
    list_after(request, Body(Cursor { after })).await
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Cursor {
    /// The `next` value of the previous page.
    after: String,
}

/// Lists retained messages, with `after` in the body for topics that are too long for a URL.
#[cfg_attr(test, utoipa::path(post, path = "/api/mqtt/retained/{vhost}/page", tag = "mqtt", request_body = Cursor,
    responses((status = 200, body = RetainedPage))))]
pub(crate) async fn list_after(
    request: ReadRequest,
    Body(Cursor { after }): Body<Cursor>,
) -> Reply {
    request
        .respond_with(move |request, _| page_response(request, after.as_bytes()))
        .await
}

/// Counts the retained messages that match a topic filter, up to 100,000. Needs the `monitoring`
/// tag.
#[cfg_attr(test, utoipa::path(get, path = "/api/mqtt/retained/{vhost}/count", tag = "mqtt", params(
    ("filter" = Option<String>, Query, description = "A topic filter. Default: `#`"),
),
    responses((status = 200, body = RetainedCount))))]
pub(crate) async fn count(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, _| {
            let filter = checked_filter(request.query.text("filter").unwrap_or("#"))?;
            // The empty cursor starts at the first topic.
            let mut matching = views::retained(request.shard()?, filter, b"");
            let count = matching.by_ref().take(COUNTED_MAX).count();
            let more = matching.next().is_some();
            ok(&RetainedCount { count, more })
        })
        .await
}

/// Deletes the retained messages that match a topic filter. Needs the `administrator` tag.
#[cfg_attr(test, utoipa::path(delete, path = "/api/mqtt/retained/{vhost}", tag = "mqtt", params(
    ("filter" = String, Query, description = "A topic filter"),
    ("if-messages-at-most" = Option<u64>, Query, description = "Answer 409 rather than delete more messages than this"),
),
    responses((status = 200, body = DeletedCount))))]
pub(crate) async fn delete(request: VhostRequest, query: Query) -> Reply {
    run_blocking(move || {
        let filter = checked_filter(query.text("filter").unwrap_or_default())?;
        let bound = message_bound::from_query(&query)?;
        let count_max = usize::try_from(bound).unwrap_or(usize::MAX);
        // Messages are deleted in batches that cannot be undone. They are therefore counted first,
        // so that nothing is deleted if there are already too many.
        let has_bound = count_max < usize::MAX;
        let exceeds_bound = has_bound
            && views::retained(&request.shard, filter, b"")
                .nth(count_max)
                .is_some();
        if exceeds_bound {
            return Err(message_bound::exceeded_error(bound, 0));
        }
        let (count, is_complete) = request
            .shard
            .delete_retained(&request.node, filter, count_max)?
            .ok_or_else(|| ApiError::unavailable("the server is shutting down"))?;
        log::info(
            "retained messages deleted by an operator",
            &[
                ("vhost", &request.shard.name),
                ("filter", &Name::truncated_from(filter)),
                ("count", &count),
                ("by", &request.caller.name()),
            ],
        );
        // Messages that arrived during the deletion have exceeded the limit.
        if !is_complete {
            return Err(message_bound::exceeded_error(bound, count).with_possible_effect());
        }
        ok(&DeletedCount { deleted: count })
    })
    .await
}

fn page_response(request: &ReadRequest, after: &[u8]) -> Reply {
    let query = &request.query;
    let filter = checked_filter(query.text("filter").unwrap_or("#"))?;
    let size @ 1..=PAGE_SIZE_MAX = query.number("page_size")?.unwrap_or(PAGE_SIZE_DEFAULT) else {
        return Err(ApiError::bad_request(format_args!(
            "page_size: must be from 1 to {PAGE_SIZE_MAX}"
        )));
    };
    let truncate = checked_truncate(query.number("truncate")?)?;
    let size = if truncate.is_some() {
        size.min(PAYLOADS_MAX)
    } else {
        size
    };

    let mut items = Vec::<RetainedView>::new();
    let mut bytes = 0;
    let mut next = None;
    for retained in views::retained(request.shard()?, filter, after) {
        if items.len() as u64 == size || bytes > PAGE_BYTES {
            next = items.last().map(|last| text_of(&last.topic));
            break;
        }
        bytes += retained.topic.len() as u64 + retained.payload_bytes.min(truncate.unwrap_or(0));
        items.push(retained);
    }

    let mut payloads = match truncate {
        Some(bytes) => retained_payloads::read(request, &items, bytes)?,
        None => Vec::new(),
    }
    .into_iter();
    let shard = request.shard()?;
    let describe =
        |retained| retained_message(&request.node, shard, retained, payloads.next().flatten());
    let items = items.iter().map(describe).collect();
    ok(&RetainedPage { items, next })
}

pub(super) fn checked_truncate(truncate: Option<u64>) -> Result<Option<u64>, ApiError> {
    if truncate.is_some_and(|bytes| bytes > TRUNCATE_MAX) {
        return Err(ApiError::bad_request(format_args!(
            "truncate: must be at most {TRUNCATE_MAX}"
        )));
    }
    Ok(truncate)
}

/// Validates a topic filter, which must not name a shared subscription.
fn checked_filter(filter: &str) -> Result<&[u8], ApiError> {
    match TopicFilter::parse(filter.as_bytes(), TextPolicy::Any, LEVELS_MAX) {
        Ok(filter) if filter.group().is_none() => Ok(filter.as_bytes()),
        Ok(_) | Err(_) => Err(ApiError::bad_request(
            "filter: expected a topic filter such as a/+/# (in a URL + is %2B and # is %23)",
        )),
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct RetainedPage {
    items: Vec<RetainedMessage>,
    /// The `after` value for the next page; null on the last page.
    next: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct RetainedMessage {
    topic: String,
    qos: u8,
    payload_bytes: u64,
    /// The size that counts towards the limit on retained messages.
    bytes: u64,
    /// When the message expires, in milliseconds since 1970.
    expires_at: Option<u64>,
    /// The content of the message. It is present only if `truncate` is given and the caller may
    /// read the topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<RetainedContent>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct RetainedCount {
    count: usize,
    /// Whether counting stopped at its limit.
    more: bool,
}

pub(super) fn retained_message(
    node: &Node,
    shard: &ShardDriver,
    retained: &RetainedView,
    content: Option<RetainedContent>,
) -> RetainedMessage {
    RetainedMessage {
        topic: text_of(&retained.topic),
        qos: retained.qos,
        payload_bytes: retained.payload_bytes,
        bytes: retained.total_bytes,
        expires_at: retained.expires_at.map(|at| shard.to_system_time(node, at)),
        content,
    }
}

const PAGE_SIZE_DEFAULT: u64 = 1000;
const PAGE_SIZE_MAX: u64 = 10_000;
/// The total size of topics and payloads after which a page ends early.
pub(super) const PAGE_BYTES: u64 = 4 << 20;
/// The maximum number of messages on a page that includes payloads.
pub(super) const PAYLOADS_MAX: u64 = 100;
pub(super) const TRUNCATE_MAX: u64 = 1 << 20;
const COUNTED_MAX: usize = 100_000;
/// The highest valid value of the setting `mqtt_topic_levels_max`.
const LEVELS_MAX: u16 = 1000;
