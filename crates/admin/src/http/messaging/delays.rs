//! `/api/delays`: lists and cancels delayed messages.
//!
//! A page is listed with the shard (the state of the virtual host) locked for one exchange at a
//! time, and routing keys are read from the journal afterwards. A message that becomes due in
//! between is listed without its key.
//!
//! The type `Owner` represents a user with the current permissions, which here is the caller.

use menzil_base::log::{self, format_timestamp};
use menzil_core::{Delay, DelaySummary, EntryState, Right, Subject};
use menzil_model::fact::{ExchangeKind, read_routing_key};
use menzil_model::{Name, QueueId, Sequence, Set, StorePurpose};
use menzil_node::auth::access::Owner;
use menzil_node::auth::users::Tag;
use menzil_node::driver::shard_driver::{FlushList, ShardDriver};
use serde::Serialize;

use super::backlogs::open_cursor;
use crate::http::access::topics::may_use_routing_key;
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, existing_shard, not_found_with_reason};
use crate::http::request::read_request::{ReadRequest, text};
use crate::http::response::list::LazyItem;

/// The maximum number of messages on a page. A page can exceed it to keep together the messages of
/// several exchanges that share an ID.
const PAGE_SIZE_MAX: usize = 1000;

/// The maximum number of messages in one cancel request.
const CANCELLED_MAX: usize = 10_000;
/// The number of messages that are cancelled each time the shard is locked.
const CANCEL_BATCH_SIZE: usize = 100;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Cancellation {
    /// Up to 10,000 message IDs, as strings or numbers.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    ids: Vec<Value>,
}

/// An exchange that delays messages.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct DelayedExchange {
    vhost: String,
    name: String,
    waiting: u64,
    waiting_bytes: u64,
    /// Messages that are due and wait for a full queue.
    refused: u64,
    /// When its first message is due.
    next_due_at: Option<String>,
}

/// Delayed messages, and the totals of the exchanges that they are listed from.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DelayPage {
    delays: Vec<DelayedMessage>,
    /// The `after` of the next page; null on the last one.
    next: Option<String>,
    /// Messages that are due and wait for a full queue.
    refused: u64,
    waiting: u64,
    waiting_bytes: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct DelayedMessage {
    body_bytes: u64,
    due_at: String,
    due_in_ms: u64,
    exchange: String,
    /// The message ID. It is a string, because it has more digits than a JSON number can hold.
    id: String,
    /// Whether the message is due and waits for a full queue.
    refused: bool,
    /// Null if the message is not in the journal.
    routing_key: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct CancelResult {
    /// IDs of messages that were no longer waiting.
    absent: Vec<String>,
    cancelled: Vec<String>,
}

/// Lists the exchanges that delay messages, with the number that wait in each.
#[cfg_attr(test, utoipa::path(get, path = "/api/delayed-exchanges", tag = "messages",
    responses((status = 200, body = Listing<DelayedExchange>))))]
pub(crate) async fn list_exchanges(request: ReadRequest) -> Reply {
    let work = |request: &ReadRequest| {
        let exchanges = request.shards.iter().flat_map(|shard| {
            let due_at = move |time| format_timestamp(shard.to_system_time(&request.node, time));
            shard.delay_summaries().into_iter().map(move |summary| {
                let exchange = DelayedExchange {
                    vhost: text(&shard.name),
                    name: text(&summary.exchange),
                    waiting: summary.count,
                    waiting_bytes: summary.body_bytes,
                    refused: summary.refused,
                    next_due_at: summary.next_due_at.map(due_at),
                };
                LazyItem {
                    name: exchange.name.clone(),
                    to_json: move || json!(exchange),
                }
            })
        });
        request.query.list_response(exchanges.collect())
    };
    request.respond_with(move |request, _| work(request)).await
}

/// Lists the exchanges of a virtual host that delay messages.
#[cfg_attr(test, utoipa::path(get, path = "/api/delayed-exchanges/{vhost}", tag = "messages",
    responses((status = 200, body = Listing<DelayedExchange>))))]
pub(crate) async fn list_exchanges_in(request: ReadRequest) -> Reply {
    list_exchanges(request).await
}

/// Lists delayed messages in the order they are due.
///
/// Users without the `administrator` tag see only the exchanges on which they have read permission,
/// and the routing keys that their topic permissions let them read. The totals count all messages.
#[cfg_attr(test, utoipa::path(get, path = "/api/delays/{vhost}", tag = "messages", params(
    ("exchange" = Option<String>, Query, description = "List only this exchange"),
    ("limit" = Option<u64>, Query, description = "Page size; 1000 by default and at most"),
    ("after" = Option<String>, Query, description = "The `next` of the previous page"),
), responses((status = 200, body = DelayPage))))]
pub(crate) async fn list(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: Query,
) -> Reply {
    let request = open_vhost(node, caller, &vhost)?;
    let name = query.values("exchange").next();
    if let Some(name) = name {
        require_any_right(&request, name, &[Right::Read]).await?;
    }
    let after = query.number("after")?.unwrap_or(0);
    let limit = query.number("limit")?;
    let mut readable = Vec::new();
    for summary in delayed_exchanges(&request.shard, name)? {
        if has_any_right(&request, summary.exchange.as_bytes(), &[Right::Read]).await? {
            readable.push(summary);
        }
    }
    run_blocking(move || {
        let user = restricted_user(&request);
        ok(&build_page(
            &request.node,
            &request.shard,
            user.as_ref(),
            &readable,
            after,
            limit,
        )?)
    })
    .await
}

/// Cancels delayed messages, and responds once that is on disk.
///
/// Needs the `administrator` tag, or write or configure permission on the exchange and the topic
/// permission to write each routing key.
#[cfg_attr(test, utoipa::path(post, path = "/api/delays/{vhost}/{exchange}/cancel", tag = "messages", request_body = Cancellation,
    responses((status = 200, body = CancelResult))))]
pub(crate) async fn cancel(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, exchange)): Path<(String, String)>,
    Body(body): Body<Cancellation>,
) -> Reply {
    let request = open_vhost(node, caller, &vhost)?;
    require_any_right(&request, &exchange, &[Right::Write, Right::Configure]).await?;
    let parse_id = |id: &Value| id.as_u64().or_else(|| id.as_str()?.parse().ok());
    let ids: Option<Vec<u64>> = body.ids.iter().map(parse_id).collect();
    let ids = ids.ok_or_else(|| ApiError::bad_request("ids: expected non-negative integers"))?;
    check_count(&ids)?;
    run_blocking(move || {
        // An ID that names no message cannot be checked against topic permissions. It is reported
        // as absent, because a new message could get that ID and be cancelled without a check.
        let cancellable = cancellable_ids(&request, &exchange, &ids)?;
        let (present, absent): (Vec<u64>, Vec<u64>) =
            ids.iter().partition(|id| cancellable.contains(*id));
        let mut result = cancel_all(&request.node, &vhost, &exchange, &present)?;
        result.absent.extend(absent.iter().map(u64::to_string));
        ok(&result)
    })
    .await
}

/// A caller to whom topic permissions apply.
struct RestrictedUser<'a> {
    request: &'a VhostRequest,
    owner: Owner,
}

impl RestrictedUser<'_> {
    /// Returns whether topic permissions allow the message. For a topic exchange, the result is
    /// false if the routing key cannot be read.
    fn has_topic_right(&self, entry: &DelayEntry, right: Right) -> Result<bool, ApiError> {
        let shard = &self.request.shard;
        let exchange = entry.exchange.as_bytes();
        let kind = shard.inspect(|shard| Some(shard.topology().exchange(exchange)?.routes_as()));
        if kind.is_some_and(|kind| kind != ExchangeKind::Topic) {
            return Ok(true);
        }
        let Some(key) = entry
            .routing_key
            .clone()
            .or_else(|| self.peek_routing_key(entry))
        else {
            return Ok(false);
        };
        Ok(may_use_routing_key(
            &self.owner,
            shard,
            exchange,
            key.as_bytes(),
            right,
        )?)
    }

    /// Reads the routing key of a message that is not in the journal.
    fn peek_routing_key(&self, entry: &DelayEntry) -> Option<Name> {
        let queue = self.request.shard.inspect(|shard| {
            let exchange = shard.topology().view_exchange(entry.exchange.as_bytes())?;
            Some(QueueId::store_of(
                exchange.definition.id,
                StorePurpose::Delay,
            ))
        })?;
        let mut cursor = open_cursor(self.request, queue);
        // Only the routing key is needed, so the body is not loaded.
        cursor.body_bytes = 0;
        let message = [EntryState::Ready, EntryState::Unacknowledged]
            .into_iter()
            .find_map(|state| {
                cursor.state = state;
                cursor.find(entry.delay.id)?.message
            })?;
        Some(Name::truncated_from(message.routing_key()))
    }
}

/// Returns the caller, unless it is an administrator.
fn restricted_user(request: &VhostRequest) -> Option<RestrictedUser<'_>> {
    let is_restricted = !request.caller.has_tag(Tag::Administrator);
    is_restricted.then(|| RestrictedUser {
        request,
        owner: Owner::from_identity(&request.node.users, &request.caller.identity),
    })
}

/// Returns the IDs that may be cancelled. Fails if the caller may not write one of their keys.
fn cancellable_ids(
    request: &VhostRequest,
    exchange: &str,
    ids: &[u64],
) -> Result<Set<u64>, ApiError> {
    let Some(user) = restricted_user(request) else {
        return Ok(ids.iter().copied().collect());
    };
    let shard = &request.shard;
    let name = Name::truncated_from(exchange.as_bytes());
    let mut entries: Vec<_> = ids
        .iter()
        .filter_map(|id| DelayEntry::find(shard, &name, *id))
        .collect();
    read_routing_keys(&request.node, shard, &mut entries);
    let mut permitted = Set::default();
    for entry in &entries {
        if user.has_topic_right(entry, Right::Write)? {
            permitted.insert(entry.delay.id.0);
        } else if DelayEntry::find(shard, &name, entry.delay.id.0).is_some() {
            // The second lookup excludes a message whose key was unreadable only because the
            // message has left the exchange meanwhile.
            return Err(ApiError::not_authorised(format_args!(
                "nothing was cancelled: message {} needs the topic permission to write its \
                 routing key to exchange {exchange:?}",
                entry.delay.id.0
            )));
        }
    }
    Ok(permitted)
}

/// Checks the caller's access to a virtual host. Unlike the extractor of [`VhostRequest`], it names
/// an unknown virtual host in the error.
fn open_vhost(node: Arc<Node>, caller: Caller, vhost: &str) -> Result<VhostRequest, ApiError> {
    existing_shard(&node, vhost)?;
    let shard = caller.accessible_shard(&node, vhost)?;
    Ok(VhostRequest {
        node,
        caller,
        shard,
    })
}

async fn has_any_right(
    request: &VhostRequest,
    exchange: &[u8],
    rights: &[Right],
) -> Result<bool, ApiError> {
    if request.caller.has_tag(Tag::Administrator) {
        return Ok(true);
    }
    for right in rights {
        if request
            .has_permission(Subject::exchange(exchange, *right))
            .await?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails with 401 unless the caller has one of the permissions.
async fn require_any_right(
    request: &VhostRequest,
    exchange: &str,
    rights: &[Right],
) -> Result<(), ApiError> {
    if has_any_right(request, exchange.as_bytes(), rights).await? {
        return Ok(());
    }
    let names: Vec<_> = rights.iter().map(|right| right.name()).collect();
    Err(ApiError::not_authorised(format_args!(
        "this needs {} permission on exchange {exchange:?}",
        names.join(" or ")
    )))
}

/// A delayed message with its exchange. The routing key is `None` until [`read_routing_keys`] has
/// read it.
struct DelayEntry {
    exchange: Name,
    delay: Delay,
    routing_key: Option<Name>,
}

impl DelayEntry {
    /// Looks up a delayed message by listing the first one that follows the preceding ID.
    fn find(shard: &ShardDriver, exchange: &Name, id: u64) -> Option<Self> {
        let after = Sequence(id.checked_sub(1)?);
        let delay = shard
            .list_delayed_messages(exchange.as_bytes(), after, 1)?
            .pop()?;
        (delay.id.0 == id).then(|| Self {
            exchange: exchange.clone(),
            delay,
            routing_key: None,
        })
    }
}

/// Returns a page of the delayed messages that follow the ID `after`, without permission checks.
pub(crate) fn page(
    node: &Node,
    vhost: &str,
    exchange: Option<&str>,
    after: u64,
    limit: Option<u64>,
) -> Result<DelayPage, ApiError> {
    let shard = &existing_shard(node, vhost)?;
    let exchanges = delayed_exchanges(shard, exchange)?;
    build_page(node, shard, None, &exchanges, after, limit)
}

/// Returns the delayed exchange with the given name, or all of them.
fn delayed_exchanges(
    shard: &ShardDriver,
    name: Option<&str>,
) -> Result<Vec<DelaySummary>, ApiError> {
    let mut exchanges = shard.delay_summaries();
    if let Some(name) = name {
        exchanges.retain(|summary| summary.exchange.as_bytes() == name.as_bytes());
        if exchanges.is_empty() {
            return Err(exchange_not_found(name, &text(&shard.name)));
        }
    }
    Ok(exchanges)
}

/// Merges the messages of `exchanges` into one page, ordered by ID. If `user` is given, the page
/// omits the messages whose routing keys that user may not read.
fn build_page(
    node: &Node,
    shard: &ShardDriver,
    user: Option<&RestrictedUser<'_>>,
    exchanges: &[DelaySummary],
    after: u64,
    limit: Option<u64>,
) -> Result<DelayPage, ApiError> {
    let limit = limit
        .and_then(|limit| usize::try_from(limit).ok())
        .unwrap_or(PAGE_SIZE_MAX)
        .clamp(1, PAGE_SIZE_MAX);
    // One extra entry shows whether there is another page.
    let mut entries = merge_entries(shard, exchanges, Sequence(after), limit + 1);
    let page_length = page_end(&entries, limit);
    let has_more = entries.len() > page_length;
    entries.truncate(page_length);
    read_routing_keys(node, shard, &mut entries);
    let now = shard.now_ms(node);
    let next = if has_more { entries.last() } else { None };
    let mut delays = Vec::new();
    for entry in &entries {
        let is_readable = match user {
            Some(user) => user.has_topic_right(entry, Right::Read)?,
            None => true,
        };
        if is_readable {
            delays.push(delayed_message(node, shard, entry, now));
        }
    }
    Ok(DelayPage {
        delays,
        next: next.map(|entry| entry.delay.id.0.to_string()),
        refused: exchanges.iter().map(|summary| summary.refused).sum(),
        waiting: exchanges.iter().map(|summary| summary.count).sum(),
        waiting_bytes: exchanges.iter().map(|summary| summary.body_bytes).sum(),
    })
}

/// Returns the first `count` messages of the exchanges that follow the ID `after`, and any others
/// that have the same ID as the last one.
fn merge_entries(
    shard: &ShardDriver,
    exchanges: &[DelaySummary],
    after: Sequence,
    count: usize,
) -> Vec<DelayEntry> {
    let mut entries: Vec<DelayEntry> = Vec::new();
    for summary in exchanges {
        let delays = shard
            .list_delayed_messages(summary.exchange.as_bytes(), after, count)
            .unwrap_or_default()
            .into_iter();
        entries.extend(delays.map(|delay| DelayEntry {
            exchange: summary.exchange.clone(),
            delay,
            routing_key: None,
        }));
        // The sort is stable, so entries with the same ID stay in the order of their exchanges.
        entries.sort_by_key(|entry| entry.delay.id);
        entries.truncate(page_end(&entries, count));
    }

    entries
}

/// Returns the length of a page of `count` entries. The page is extended so that it does not
/// separate entries with the same ID.
fn page_end(entries: &[DelayEntry], count: usize) -> usize {
    let Some(last) = count
        .checked_sub(1)
        .and_then(|position| entries.get(position))
    else {
        return entries.len();
    };
    entries.partition_point(|entry| entry.delay.id <= last.delay.id)
}

fn delayed_message(
    node: &Node,
    shard: &ShardDriver,
    entry: &DelayEntry,
    now: u64,
) -> DelayedMessage {
    let delay = &entry.delay;
    DelayedMessage {
        body_bytes: delay.body_bytes,
        due_at: format_timestamp(shard.to_system_time(node, delay.due_at)),
        due_in_ms: delay.due_at.saturating_sub(now),
        exchange: text(&entry.exchange),
        id: delay.id.0.to_string(),
        refused: delay.refused,
        routing_key: entry.routing_key.as_ref().map(text),
    }
}

/// Fills in the routing keys from the journal, reading each record once.
fn read_routing_keys(node: &Node, shard: &ShardDriver, entries: &mut [DelayEntry]) {
    let mut by_record: Vec<&mut DelayEntry> = entries.iter_mut().collect();
    // A message that is not in the journal has the index 0.
    by_record.retain(|entry| entry.delay.origin.index > 0);
    by_record.sort_by_key(|entry| entry.delay.origin.index);
    let mut indexes: Vec<_> = by_record
        .iter()
        .map(|entry| entry.delay.origin.fact())
        .collect();
    indexes.dedup();
    let last = indexes.last().copied();
    let Ok(journal_reader) = node.log.fact_reader(shard.id, &shard.commit_progress, last) else {
        return;
    };
    journal_reader.read_each(indexes.iter().copied(), &mut |position, record| {
        // The record may be gone if its message became due meanwhile.
        let (Some(index), Ok(record)) = (indexes.get(position), record) else {
            return;
        };
        let first = by_record.partition_point(|entry| entry.delay.origin.fact() < *index);
        let entries = by_record.iter_mut().skip(first);
        for entry in entries.take_while(|entry| entry.delay.origin.fact() == *index) {
            entry.routing_key = read_routing_key(record, entry.delay.origin.part).ok();
        }
    });
}

/// Cancels the messages, and blocks the thread until that is on disk.
pub(crate) fn cancel_all(
    node: &Node,
    vhost: &str,
    name: &str,
    ids: &[u64],
) -> Result<CancelResult, ApiError> {
    let shard = &existing_shard(node, vhost)?;
    check_count(ids)?;
    let exchange = name.as_bytes();
    // A listing of 0 messages only tests whether the delayed exchange exists.
    let exchange_exists = shard
        .list_delayed_messages(exchange, Sequence(0), 0)
        .is_some();
    if !exchange_exists {
        return Err(exchange_not_found(name, vhost));
    }
    let mut cancelled = Vec::new();
    let mut absent = Vec::new();
    for chunk in ids.chunks(CANCEL_BATCH_SIZE) {
        let mut to_flush = FlushList::new();
        let mut batch = shard.batch(node);
        for id in chunk {
            let is_cancelled = batch.cancel_delayed_message(exchange, Sequence(*id), &mut to_flush);
            if is_cancelled {
                cancelled.push(id.to_string());
            } else {
                absent.push(id.to_string());
            }
        }
        drop(batch);
        node.flush(&mut to_flush);
    }
    node.log.sync_blocking(&shard.commit_progress)?;
    if !cancelled.is_empty() {
        log::info(
            "delayed messages cancelled",
            &[
                ("virtual_host", &vhost),
                ("exchange", &name),
                ("count", &cancelled.len()),
            ],
        );
    }
    Ok(CancelResult { absent, cancelled })
}

fn check_count(ids: &[u64]) -> Result<(), ApiError> {
    if ids.len() > CANCELLED_MAX {
        return Err(ApiError::bad_request(format_args!(
            "ids: at most {CANCELLED_MAX} can be cancelled at once"
        )));
    }
    Ok(())
}

fn exchange_not_found(name: &str, vhost: &str) -> ApiError {
    not_found_with_reason(&format!(
        "there is no delayed exchange {name:?} in virtual host {vhost:?}"
    ))
}
