//! Queries about the bindings around one queue or exchange. The caller holds the shard's lock, so
//! the searches are limited in size.
//!
//! A *shard* is the state of one virtual host.

use menzil_core::{
    BindingView, Bindings, Object, RoutingKeys, Shard, Targets, Topology, VIEW_PAGE_SLOTS,
};
use menzil_model::fact::ExchangeKind;
use menzil_model::{Name, Properties};

/// The maximum number of queues that the search for a dead-letter cycle visits.
const CYCLE_QUEUES_MAX: usize = 32;
/// The maximum number of binding keys that the search tries as routing keys.
const CYCLE_KEYS_MAX: usize = 4;

/// Routes a hypothetical message with this routing key and no headers, and returns its targets.
pub(super) fn routing_targets(topology: &Topology, exchange: &Name, key: &Name) -> Targets {
    let mut targets = Targets::new();
    if let Some(exchange) = topology.exchange(exchange.as_bytes()) {
        let keys = RoutingKeys::one(key.as_bytes());
        let _ = topology.route(exchange.id, &keys, &Properties::default(), &mut targets);
    }
    targets
}

/// Returns the first page of a queue's bindings, which has up to 1000 of them.
pub(super) fn bindings_to(topology: &Topology, queue: &Name) -> Vec<BindingView> {
    let selection = Bindings::To(Object::Queue(queue.clone()));
    topology.view_bindings(&selection, 0).unwrap_or_default()
}

/// The queues among the first 1000 bindings of an exchange, each with its binding key.
pub(super) fn bound_queues(topology: &Topology, exchange: &Name) -> Vec<(Name, Name)> {
    let bindings = topology.view_bindings(&Bindings::From(exchange.clone()), 0);
    bindings
        .into_iter()
        .flatten()
        .filter_map(|binding| match binding.destination {
            Object::Queue(queue) => Some((queue, binding.key)),
            Object::Exchange(_) => None,
        })
        .collect()
}

/// The queues that a message without headers would reach, by name.
pub(super) fn reached_queues(shard: &Shard, exchange: &Name, key: &Name) -> Vec<Name> {
    let targets = routing_targets(shard.topology(), exchange, key);
    let ids = targets.queues().iter().take(VIEW_PAGE_SLOTS);
    let mut names: Vec<_> = ids
        .filter_map(|id| shard.view_queue_by_id(*id))
        .map(|queue| queue.definition.name)
        .collect();
    names.sort_unstable();
    names
}

/// A binding of the queue to a fanout exchange, or to a topic exchange with `#`.
pub(super) fn catch_all_binding(topology: &Topology, queue: &Name) -> Option<BindingView> {
    bindings_to(topology, queue).into_iter().find(|binding| {
        let source = topology.exchange(binding.source.as_bytes());
        let kind = source.map(menzil_model::fact::ExchangeDefinition::routes_as);
        let mut words = binding.key.as_bytes().split(|byte| *byte == b'.');
        let is_fanout = matches!(
            kind,
            Some(ExchangeKind::Fanout | ExchangeKind::RecentHistory)
        );
        is_fanout || (kind == Some(ExchangeKind::Topic) && words.any(|word| word == b"#"))
    })
}

/// Searches for a route by which the queue's dead letters return to it through queues without
/// consumers. Returns the last queue of that cycle, which may be the queue itself.
pub(super) fn dead_letter_cycle(shard: &Shard, queue: &Name) -> Option<Name> {
    let topology = shard.topology();
    let start = topology.queue(queue.as_bytes())?;
    // Without a dead-letter routing key, a message keeps its own key. That is probably the queue's
    // name or one of its binding keys, so the search starts with those.
    let keys = bindings_to(topology, queue)
        .into_iter()
        .map(|binding| binding.key);
    let mut to_visit: Vec<_> = [queue.clone()]
        .into_iter()
        .chain(keys.take(CYCLE_KEYS_MAX))
        .map(|key| (start, key))
        .collect();
    // This breadth-first search returns `None` as soon as `to_visit` is exhausted.
    for next in 0..CYCLE_QUEUES_MAX {
        let (id, key) = to_visit.get(next)?.clone();
        let source_queue = shard.view_queue_by_id(id)?;
        let Some((exchange, new_key)) = source_queue.dead_letter_route() else {
            continue;
        };
        if id != start && source_queue.consumers > 0 {
            continue;
        }
        let key = new_key.unwrap_or(&key);
        let targets = routing_targets(topology, exchange, key);
        if targets.queues().contains(&start) {
            return Some(source_queue.definition.name);
        }
        let reached = targets.queues().iter().take(CYCLE_QUEUES_MAX);
        to_visit.extend(reached.map(|id| (*id, key.clone())));
    }
    None
}
