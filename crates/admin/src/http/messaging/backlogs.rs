//! Reads messages that wait outside of queues: delayed messages, and those of an MQTT session.
//!
//! The waiting messages of one exchange or session are called its backlog. A backlog is stored in
//! an internal queue, which is read with a cursor. An entry is a message's place in that queue.
//!
//! A caller sees only the messages that it could also receive. Search conditions apply after that
//! check, so a search reveals nothing about the messages that the caller may not read.
//!
//! A shard is the state of one virtual host.
//!
//! The type `Owner` represents a user with the current permissions, which here is the caller.

use menzil_base::log::format_timestamp;
use menzil_core::{EntryState, PeekedEntry, Right, Subject, TopicNotes};
use menzil_model::{Escaped, Message, QueueId, Sequence, StorePurpose, text_of};
use menzil_node::auth::access::Owner;
use menzil_node::auth::users::Tag;
use menzil_node::inspection::peek::Cursor;

use super::message_filter::Filter;
use super::payload::{BodyFormat, MESSAGES_BYTES_MAX, MESSAGES_MAX, QueueMessage};
use super::peek::{COUNT_DEFAULT, parse_body_format};
use super::scan;
use crate::http::mqtt::mqtt_sessions::session_access;
use crate::http::mqtt::retained_payloads::{TopicReadAccess, is_allowed};
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, object_not_found};
use crate::http::request::fields::Short;
use crate::http::request::read_request::text;
use crate::http::response::answer::ok_with_payloads;

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct BacklogPage {
    messages: Vec<BacklogMessage>,
    /// The number of messages that this request looked at.
    scanned: u64,
    /// How many of them the caller may not read.
    withheld: u64,
    /// The `after` of the next page; null on the last one.
    next: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct BacklogMessage {
    id: String,
    /// When the message is due. Only a delayed message has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    due_at: Option<String>,
    /// The MQTT topic. Only a session's message has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    /// The QoS with which the session receives it.
    #[serde(skip_serializing_if = "Option::is_none")]
    qos: Option<u8>,
    /// Whether a session has sent the message without an acknowledgement, or a queue has refused it
    /// when it was due.
    attempted: bool,
    #[serde(flatten)]
    message: QueueMessage,
    #[serde(skip)]
    sequence: u64,
}

/// Documents the options of [`delayed`] and [`of_session`], which read them from a [`Query`].
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[expect(dead_code, reason = "only its schema is used")]
struct Options {
    /// Maximum number of messages; 10 by default.
    count: Option<u64>,
    /// Start after the message with this `id`.
    after: Option<String>,
    /// `auto` (default) or `base64`.
    encoding: Option<String>,
    /// Truncates each payload to this many bytes.
    truncate: Option<u64>,
}

/// Returns the messages that an exchange delays, in the order they are due.
///
/// Needs the permissions for a binding: read permission on the exchange, and topic permission for
/// each routing key. It also takes the conditions of a queue's `…/scan`.
#[cfg_attr(test, utoipa::path(get, path = "/api/delays/{vhost}/{exchange}/messages", tag = "messages", params(Options),
    responses((status = 200, body = BacklogPage))))]
pub(crate) async fn delayed(
    request: VhostRequest,
    Path((vhost, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    let subject = Subject::exchange(name.as_bytes(), Right::Read);
    if !request.has_permission(subject).await? {
        return Err(ApiError::not_authorised(format_args!(
            "reading delayed messages needs read permission on exchange '{}'",
            Escaped(name.as_bytes())
        )));
    }
    let queue = request.shard.inspect(|shard| {
        let exchange = shard.topology().view_exchange(name.as_bytes())?;
        let queue = QueueId::store_of(exchange.definition.id, StorePurpose::Delay);
        // The internal queue exists only if the exchange delays messages.
        shard.next_arrival(queue).map(|_| queue)
    });
    let queue =
        queue.ok_or_else(|| object_not_found("delayed exchange", name.as_bytes(), &vhost))?;
    let owner = Owner::from_identity(&request.node.users, &request.caller.identity);
    scan::run_with_cursor(open_cursor(&request, queue), move |cursor| {
        respond(&read_page(cursor, &query, |message| {
            let key = message.routing_key();
            Ok(is_allowed(owner.check_can_bind(
                vhost.as_bytes(),
                name.as_bytes(),
                key,
            ))?)
        })?)
    })
    .await
}

/// Returns the messages that wait for an MQTT client, whether it is connected or not.
///
/// Needs the permissions of a subscriber: read permission on the session's queue
/// (`mqtt-subscription-CLIENTqos1`) and on each topic. Without the `monitoring` tag, only the
/// caller's own sessions can be read. It also takes the conditions of a queue's `…/scan`.
#[cfg_attr(test, utoipa::path(get, path = "/api/mqtt/sessions/{vhost}/{client_id}/messages", tag = "mqtt", params(Options),
    responses((status = 200, body = BacklogPage))))]
pub(crate) async fn of_session(
    request: VhostRequest,
    Path((_, client_id)): Path<(String, String)>,
    query: Query,
) -> Reply {
    let id = client_id.as_bytes();
    let session_and_queue = request
        .shard
        .inspect(|shard| shard.view_session(id).zip(shard.session_queue(id)));
    let (_, queue) = session_and_queue
        .filter(|(session, _)| {
            session_access(&request.node, &request.caller, Tag::Monitoring)(session)
        })
        .ok_or_else(|| object_not_found("MQTT session", id, &text(&request.shard.name)))?;
    // Permissions refer to a session by RabbitMQ's two queue names. Either is sufficient.
    let [qos1, qos0] = [1, 0].map(|qos| format!("mqtt-subscription-{client_id}qos{qos}"));
    let may_read = request
        .has_permission(Subject::Queue(qos1.as_bytes(), Right::Read))
        .await?
        || request
            .has_permission(Subject::Queue(qos0.as_bytes(), Right::Read))
            .await?;
    if !may_read {
        return Err(ApiError::not_authorised(format_args!(
            "reading this session's messages needs read permission on queue '{}'",
            Escaped(qos1.as_bytes())
        )));
    }
    scan::run_with_cursor(open_cursor(&request, queue), move |cursor| {
        let access = TopicReadAccess::new(
            &request.node,
            &request.caller,
            request.shard.name.as_bytes(),
        );
        respond(&read_page(cursor, &query, |message| {
            Ok(access.may_read(topic_of(message))?)
        })?)
    })
    .await
}

fn respond(page: &BacklogPage) -> Reply {
    ok_with_payloads(page, page.messages.iter().map(|item| &item.message.payload))
}

/// Returns a cursor at the first ready message of a queue, which loads whole bodies.
pub(super) fn open_cursor(request: &VhostRequest, queue: QueueId) -> Cursor {
    Cursor {
        node: Arc::clone(&request.node),
        shard: Arc::clone(&request.shard),
        queue,
        state: EntryState::Ready,
        after: Sequence(0),
        body_bytes: u64::MAX,
    }
}

fn topic_of(message: &Message) -> &[u8] {
    TopicNotes::read(message.notes()).unwrap_or_default().topic
}

/// Reads a page. It scans the unacknowledged and the ready entries separately, and merges them up
/// to where the shorter scan ended.
fn read_page(
    start: &mut Cursor,
    query: &Query,
    may_read: impl Fn(&Message) -> Result<bool, ApiError>,
) -> Result<BacklogPage, ApiError> {
    let format = parse_body_format(query)?;
    let filter = Filter::from_query(query)?;
    let count = query.number("count")?.unwrap_or(COUNT_DEFAULT);
    let count = usize::try_from(count.clamp(1, MESSAGES_MAX)).unwrap_or(1);
    start.after = Sequence(query.number("after")?.unwrap_or(0));
    start.body_bytes = filter.body_bytes_needed(format);

    let mut page = BacklogPage::default();
    let mut last_sequence = u64::MAX;
    let mut failure = None;
    for state in [EntryState::Unacknowledged, EntryState::Ready] {
        let mut cursor = start.clone();
        let mut match_count = 0;
        let mut bytes = 0;
        cursor.state = state;
        let batch_size = if filter.is_empty() { count } else { usize::MAX };
        let progress = scan::visit_messages(&mut cursor, batch_size as u64, |entry, message| {
            match may_read(message) {
                Ok(true) if filter.matches(message, None, entry.body_bytes()) => {
                    let item = backlog_message(start, entry, state, message, format);
                    match_count += 1;
                    bytes += item.message.payload.unescaped_bytes() + message.properties().len();
                    page.messages.push(item);
                }
                Ok(true) => {}
                Ok(false) => page.withheld += 1,
                Err(error) => failure = Some(error),
            }
            // Each of the two scans gets half of the size limit.
            let is_full = match_count >= count || bytes >= MESSAGES_BYTES_MAX / 2;
            failure.is_none() && !is_full
        });
        page.scanned += progress.scanned;
        let end = progress.next.map(|entry| entry.sequence().0);
        last_sequence = last_sequence.min(end.unwrap_or(u64::MAX));
    }
    if let Some(error) = failure {
        return Err(error);
    }

    finish_page(&mut page, count, last_sequence);
    Ok(page)
}

/// Sorts the messages of both scans, and keeps at most `count` of those up to `last_sequence`,
/// which is `u64::MAX` if both scans reached the end of the queue.
fn finish_page(page: &mut BacklogPage, count: usize, mut last_sequence: u64) {
    page.messages.sort_by_key(|item| item.sequence);
    // A message that changed its state between the two scans was found twice.
    page.messages.dedup_by_key(|item| item.sequence);
    // If more than `count` messages were found, the page ends with the last one that fits.
    if page.messages.len() > count
        && let Some(last) = page.messages.get(count - 1)
    {
        last_sequence = last_sequence.min(last.sequence);
    }
    page.messages.retain(|item| item.sequence <= last_sequence);
    page.next = (last_sequence < u64::MAX).then(|| last_sequence.to_string());
}

fn backlog_message(
    cursor: &Cursor,
    entry: &PeekedEntry,
    state: EntryState,
    message: &Message,
    format: BodyFormat,
) -> BacklogMessage {
    let sequence = entry.sequence().0;
    // Only the entries of a session have a QoS, which distinguishes them from delayed messages.
    let qos = entry.qos();
    let due_at = || format_timestamp(cursor.shard.to_system_time(&cursor.node, entry.due_at()));
    BacklogMessage {
        id: sequence.to_string(),
        due_at: qos.is_none().then(due_at),
        topic: qos.map(|_| text_of(topic_of(message))),
        qos,
        attempted: state == EntryState::Unacknowledged,
        message: QueueMessage {
            payload_bytes: entry.body_bytes(),
            redelivered: entry.is_redelivered(),
            ..QueueMessage::from_message(message, None, format)
        },
        sequence,
    }
}
