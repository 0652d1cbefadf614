//! Lists the stored offsets of streams with their lag, and resets one.
//!
//! A stored offset is the last offset that a named consumer has processed. Links, such as shovels,
//! store offsets too. The extractor `VhostRequest` holds the caller and the shard, which is the
//! state of the path's virtual host.

use std::borrow::Cow;

use menzil_base::log;
use menzil_core::forwarding::is_link_name;
use menzil_core::{Shard, StartOffset};
use menzil_model::Name;

use super::{check_offset_rights, offset_not_found, run_and_commit, stream_not_found};
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::Short;
use crate::http::request::read_request::{ReadRequest, text};
use crate::http::response::list::ListItem;
use crate::stream_lag::{self, ConsumerLag, ReaderNames};

/// The position of a named consumer in a stream.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamOffset {
    vhost: String,
    stream: String,
    name: String,
    /// Whether the consumer is connected. Null if the stream has subscriptions without a name, one
    /// of which may be this consumer.
    connected: Option<bool>,
    /// The offset of the first retained message that the consumer has not processed.
    resume_offset: u64,
    /// The number of retained messages that the consumer has not processed.
    lag: u64,
    /// The age of the oldest unprocessed message. It is computed only for the 100 consumers of a
    /// stream that are furthest behind, and is null for the others.
    lag_seconds: Option<u64>,
    /// Messages after its stored offset that retention or a truncation has removed.
    missed: u64,
}

impl ListItem for StreamOffset {
    const SEARCH_FIELDS: &'static [&'static str] = &["stream"];

    fn name(&self) -> Cow<'_, str> {
        Cow::from(&self.name)
    }

    fn json(&self) -> Value {
        json!(self)
    }

    fn field(&self, path: &str) -> Option<Value> {
        (path == "stream").then(|| self.stream.as_str().into())
    }
}

/// Lists the stored offsets of all streams with their lag, including those of stopped consumers.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/offsets", tag = "streams",
    params(("stream" = Option<String>, Query, description = "Only streams with this name")),
    responses((status = 200, body = Listing<StreamOffset>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, _| request.query.list_response(stored_offsets(request)))
        .await
}

/// Lists the stored offsets of the streams of a virtual host with their lag.
#[cfg_attr(test, utoipa::path(get, path = "/api/stream/offsets/{vhost}", tag = "streams",
    params(("stream" = Option<String>, Query, description = "Only the stream with this name")),
    responses((status = 200, body = Listing<StreamOffset>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

fn stored_offsets(request: &ReadRequest) -> Vec<StreamOffset> {
    let mut items = Vec::new();
    let wanted = request.query.text("stream");
    for shard in &request.shards {
        let snapshot = request.queues(shard);
        for (stream, queue) in snapshot.queues() {
            if queue.stream.is_none() || wanted.is_some_and(|wanted| wanted != stream) {
                continue;
            }
            let lags = stream_lag::consumer_lags(shard, queue.definition.name.as_bytes());
            items.extend(lags.into_iter().map(|lag| StreamOffset {
                vhost: text(&shard.name),
                stream: stream.to_owned(),
                name: text(&lag.name),
                connected: lag.is_connected,
                resume_offset: lag.resume_offset,
                lag: lag.messages,
                lag_seconds: lag.seconds,
                missed: lag.missed,
            }));
        }
    }
    items
}

/// Where a consumer is to resume. Give exactly one of `to`, `offset` and `time`.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ResumePosition {
    /// `first`, `last` (the newest message or batch) or `next` (after the newest).
    to: Option<String>,
    /// The offset of the first message that the consumer gets.
    offset: Option<u64>,
    /// The consumer resumes at the first message from this time on, in milliseconds since 1970.
    time: Option<u64>,
    /// The `stream_id` of a dry run. The reset is refused if the stream has been replaced since.
    stream_id: Option<String>,
}

impl ResumePosition {
    fn check_stream_id(&self, current_id: &str) -> Result<(), ApiError> {
        if self.stream_id.as_ref().is_some_and(|id| id != current_id) {
            return Err(ApiError::bad_request(
                "stream_id: the stream has been replaced, so nothing was reset; choose the \
                 position again",
            ));
        }
        Ok(())
    }

    fn start(&self) -> Result<StartOffset, ApiError> {
        match (self.to.as_deref(), self.offset, self.time) {
            (Some(word), None, None) => parse_offset_keyword(word)
                .ok_or_else(|| ApiError::bad_request("to: expected first, last or next")),
            (None, Some(offset), None) => Ok(StartOffset::Offset(offset)),
            (None, None, Some(time)) => Ok(StartOffset::Time(time)),
            _ => Err(ApiError::bad_request("give one of to, offset and time")),
        }
    }
}

/// Returns the position that a word of `x-stream-offset` stands for.
pub(super) fn parse_offset_keyword(word: &str) -> Option<StartOffset> {
    match word {
        "first" => Some(StartOffset::First),
        "last" => Some(StartOffset::Last),
        "next" => Some(StartOffset::Next),
        _ => None,
    }
}

/// The effect of a reset.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct OffsetReset {
    /// Identifies the stream. A stream that is deleted and declared again has another ID.
    stream_id: String,
    /// The offset of the first message that the consumer gets when it next starts.
    resume_offset: u64,
    /// The number of unprocessed messages that the consumer will not get.
    skipped: u64,
    /// The number of messages before its previous position that the consumer will get.
    repeated: u64,
    /// Reasons for which the reset may not have this effect, such as a connected consumer.
    warnings: Vec<&'static str>,
}

/// Sets where a named consumer resumes when it next starts.
///
/// Needs read permission on the stream, and for the offset of a link also configure permission.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/stream/offsets/{consumer}/reset", tag = "streams",
    params(("dry_run" = Option<bool>, Query, description = "Only report what would happen")),
    request_body = ResumePosition, responses((status = 200, body = OffsetReset))))]
pub(crate) async fn reset(
    vhost_request: VhostRequest,
    Path((_, name, consumer)): Path<(String, Short, Short)>,
    query: Query,
    Body(body): Body<ResumePosition>,
) -> Reply {
    let consumer = consumer.name();
    check_offset_rights(&vhost_request, &name, &consumer).await?;
    let start = body.start()?;
    let is_dry_run = query.strict_flag("dry_run")?;
    let reset = run_and_commit(&vhost_request, |batch, to_flush| {
        let queue_id = batch
            .shard()
            .stream_id(name.as_bytes())
            .ok_or_else(|| stream_not_found(&vhost_request.shard, &name))?;
        let stream_id = batch
            .stream_identity(name.as_bytes(), to_flush)
            .ok_or_else(ApiError::not_found)?;
        body.check_stream_id(&stream_id)?;
        let stored = batch.shard().stored_offset(queue_id, &consumer);
        let old_resume_offset = stored
            .ok_or_else(|| offset_not_found(&consumer))?
            .wrapping_add(1);
        let reset = plan_reset(
            batch.shard(),
            &name,
            stream_id,
            &consumer,
            old_resume_offset,
            start,
        )?;
        // The stored offset is one less than the offset at which the consumer resumes. To resume at
        // 0, it wraps around to `u64::MAX`.
        let offset = Some(reset.resume_offset.wrapping_sub(1));
        if !is_dry_run && !batch.store_offset(queue_id, consumer.clone(), offset, to_flush) {
            return Err(ApiError::unavailable("the disk is full"));
        }
        Ok(reset)
    })
    .await??;

    if !is_dry_run {
        log::info(
            "stream offset reset",
            &[
                ("virtual_host", &vhost_request.shard.name),
                ("stream", &name.name()),
                ("consumer", &consumer),
                ("resume_offset", &reset.resume_offset),
                ("by", &vhost_request.caller.name()),
            ],
        );
    }
    ok(&reset)
}

/// Computes the effect of a reset.
fn plan_reset(
    shard: &Shard,
    stream: &Short,
    stream_id: String,
    consumer: &Name,
    old_resume_offset: u64,
    start: StartOffset,
) -> Result<OffsetReset, ApiError> {
    let view = shard
        .view_stream(stream.as_bytes())
        .ok_or_else(ApiError::not_found)?;
    // Browsing one message resolves the requested start to an offset.
    let browsed = shard
        .browse_stream(stream.as_bytes(), start, 1)
        .ok_or_else(ApiError::not_found)?;
    let resume_offset = browsed.from;
    let end = view.summary.next_offset;
    if resume_offset > end {
        return Err(ApiError::bad_request(format_args!(
            "offset: the stream ends at offset {end}; use {end} to skip every message"
        )));
    }
    let readers = ReaderNames::from_views(&view.readers);
    let current_lag =
        ConsumerLag::new(consumer.clone(), old_resume_offset, &view.summary, &readers);
    let repeated = current_lag.resume_offset.saturating_sub(resume_offset);
    let is_link = is_link_name(consumer.as_bytes());

    let mut warnings = Vec::new();
    match current_lag.is_connected {
        Some(true) => warnings.push(CONNECTED_WARNING),
        None => warnings.push(MAYBE_CONNECTED_WARNING),
        Some(false) => {}
    }
    if is_link && repeated > 0 {
        warnings.push(LINK_REPEATS_WARNING);
    }
    if !is_link && resume_offset == 0 {
        warnings.push(OFFSET_ZERO_WARNING);
    }
    Ok(OffsetReset {
        stream_id,
        resume_offset,
        skipped: resume_offset.saturating_sub(current_lag.resume_offset),
        repeated,
        warnings,
    })
}

const CONNECTED_WARNING: &str = "\
    This consumer is connected. It keeps its position and overwrites the reset when it next \
    stores its offset. Stop it first.";
const MAYBE_CONNECTED_WARNING: &str = "\
    The stream has subscriptions without a name. If this consumer is one of them, it overwrites \
    the reset. Stop it first.";
const LINK_REPEATS_WARNING: &str = "\
    This offset belongs to a link. A Menzil destination drops the repeated messages as \
    duplicates. To send them again, recreate the link.";
const OFFSET_ZERO_WARNING: &str = "\
    At offset 0, a client of the stream protocol finds no stored offset and starts at its own \
    default. Set that to first.";
