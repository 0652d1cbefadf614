//! `/api/unroutable`: the exchanges with unroutable messages, and the keys and samples of each.
//!
//! A capture keeps the unroutable messages of an exchange in a queue, through an alternate
//! exchange. `ReadRequest` holds the caller, the query options and the shards (virtual hosts) that
//! a request covers.
//!
//! The type `Owner` represents a user with the current permissions, which here is the caller.

mod keys;
mod samples;

use menzil_core::{
    CAPTURE_PREFIX, Right, UNROUTABLE_WINDOW_MS, UnroutableCounts, UnroutableExchange,
};
use menzil_model::{Name, Set};
use menzil_node::auth::access::Owner;
use menzil_node::auth::users::Tag;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;
use serde::Serialize;

use crate::http::access::topics::may_use_routing_key;
use crate::http::messaging::capture::{Capture, capture_name};
use crate::http::objects::exchanges;
use crate::http::prelude::*;
use crate::http::request::fields::Short;
use crate::http::request::read_request::{ReadRequest, text};

/// The unroutable messages that were published to one exchange since the node started. MQTT
/// publishes are not counted.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct UnroutableSummary {
    vhost: String,
    /// The name of the exchange.
    name: String,
    /// Messages that were discarded.
    dropped: u64,
    /// Mandatory messages that were returned to the publisher.
    returned: u64,
    /// Messages that went to a capture queue.
    captured: u64,
    /// Messages per second over the last 5 seconds.
    dropped_rate: f64,
    returned_rate: f64,
    captured_rate: f64,
    /// The time of the first unroutable message in milliseconds since 1970, or null if there was
    /// none.
    first_at: Option<u64>,
    last_at: Option<u64>,
    /// The most frequent routing key.
    top_key: Option<String>,
    capture: Capture,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct UnroutableDetails {
    summary: UnroutableSummary,
    /// At most 50 frequent routing keys, the highest count first.
    keys: Vec<keys::UnroutableRoutingKey>,
    /// At most 10 recent messages, the newest first; null without read permission on the exchange.
    samples: Option<Vec<samples::UnroutableMessage>>,
}

/// Lists the exchanges of all virtual hosts that had unroutable messages or have a capture.
///
/// The default order is by the rate of dropped messages, then by their number.
#[cfg_attr(test, utoipa::path(get, path = "/api/unroutable", tag = "exchanges", responses(
    (status = 200, description = "OK", body = Listing<UnroutableSummary>),
)))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, rates| {
            let mut rows: Vec<_> = request
                .shards
                .iter()
                .flat_map(|shard| summaries(request, shard, rates.now_ms(shard)))
                .collect();
            rows.sort_by(|a, b| {
                b.dropped_rate.total_cmp(&a.dropped_rate).then_with(|| {
                    (b.dropped, &a.vhost, &a.name).cmp(&(a.dropped, &b.vhost, &b.name))
                })
            });
            request
                .query
                .list_response(rows.iter().map(|row| json!(row)).collect())
        })
        .await
}

/// Lists the exchanges of a virtual host that had unroutable messages or have a capture.
#[cfg_attr(test, utoipa::path(get, path = "/api/unroutable/{vhost}", tag = "exchanges", responses(
    (status = 200, description = "OK", body = Listing<UnroutableSummary>),
)))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

/// Returns an exchange's unroutable routing keys, each with its nearest binding, and samples.
#[cfg_attr(test, utoipa::path(get, path = "/api/exchanges/{vhost}/{name}/unroutable", tag = "exchanges", responses(
    (status = 200, description = "OK", body = UnroutableDetails),
)))]
pub(crate) async fn show(request: ReadRequest, Path((_, name)): Path<(String, Short)>) -> Reply {
    let exchange = exchanges::find(request.shard()?, &name)?.definition;
    let samples = samples::readable_samples(&request, &exchange).await?;
    request
        .respond_with(move |request, rates| {
            let shard = request.shard()?;
            let name = &exchange.name;
            let now_ms = rates.now_ms(shard);
            let mut unroutable =
                shard.inspect(|shard| shard.unroutable_of(now_ms, name.as_bytes()));
            withhold_keys(request, shard, unroutable.as_mut_slice());
            ok(&UnroutableDetails {
                summary: summary(shard, name, unroutable.as_ref()),
                keys: unroutable
                    .as_ref()
                    .map_or_else(Vec::new, |unroutable| keys::describe(shard, unroutable)),
                samples,
            })
        })
        .await
}

/// Removes the keys that the caller's topic permissions exclude, unless the caller has the
/// `monitoring` tag.
fn withhold_keys(
    request: &ReadRequest,
    shard: &ShardDriver,
    unroutable: &mut [UnroutableExchange],
) {
    if request.caller.has_tag(Tag::Monitoring) {
        return;
    }
    let user = Owner::from_identity(&request.node.users, &request.caller.identity);
    for UnroutableExchange { exchange, keys, .. } in unroutable {
        let exchange = exchange.as_bytes();
        keys.retain(|entry| {
            may_use_routing_key(&user, shard, exchange, entry.key.as_bytes(), Right::Read)
                .unwrap_or(false)
        });
    }
}

fn summaries(request: &ReadRequest, shard: &ShardDriver, now_ms: u64) -> Vec<UnroutableSummary> {
    let mut unroutable = shard.inspect(|shard| shard.unroutable(now_ms));
    withhold_keys(request, shard, &mut unroutable);
    let mut rows: Vec<_> = unroutable
        .iter()
        .map(|entry| summary(shard, &entry.exchange, Some(entry)))
        .collect();
    // A capture survives a restart, but the counters do not. Add the exchanges that have a capture
    // and no counters yet.
    let (captures, mut exchange_names): (Set<Name>, Set<Name>) = views::exchanges(shard)
        .map(|exchange| exchange.definition.name)
        .partition(|name| name.as_bytes().starts_with(CAPTURE_PREFIX.as_bytes()));
    if !captures.is_empty() {
        for entry in &unroutable {
            exchange_names.remove(&entry.exchange);
        }
        exchange_names.retain(|name| captures.contains(&capture_name(name)));
        let without_counters = exchange_names.iter().map(|name| summary(shard, name, None));
        for row in without_counters {
            let has_captured_messages = row.capture.messages.is_some_and(|count| count > 0);
            if row.capture.active || has_captured_messages {
                rows.push(row);
            }
        }
    }
    rows
}

fn summary(
    shard: &ShardDriver,
    name: &Name,
    unroutable: Option<&UnroutableExchange>,
) -> UnroutableSummary {
    let counts: UnroutableCounts = unroutable.map_or_default(|unroutable| unroutable.counts);
    let recent: UnroutableCounts = unroutable.map_or_default(|unroutable| unroutable.recent);
    UnroutableSummary {
        vhost: text(&shard.name),
        name: text(name),
        dropped: counts.dropped,
        returned: counts.returned,
        captured: counts.captured,
        dropped_rate: rate(recent.dropped),
        returned_rate: rate(recent.returned),
        captured_rate: rate(recent.captured),
        first_at: unroutable.map(|unroutable| unroutable.first_at),
        last_at: unroutable.map(|unroutable| unroutable.last_at),
        top_key: unroutable
            .and_then(|unroutable| unroutable.keys.first())
            .map(|top| text(&top.key)),
        capture: shard.inspect(|shard| Capture::for_exchange(shard, name)),
    }
}

/// Converts a count of [`UnroutableExchange::recent`] to messages per second.
#[expect(clippy::cast_precision_loss, reason = "counts stay far below 2^53")]
pub(crate) fn rate(recent: u64) -> f64 {
    (recent * 1000) as f64 / UNROUTABLE_WINDOW_MS as f64
}
