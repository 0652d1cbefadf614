//! Unroutable routing keys, compared with the bindings that exist now.
//!
//! A capture queue keeps the unroutable messages of an exchange, so it does not count as a route.

use menzil_core::explain::{MatchedBinding, NearestSearch};
use menzil_core::{Bindings, CAPTURE_PREFIX, Object, UnroutableExchange};
use menzil_model::fact::ExchangeKind;
use menzil_model::{Map, Name, Table};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;
use serde::Serialize;

use crate::explain::ExplainedBinding;
use crate::http::request::read_request::text;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct UnroutableRoutingKey {
    routing_key: String,
    /// The number of messages with this key that were dropped since `first_at`.
    dropped: u64,
    returned: u64,
    captured: u64,
    /// When the key entered the list, in milliseconds since 1970.
    first_at: u64,
    last_at: u64,
    /// Whether a message with this key and no headers now reaches a queue other than a capture
    /// queue. Null if it ends at a headers exchange, which ignores the key.
    routes_now: Option<bool>,
    /// The exchange where the message ends, if it is not the one that it was published to.
    ends_at: Option<String>,
    /// The binding that comes nearest to matching, if one differs in a single word.
    nearest: Option<ExplainedBinding>,
}

/// Describes each unroutable key of an exchange, with the binding that comes nearest to it.
pub(super) fn describe(
    shard: &ShardDriver,
    unroutable: &UnroutableExchange,
) -> Vec<UnroutableRoutingKey> {
    let mut finder = BindingFinder::default();
    let keys = unroutable.keys.iter().map(|entry| {
        // Route the key without publishing a message. If it is still unroutable, keep the result
        // and the type of the last exchange that is not an alternate exchange.
        let unrouted = shard.inspect(|shard| {
            let topology = shard.topology();
            let probe = topology.probe(&unroutable.exchange, &entry.key, Some(CAPTURE_PREFIX))?;
            let kind = topology.exchange(probe.last_bound.as_bytes())?.routes_as();
            (!probe.is_routed).then_some((probe, kind))
        });
        let routing_key = text(&entry.key);
        let nearest = unrouted.as_ref().and_then(|(probe, kind)| {
            finder.find_nearest(shard, &probe.last_bound, *kind, &entry.key)
        });
        UnroutableRoutingKey {
            routing_key,
            dropped: entry.counts.dropped,
            returned: entry.counts.returned,
            captured: entry.counts.captured,
            first_at: entry.first_at,
            last_at: entry.last_at,
            routes_now: match &unrouted {
                Some((_, ExchangeKind::Headers)) => None,
                unrouted => Some(unrouted.is_none()),
            },
            ends_at: unrouted
                .filter(|(probe, _)| probe.last != unroutable.exchange)
                .map(|(probe, _)| text(&probe.last)),
            nearest,
        }
    });
    keys.collect()
}

/// Finds the bindings that nearly match routing keys. It reads the bindings of each exchange once.
#[derive(Default)]
struct BindingFinder {
    search: NearestSearch,
    bindings_by_exchange: Map<Name, Vec<MatchedBinding>>,
}

impl BindingFinder {
    fn find_nearest(
        &mut self,
        shard: &ShardDriver,
        exchange: &Name,
        kind: ExchangeKind,
        routing_key: &Name,
    ) -> Option<ExplainedBinding> {
        let is_topic = kind == ExchangeKind::Topic;
        if !is_topic && kind != ExchangeKind::Direct {
            return None;
        }
        let bindings = self
            .bindings_by_exchange
            .entry(exchange.clone())
            .or_insert_with(|| bindings_of(shard, exchange));
        let binding_keys = bindings.iter().map(|binding| &binding.key);
        let (index, mismatch) = self.search.find(routing_key, binding_keys, is_topic)?;
        Some(ExplainedBinding::new(
            exchange,
            kind,
            bindings.get(index)?,
            &text(routing_key),
            &[mismatch],
        ))
    }
}

/// Returns the bindings of an exchange. The default exchange has an implicit one for each queue.
fn bindings_of(shard: &ShardDriver, exchange: &Name) -> Vec<MatchedBinding> {
    if exchange.is_empty() {
        let names = views::queues(shard).map(|queue| queue.definition.name);
        let implicit = names.map(|name| MatchedBinding {
            key: name.clone(),
            arguments: Table::empty(),
            empty_matches_any: false,
            to: Object::Queue(name),
        });
        return implicit.collect();
    }
    let selection = Bindings::From(exchange.clone());
    let bindings = views::bindings(shard, &selection).map(|binding| MatchedBinding {
        key: binding.key,
        arguments: binding.arguments,
        // Only keys are compared here.
        empty_matches_any: false,
        to: binding.destination,
    });
    bindings.collect()
}
