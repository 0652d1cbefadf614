//! `/api/delays`: lists and cancels delayed messages.
//!
//! A page is listed with the shard locked for one exchange at a time, and routing keys are read from
//! the journal afterwards. A message that becomes due in between is listed without its key.

use menzil_base::log::{self, timestamp};
use menzil_core::Delay;
use menzil_model::fact::read_routing_key;
use menzil_model::{Name, Sequence, text_of};
use menzil_node::driver::shard_driver::{ShardDriver, Touched};

use super::change::{existing_shard, missing};
use super::prelude::*;

/// Messages per page. Messages that share an ID in several exchanges may exceed it.
const LISTED_MAX: usize = 1000;

/// Messages per cancel request, and per lock of the shard.
const CANCELLED_MAX: usize = 10_000;
const CANCELLED_AT_ONCE: usize = 100;

pub(super) fn routes() -> Routes {
    Routes::default()
        .routes(routes!(list))
        .routes(routes!(cancel))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Cancellation {
    /// Up to 10,000 message IDs, as strings or numbers.
    #[schema(value_type = Vec<String>)]
    ids: Vec<Value>,
}

/// Delayed messages, in the order they are due.
#[utoipa::path(get, path = "/api/delays/{vhost}", tag = "messages", params(
    ("exchange" = Option<String>, Query, description = "List only this exchange"),
    ("limit" = Option<u64>, Query, description = "Page size; 1000 by default and at most"),
    ("after" = Option<String>, Query, description = "The `next` of the previous page"),
), responses(
    (status = 200, description = "`delays`, `next`, and the totals `waiting`, `waiting_bytes` and `refused`"),
))]
async fn list(
    State(node): State<Arc<Node>>,
    _: Administrator,
    Path(vhost): Path<String>,
    query: Query,
) -> Reply {
    let (after, limit) = (query.number("after")?.unwrap_or(0), query.number("limit")?);
    blocking(move || {
        ok(&page(
            &node,
            &vhost,
            query.all("exchange").next(),
            after,
            limit,
        )?)
    })
    .await
}

/// Cancels delayed messages, and responds once that is on disk.
#[utoipa::path(post, path = "/api/delays/{vhost}/{exchange}/cancel", tag = "messages", request_body = Cancellation, responses(
    (status = 200, description = "The IDs that were `cancelled`, and those that were `absent`"),
))]
async fn cancel(
    State(node): State<Arc<Node>>,
    _: Administrator,
    Path((vhost, exchange)): Path<(String, String)>,
    Body(body): Body<Cancellation>,
) -> Reply {
    let number = |id: &Value| id.as_u64().or_else(|| id.as_str()?.parse().ok());
    let ids: Option<Vec<u64>> = body.ids.iter().map(number).collect();
    let ids = ids.ok_or_else(|| ApiError::bad_request("ids: expected non-negative integers"))?;
    blocking(move || ok(&cancel_all(&node, &vhost, &exchange, &ids)?)).await
}

struct Listed {
    exchange: Name,
    delay: Delay,
    routing_key: Option<Name>,
}

pub(super) fn page(
    node: &Node,
    vhost: &str,
    exchange: Option<&str>,
    after: u64,
    limit: Option<u64>,
) -> Result<Value, ApiError> {
    let shard = &existing_shard(node, vhost)?;
    let mut exchanges = shard.delays();
    if let Some(name) = exchange {
        exchanges.retain(|one| one.exchange.as_bytes() == name.as_bytes());
        if exchanges.is_empty() {
            return Err(no_exchange(name, vhost));
        }
    }
    let limit = limit.and_then(|limit| usize::try_from(limit).ok());
    let limit = limit.unwrap_or(LISTED_MAX).clamp(1, LISTED_MAX);
    let after = Sequence(after);
    let mut listed: Vec<Listed> = Vec::new();
    for one in &exchanges {
        // One more than are shown tells whether there are more.
        let delays = shard.list_delays(one.exchange.as_bytes(), after, limit + 1);
        let delays = delays.unwrap_or_default().into_iter();
        listed.extend(delays.map(|delay| Listed {
            exchange: one.exchange.clone(),
            delay,
            routing_key: None,
        }));
        // Stable: those of one place stay in the order of the exchanges' names.
        listed.sort_by_key(|one| one.delay.id);
        listed.truncate(whole_places(&listed, limit + 1));
    }
    let shown = whole_places(&listed, limit);
    let has_more = listed.len() > shown;
    listed.truncate(shown);
    read_keys(node, shard, &mut listed);
    let now = node.clock.now_ms();
    let next = listed.last().filter(|_| has_more);
    Ok(json!({
        "waiting": exchanges.iter().map(|one| one.count).sum::<u64>(),
        "refused": exchanges.iter().map(|one| one.refused).sum::<u64>(),
        "waiting_bytes": exchanges.iter().map(|one| one.body_bytes).sum::<u64>(),
        "next": next.map(|one| one.delay.id.0.to_string()),
        "delays": listed.iter().map(|one| of_listed(node, one, now)).collect::<Vec<_>>(),
    }))
}

/// How many of them make so many or some more: pages end where a number does.
fn whole_places(listed: &[Listed], count: usize) -> usize {
    let Some(last) = count.checked_sub(1).and_then(|at| listed.get(at)) else {
        return listed.len();
    };
    listed.partition_point(|one| one.delay.id <= last.delay.id)
}

fn of_listed(node: &Node, one: &Listed, now: u64) -> Value {
    let delay = &one.delay;
    json!({
        // As text: it has more digits than the numbers of many programs.
        "id": delay.id.0.to_string(),
        "exchange": text_of(one.exchange.as_bytes()),
        "routing_key": one.routing_key.as_ref().map(|key| text_of(key.as_bytes())),
        "due_at": timestamp(node.clock.by_calendar(delay.due_at)),
        "due_in_ms": delay.due_at.saturating_sub(now),
        "body_bytes": delay.body_bytes,
        "refused": delay.refused,
    })
}

fn read_keys(node: &Node, shard: &ShardDriver, listed: &mut [Listed]) {
    let mut by_record: Vec<&mut Listed> = listed.iter_mut().collect();
    by_record.retain(|one| one.delay.origin.index > 0);
    by_record.sort_by_key(|one| one.delay.origin.index);
    let mut indexes: Vec<u64> = by_record.iter().map(|one| one.delay.origin.index).collect();
    indexes.dedup();
    node.journal
        .read_each(shard.id, &indexes, &mut |at, record| {
            // What was sent on meanwhile may be gone.
            let (Some(index), Ok(record)) = (indexes.get(at), record) else {
                return;
            };
            let first = by_record.partition_point(|one| one.delay.origin.index < *index);
            let of_record = by_record.iter_mut().skip(first);
            for one in of_record.take_while(|one| one.delay.origin.index == *index) {
                one.routing_key = read_routing_key(record, one.delay.origin.part).ok();
            }
        });
}

/// Cancels, and returns when that is on disk. Not for tasks.
pub(super) fn cancel_all(
    node: &Node,
    vhost: &str,
    name: &str,
    ids: &[u64],
) -> Result<Value, ApiError> {
    let shard = &existing_shard(node, vhost)?;
    if ids.len() > CANCELLED_MAX {
        return Err(ApiError::bad_request(format_args!(
            "ids: at most {CANCELLED_MAX} can be cancelled at once"
        )));
    }
    let exchange = name.as_bytes();
    if shard.list_delays(exchange, Sequence(0), 0).is_none() {
        return Err(no_exchange(name, vhost));
    }
    let (mut cancelled, mut absent) = (Vec::new(), Vec::new());
    for some in ids.chunks(CANCELLED_AT_ONCE) {
        let mut touched = Touched::new();
        let mut batch = shard.batch(node);
        for id in some {
            let done = batch.cancel_delay(exchange, Sequence(*id), &mut touched);
            let list = if done { &mut cancelled } else { &mut absent };
            list.push(id.to_string());
        }
        drop(batch);
        node.flush(&mut touched);
    }
    node.log.sync_blocking(shard.id);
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
    Ok(json!({ "cancelled": cancelled, "absent": absent }))
}

fn no_exchange(name: &str, vhost: &str) -> ApiError {
    missing(&format!(
        "there is no delayed exchange {name:?} in virtual host {vhost:?}"
    ))
}
