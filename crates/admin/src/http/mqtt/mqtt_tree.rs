//! `/api/mqtt/retained/{vhost}/tree`: one level of the tree of retained topics.

use menzil_core::RetainedLevel;
use menzil_model::text_of;

use super::mqtt_retained::{
    PAGE_BYTES, PAYLOADS_MAX, RetainedMessage, checked_truncate, retained_message,
};
use super::retained_payloads;
use crate::http::prelude::*;
use crate::http::request::read_request::ReadRequest;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TopicLevels {
    /// Up to 100 topic levels, ordered by name.
    items: Vec<TopicLevel>,
    /// The `after` value for the next page; null on the last page.
    next: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TopicLevel {
    /// The name of the level. It may be empty, like the first level of `/a`.
    name: String,
    /// The message of the topic that ends with this level.
    retained: Option<RetainedMessage>,
    /// The number of retained topics below this level.
    topics_below: usize,
    /// Whether there are more topics than `topics_below`, because counting stopped at its limit.
    more: bool,
}

/// Lists one level of the tree of retained topics. Needs the `monitoring` tag.
///
/// Payloads need the same permissions as in the list of retained messages.
#[cfg_attr(test, utoipa::path(get, path = "/api/mqtt/retained/{vhost}/tree", tag = "mqtt", params(
    ("prefix" = Option<String>, Query, description = "The levels above, each followed by `/`. Default: none"),
    ("after" = Option<String>, Query, description = "The `next` value of the previous page"),
    ("truncate" = Option<u64>, Query, description = "Adds up to this many bytes of each payload, at most 1 MiB"),
),
    responses((status = 200, body = TopicLevels))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, _| page_response(request))
        .await
}

fn page_response(request: &ReadRequest) -> Reply {
    let truncate = checked_truncate(request.query.number("truncate")?)?;
    let (levels, next) = read_levels(request, truncate.unwrap_or(0))?;
    let messages: Vec<_> = levels
        .iter()
        .filter_map(|level| level.retained.clone())
        .collect();
    let mut payloads = match truncate {
        Some(bytes) => retained_payloads::read(request, &messages, bytes)?,
        None => Vec::new(),
    }
    .into_iter();
    let shard = request.shard()?;
    let items = levels
        .into_iter()
        .map(|level| TopicLevel {
            name: text_of(&level.name),
            retained: level.retained.map(|retained| {
                retained_message(&request.node, shard, &retained, payloads.next().flatten())
            }),
            topics_below: level.topics_below,
            more: level.has_more,
        })
        .collect();
    ok(&TopicLevels { items, next })
}

/// Returns a page of levels, and the cursor of the next page. The virtual host is locked for only
/// one level at a time. `truncate` is the number of bytes of each payload that count towards the
/// page's size.
fn read_levels(
    request: &ReadRequest,
    truncate: u64,
) -> Result<(Vec<RetainedLevel>, Option<String>), ApiError> {
    let query = &request.query;
    let shard = request.shard()?;
    let prefix = query.text("prefix").unwrap_or_default();
    let after = query.text("after").unwrap_or_default();
    for (name, text) in [("prefix", prefix), ("after", after)] {
        let lacks_slash = !text.is_empty() && !text.ends_with('/');
        if lacks_slash || text.contains('\0') {
            return Err(ApiError::bad_request(format_args!(
                "{name}: expected a value that ends in /, such as sensors/"
            )));
        }
    }
    // A cursor ends with a slash, so that the cursor of a level with an empty name is not empty.
    let after = after.strip_suffix('/').map(str::as_bytes);
    let mut levels = Vec::<RetainedLevel>::new();
    let mut bytes = 0;
    loop {
        let last = levels.last().map(|last| last.name.as_slice());
        let found =
            shard.inspect(|shard| shard.view_retained_level(prefix.as_bytes(), last.or(after)));
        let Some(level) = found else {
            return Ok((levels, None));
        };
        if levels.len() as u64 == PAYLOADS_MAX || bytes > PAGE_BYTES {
            let next = last.map(|name| format!("{}/", text_of(name)));
            return Ok((levels, next));
        }
        let payload_bytes = level
            .retained
            .as_ref()
            .map_or(0, |retained| retained.payload_bytes);
        // The name appears twice in the response: by itself and in the topic.
        bytes += (prefix.len() + 2 * level.name.len()) as u64 + payload_bytes.min(truncate);
        levels.push(level);
    }
}
