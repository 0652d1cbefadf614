//! Finds silent loss: messages that matched no binding and were not returned to their publisher.
//!
//! A *shard* is the state of one virtual host. It counts the dropped messages for a limited number
//! of routing keys. An [`EventBurst`] sums the drops that follow each other without a long pause. A
//! *finding* describes a problem and suggests a fix.

use std::cmp::Reverse;

use crate::explain::corrected_key;
use crate::finding::exchange_name;
use menzil_core::explain::explain_incrementally;
use menzil_core::{DIRECT_REPLY_TO, RoutingKeys, UnroutableExchange};
use menzil_model::fact::ExchangeKind;
use menzil_model::{Map, Name, Properties};

use super::episode::{EventBurst, update_counter};
use super::finding::{Finding, Kind};
use super::report::Report;
use super::words::{format_count, quoted, shell_quote, vhost_option};
use super::{Host, paths};

/// How long a loss is reported after the last dropped message. The report ends earlier if the
/// routing key becomes routable.
const REPORTED_SECONDS: u64 = 600;
/// The maximum number of routing keys of one exchange that get their own finding.
const KEYS_MAX: usize = 3;
/// The maximum number of queues that a suggested fix names.
const QUEUES_MAX: usize = 10;

/// The routing keys that the shard tracks, by exchange.
#[derive(Default)]
pub(super) struct UnroutableCheck {
    losses: Map<Name, Map<Name, KeyLosses>>,
}

#[derive(Default)]
struct KeyLosses {
    /// When the shard began to count this key. A different time means that the shard has evicted
    /// the key from its table in between, and restarted its count.
    first_at: u64,
    /// The shard's count of dropped messages at the previous sample.
    dropped: u64,
    burst: EventBurst,
    /// Whether an earlier examination has seen the burst.
    is_known: bool,
    is_routable: bool,
    /// The exchange's number of bindings at the last search for the nearest binding, and the result
    /// of that search. The search is expensive, so it is repeated only when the number changes.
    nearest: Option<(usize, Option<NearestBinding>)>,
}

/// The binding that comes closest to matching an unroutable key.
#[derive(Clone)]
struct NearestBinding {
    binding_key: Name,
    /// The routing key that would match it, which the publisher probably means.
    routing_key: Option<Name>,
}

impl UnroutableCheck {
    pub(super) fn examine(&mut self, host: &Host<'_>, report: &mut Report) {
        let now_ms = host.shard.now_ms(host.node);
        let mut exchanges = host.shard.inspect(|shard| shard.unroutable(now_ms));
        exchanges.sort_by_key(|exchange| (Reverse(exchange.counts.dropped), exchange.first_at));
        let mut previous_losses = std::mem::take(&mut self.losses);
        for exchange in exchanges {
            let previous = previous_losses
                .remove(&exchange.exchange)
                .unwrap_or_default();
            let mut keys = observe(host, &exchange, previous);
            let mut dropped_keys: Vec<_> = keys
                .iter_mut()
                .filter(|(_, losses)| !losses.burst.is_over())
                .collect();
            dropped_keys
                .sort_by_key(|(key, losses)| (Reverse(losses.burst.count), losses.first_at, *key));
            let unlisted_keys = dropped_keys.len().saturating_sub(KEYS_MAX) as u64;
            for (index, (key, losses)) in dropped_keys.into_iter().take(KEYS_MAX).enumerate() {
                // Only the last finding mentions the keys that are not listed.
                let unlisted_keys = if index + 1 == KEYS_MAX {
                    unlisted_keys
                } else {
                    0
                };
                let describe = || describe(host, &exchange.exchange, key, losses, unlisted_keys);
                let name = exchange_name(&exchange.exchange);
                report.add_lazily(Kind::SilentLoss, host.audience(), name.as_bytes(), describe);
            }
            self.losses.insert(exchange.exchange, keys);
        }
    }
}

/// Updates the losses of an exchange's routing keys from their previous state in `previous`. A loss
/// ends if its key can now be routed, but is reported at least once.
fn observe(
    host: &Host<'_>,
    exchange: &UnroutableExchange,
    mut previous: Map<Name, KeyLosses>,
) -> Map<Name, KeyLosses> {
    let mut keys = Map::default();
    for sample in &exchange.keys {
        if sample.counts.dropped == 0 || is_reply_address(&exchange.exchange, &sample.key) {
            continue;
        }
        let mut losses = previous.remove(&sample.key).unwrap_or_default();
        if losses.first_at != sample.first_at {
            losses.first_at = sample.first_at;
            losses.dropped = 0;
        }
        let dropped = update_counter(&mut losses.dropped, sample.counts.dropped);
        losses.is_known = !losses.burst.is_over();
        losses.burst.observe(dropped, host.now, REPORTED_SECONDS);
        keys.insert(sample.key.clone(), losses);
    }
    if keys.values().any(|losses| !losses.burst.is_over()) {
        host.shard.inspect(|shard| {
            for (key, losses) in keys
                .iter_mut()
                .filter(|(_, losses)| !losses.burst.is_over())
            {
                let targets = paths::routing_targets(shard.topology(), &exchange.exchange, key);
                // `stores` are the internal queues in which exchanges retain messages for replay. A
                // message that reaches one is not lost.
                losses.is_routable = !(targets.queues().is_empty() && targets.stores().is_empty());
                if losses.is_routable && losses.is_known {
                    losses.burst = EventBurst::default();
                }
            }
        });
    }
    keys
}

/// Returns whether the key addresses an RPC client. Replies to a client that has left are dropped
/// by design, and are not reported.
fn is_reply_address(exchange: &Name, key: &Name) -> bool {
    let key = key.as_bytes();
    exchange.is_empty() && (key.starts_with(b"amq.gen-") || key.starts_with(DIRECT_REPLY_TO))
}

fn describe(
    host: &Host<'_>,
    exchange: &Name,
    key: &Name,
    losses: &mut KeyLosses,
    unlisted_keys: u64,
) -> Option<Finding> {
    if losses.is_routable {
        return Some(describe_ended(exchange, key, losses));
    }
    let (kind, binding_count, alternate) = host.shard.inspect(|shard| {
        let topology = shard.topology();
        let definition = topology.exchange(exchange.as_bytes())?;
        let binding_count = topology.count_from(definition.id);
        let alternate = topology.alternate_of(definition.id).cloned();
        Some((definition.routes_as(), binding_count, alternate))
    })?;
    // The cached search result is discarded if the number of bindings has changed.
    losses
        .nearest
        .take_if(|(searched, _)| *searched != binding_count);
    let search = || (binding_count, find_nearest_binding(host, exchange, key));
    let (_, nearest) = losses.nearest.get_or_insert_with(search);
    let intended = nearest.as_ref().and_then(|near| near.routing_key.clone());

    let cause = describe_cause(exchange, kind, binding_count, nearest.as_ref());
    let alternate = alternate.map_or_else(String::new, |name| {
        format!(
            " Its alternate exchange {} is missing or does not route them.",
            quoted(name)
        )
    });
    let unlisted_keys = match unlisted_keys {
        0 => String::new(),
        _ => format!(
            " It also drops at least {}.",
            format_count(unlisted_keys, "other key")
        ),
    };
    let text = format!(
        "Exchange {} dropped {} with routing key {} {}. {cause}.{alternate}{unlisted_keys}",
        quoted(exchange_name(exchange)),
        format_count(losses.burst.count, "message"),
        quoted(key),
        losses.burst.describe_period(host.now),
    );
    let finding = Finding {
        routing_key: Some(menzil_model::text_of(key.as_bytes())),
        ..Finding::for_exchange(
            Kind::SilentLoss,
            exchange,
            text,
            advice(host, exchange, kind, key, intended.as_ref()),
        )
    };
    // A fanout exchange without bindings gets only a warning, because a broadcast may have no
    // subscribers for a while.
    Some(finding.serious_if(kind != ExchangeKind::Fanout || binding_count > 0))
}

fn describe_ended(exchange: &Name, key: &Name, losses: &KeyLosses) -> Finding {
    let text = format!(
        "Exchange {} dropped {} with routing key {} before that key reached a queue.",
        quoted(exchange_name(exchange)),
        format_count(losses.burst.count, "message"),
        quoted(key),
    );
    let fix = "Declare the queue and its binding before the publisher starts.";
    let finding = Finding {
        routing_key: Some(menzil_model::text_of(key.as_bytes())),
        ..Finding::for_exchange(Kind::SilentLoss, exchange, text, fix.to_owned())
    };
    finding.serious_if(false)
}

fn describe_cause(
    exchange: &Name,
    kind: ExchangeKind,
    binding_count: usize,
    nearest: Option<&NearestBinding>,
) -> String {
    let is_default_exchange = exchange.is_empty();
    match nearest.map(|near| &near.binding_key) {
        Some(near) if is_default_exchange => {
            format!("No queue has that name; the nearest is {}", quoted(near))
        }
        None if is_default_exchange => "No queue has that name".to_owned(),
        _ if binding_count == 0 => "The exchange has no bindings".to_owned(),
        _ if kind == ExchangeKind::Headers => "No binding matches their headers".to_owned(),
        Some(near) => format!("No binding matches; the nearest is {}", quoted(near)),
        None => "No binding matches".to_owned(),
    }
}

fn find_nearest_binding(host: &Host<'_>, exchange: &Name, key: &Name) -> Option<NearestBinding> {
    let keys = RoutingKeys::one(key.as_bytes());
    let explanation = explain_incrementally(host.shard, exchange, &keys, &Properties::default());
    let mut near = explanation.visits.into_iter().flat_map(|visit| visit.near);
    near.next().map(|near| NearestBinding {
        routing_key: corrected_key(key.as_bytes(), &near.misses),
        binding_key: near.binding.key,
    })
}

fn advice(
    host: &Host<'_>,
    exchange: &Name,
    kind: ExchangeKind,
    key: &Name,
    intended: Option<&Name>,
) -> String {
    let vhost = vhost_option(&host.shard.name);
    let key = shell_quote(key);
    if exchange.is_empty() {
        return format!(
            "Correct the publisher's routing key, or declare the queue: `menzil ctl declare \
             queue{vhost} name={key} durable=true`. Publish with `mandatory` to get such messages \
             back."
        );
    }
    let bind = if matches!(kind, ExchangeKind::Direct | ExchangeKind::Topic) {
        format!(
            "Correct the publisher's routing key, or bind it to {}: `menzil ctl declare \
             binding{vhost} source={} destination=QUEUE routing_key={key}`",
            describe_destinations(host, exchange, intended),
            shell_quote(exchange)
        )
    } else {
        "Bind every queue that needs these messages".to_owned()
    };
    format!(
        "{bind}. Until then, capture the messages for replay, in the console or with \
         `alternate-exchange` in a layered policy."
    )
}

/// Describes the queues to which the unroutable key should be bound: those that the `intended` key
/// reaches, if it is known.
fn describe_destinations(host: &Host<'_>, exchange: &Name, intended: Option<&Name>) -> String {
    let reached = |key| {
        host.shard
            .inspect(|shard| paths::reached_queues(shard, exchange, key))
    };
    let queues = intended.map_or_default(reached);
    let intended = match intended {
        Some(key) if !queues.is_empty() => key,
        _ => return "every queue that needs it".to_owned(),
    };
    let mut names: Vec<_> = queues.iter().take(QUEUES_MAX).map(quoted).collect();
    if queues.len() > QUEUES_MAX {
        names.push("and the others that `menzil explain route` lists".to_owned());
    }
    format!(
        "every queue that {} reaches ({})",
        quoted(intended),
        names.join(", ")
    )
}
