//! Traces the route of a message through one state of the topology.
//!
//! A *slot* is the index of a queue, an exchange or a binding in the topology's tables. Every
//! exchange on the route is followed, but only the first `LISTED_MAX` are *listed*, that is,
//! described in the result. A *near miss* is a binding that almost matches.

use menzil_model::fact::{Destination, ExchangeKind};
use menzil_model::{Map, Name, Properties, QueueId, Set, Table};

use super::super::Topology;
use super::super::carbon_copy::RoutingKeys;
use super::super::criteria::empty_string_matches_any;
use super::super::federation::may_forward_message;
use super::super::index::{BindingIndex, BindingMatchBuffers, IndexedBinding};
use super::super::node::{Exchange, TopologyNode};
use super::near::NearMissSearch;
use super::{Alternate, Arrival, Choice, ChosenBy, LISTED_MAX, MatchedBinding, Visit, Wait};
use crate::api::{Object, Refusal};
use crate::headers::message_delay_ms;

/// The exchanges that a message visits and the bindings that it matches.
pub(super) struct RouteTrace {
    /// One step for each exchange, in the order of the visits.
    pub(super) steps: Vec<RouteTraceStep>,
    /// Whether visits or matching bindings are left out of the lists.
    pub(super) is_truncated: bool,
}

/// The visit of one exchange.
pub(super) struct RouteTraceStep {
    exchange_slot: usize,
    /// The matching bindings, in ascending order of their slots.
    pub(super) matched_bindings: Vec<IndexedBinding>,
    /// Whether the exchange follows only one of the matching bindings, chosen at random.
    by_chance: bool,
    /// The slot of the alternate exchange, if the message goes there.
    alternate: Option<usize>,
    /// The visit without its near misses, and the search for them. `None` if it is not listed.
    pub(super) listed_visit: Option<(Visit, Option<NearMissSearch>)>,
}

/// The state of the traversal that builds a [`RouteTrace`].
struct Traversal<'a, 'k, 'p> {
    topology: &'a Topology,
    keys: &'a RoutingKeys<'k>,
    properties: &'a Properties<'p>,
    scratch: BindingMatchBuffers,
    /// The exchanges to visit, in the order first reached.
    to_visit: Vec<PendingVisit>,
    /// The slots in `to_visit`.
    seen: Set<usize>,
    /// The message's `x-delay`, in milliseconds.
    delay_ms: Option<u64>,
    trace: RouteTrace,
}

/// An exchange that the message has reached.
#[derive(Clone)]
struct PendingVisit {
    slot: usize,
    from: Arrival,
    /// Whether an earlier exchange has delayed the message.
    was_delayed: bool,
}

impl RouteTrace {
    /// Returns each queue that the message reaches, and whether it does so only by a random choice.
    pub(super) fn reached_queues(&self) -> Vec<(QueueId, bool)> {
        let certain = self.certain_exchanges();
        let mut queues = Vec::new();
        for step in &self.steps {
            let by_chance = step.by_chance || !certain.contains(&step.exchange_slot);
            for binding in &step.matched_bindings {
                if let Destination::Queue(id) = binding.destination {
                    queues.push((id, by_chance));
                }
            }
        }
        // A route without a random choice sorts first, so it is the one that is kept for its queue.
        queues.sort_unstable();
        queues.dedup_by_key(|(id, _)| *id);
        queues
    }

    /// Returns the slots of the exchanges that the message reaches without a random choice.
    fn certain_exchanges(&self) -> Set<usize> {
        let mut unreached: Map<_, _> = self
            .steps
            .iter()
            .map(|step| (step.exchange_slot, step))
            .collect();
        let mut pending = Vec::from_iter(self.steps.first());
        let mut certain = Set::default();
        while let Some(step) = pending.pop() {
            if certain.insert(step.exchange_slot) && !step.by_chance {
                let next = step
                    .matched_bindings
                    .iter()
                    .map(|entry| entry.node)
                    .chain(step.alternate);
                pending.extend(next.filter_map(|node| unreached.remove(&node)));
            }
        }
        certain
    }
}

impl Topology {
    /// Traces a message that is published to the named exchange.
    pub(super) fn trace_route(
        &self,
        exchange: &Name,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
    ) -> Result<RouteTrace, Refusal> {
        let Some(start) = self.exchange_names.get(exchange).copied() else {
            return Err(Refusal::NotFound(Object::Exchange(exchange.clone())));
        };
        let source = self.nodes.get(start).and_then(TopologyNode::exchange);
        if source.is_some_and(|exchange| exchange.definition.internal) {
            return Err(Refusal::InternalExchange(exchange.clone()));
        }

        let mut traversal = Traversal {
            topology: self,
            keys,
            properties,
            scratch: BindingMatchBuffers::default(),
            to_visit: vec![PendingVisit {
                slot: start,
                from: Arrival::Publisher,
                was_delayed: false,
            }],
            seen: Set::from_iter([start]),
            delay_ms: message_delay_ms(properties),
            trace: RouteTrace {
                steps: Vec::new(),
                is_truncated: false,
            },
        };
        let mut next = 0;
        while let Some(pending) = traversal.to_visit.get(next).cloned() {
            next += 1;
            if let Some(exchange) = self
                .nodes
                .get(pending.slot)
                .and_then(TopologyNode::exchange)
            {
                traversal.visit_exchange(exchange, pending);
            }
        }
        Ok(traversal.trace)
    }

    /// Describes the binding in a slot, unless its source or destination is deleted.
    pub(super) fn describe_binding(&self, slot: usize) -> Option<MatchedBinding> {
        let view = self.binding_view(slot)?;
        let source = self.exchange_with_policies(self.binding_at_slot(slot)?.source);
        Some(MatchedBinding {
            key: view.key,
            arguments: view.arguments,
            empty_matches_any: source.as_ref().is_some_and(empty_string_matches_any),
            to: view.destination,
        })
    }
}

/// Describes the default exchange's implicit binding to a queue.
pub(super) fn implicit_binding(queue: Name) -> MatchedBinding {
    MatchedBinding {
        key: queue.clone(),
        arguments: Table::empty(),
        empty_matches_any: false,
        to: Object::Queue(queue),
    }
}

impl Traversal<'_, '_, '_> {
    /// Records the step for one exchange, and schedules visits to the exchanges that it routes to.
    fn visit_exchange(&mut self, exchange: &Exchange, pending: PendingVisit) {
        let topology = self.topology;
        let definition = &exchange.definition;
        let wait = self.delay_at(exchange, pending.was_delayed);
        let was_delayed = pending.was_delayed || matches!(wait, Some(Wait::For(_)));

        let is_stopped = self.stops_at(exchange);
        let (matched, choice) = if is_stopped {
            (Vec::new(), None)
        } else {
            self.find_matches(&exchange.index)
        };
        let is_random = choice
            .as_ref()
            .is_some_and(|choice| choice.by == ChosenBy::Chance);
        let takes_alternate = matched.is_empty() && !is_stopped;
        let alternate = match &exchange.alternate {
            Some(name) if takes_alternate => topology.exchange_names.get(name).copied(),
            _ => None,
        };

        self.schedule_next_visits(&definition.name, &matched, alternate, was_delayed);

        let is_listed = self.trace.steps.len() < LISTED_MAX;
        self.trace.is_truncated |= !is_listed || matched.len() > LISTED_MAX;
        let listed = is_listed.then(|| {
            let visit = Visit {
                exchange: definition.name.clone(),
                kind: definition.kind,
                routes_as: definition.routes_as(),
                wait,
                from: pending.from,
                bindings: self.binding_count(exchange),
                matched_count: matched.len(),
                matched: self.describe_matches(exchange, &matched),
                near: Vec::new(),
                choice,
                alternate: self.describe_alternate(exchange, takes_alternate),
            };
            (visit, NearMissSearch::for_exchange(topology, exchange))
        });
        self.trace.steps.push(RouteTraceStep {
            exchange_slot: pending.slot,
            by_chance: is_random && matched.len() > 1,
            matched_bindings: matched,
            alternate,
            listed_visit: listed,
        });
    }

    /// As in real routing, a message stops at an exchange that is reserved for the broker, and at a
    /// federation exchange whose hop limit or loop check refuses it.
    fn stops_at(&self, exchange: &Exchange) -> bool {
        let definition = &exchange.definition;
        exchange.is_broker_only
            || (definition.kind == ExchangeKind::FederationUpstream
                && !may_forward_message(&definition.arguments, self.properties))
    }

    /// Schedules visits to the exchanges that `source` routes to.
    fn schedule_next_visits(
        &mut self,
        source: &Name,
        matched: &[IndexedBinding],
        alternate: Option<usize>,
        was_delayed: bool,
    ) {
        for entry in matched {
            if matches!(entry.destination, Destination::Exchange(_)) {
                self.schedule_visit(entry.node, Arrival::Exchange(source.clone()), was_delayed);
            }
        }
        if let Some(slot) = alternate {
            self.schedule_visit(slot, Arrival::AlternateOf(source.clone()), was_delayed);
        }
    }

    /// Returns whether the exchange delays the message, or `None` if it is not a delayed exchange.
    fn delay_at(&self, exchange: &Exchange, was_delayed: bool) -> Option<Wait> {
        if !exchange.definition.delays() {
            return None;
        }
        Some(match self.delay_ms {
            None => Wait::NotAsked,
            Some(_) if was_delayed => Wait::Before,
            Some(delay_ms) => Wait::For(delay_ms),
        })
    }

    /// Adds an exchange to `to_visit`, unless the message has already reached it.
    fn schedule_visit(&mut self, slot: usize, from: Arrival, was_delayed: bool) {
        if self.seen.insert(slot) {
            self.to_visit.push(PendingVisit {
                slot,
                from,
                was_delayed,
            });
        }
    }

    /// Returns the matching bindings, sorted by slot and without duplicates. For a hash or random
    /// exchange, it also returns how the destination is chosen.
    fn find_matches(&mut self, index: &BindingIndex) -> (Vec<IndexedBinding>, Option<Choice>) {
        let filter = self.topology.destination_filter();
        let mut entries = Vec::new();
        let mut choice = None;
        match index {
            BindingIndex::Default => entries.extend(self.default_exchange_matches()),
            BindingIndex::SingleDestination(single) => {
                let described = single.describe_destination_choice(self.properties);
                // A random exchange may choose any destination, so all of them are reported.
                if described.by == ChosenBy::Chance {
                    entries.extend(single.live_destinations(filter));
                }
                choice = Some(described);
            }
            BindingIndex::Direct(_)
            | BindingIndex::Fanout(_)
            | BindingIndex::Topic(_)
            | BindingIndex::Headers(_) => {}
        }

        // In the other cases, ask the index as real routing does.
        if entries.is_empty() {
            let found = |entry| entries.push(entry);
            index.for_each_match(self.keys, self.properties, filter, &mut self.scratch, found);
        }
        entries.sort_unstable_by_key(|entry| entry.binding);
        entries.dedup_by_key(|entry| entry.binding);
        (entries, choice)
    }

    /// Returns the default exchange's implicit bindings to the queues named by the routing keys.
    /// Each has the slot of its queue.
    fn default_exchange_matches(&self) -> impl Iterator<Item = IndexedBinding> {
        self.keys.iter().filter_map(|key| {
            let slot = self.topology.open_queue_slot(key)?;
            Some(IndexedBinding {
                binding: slot,
                node: slot,
                destination: self.topology.nodes.get(slot)?.destination,
            })
        })
    }

    fn binding_count(&self, exchange: &Exchange) -> usize {
        if matches!(exchange.index, BindingIndex::Default) {
            return self.topology.queue_count();
        }
        self.topology.count_from(exchange.definition.id)
    }

    fn describe_matches(
        &self,
        exchange: &Exchange,
        matched: &[IndexedBinding],
    ) -> Vec<MatchedBinding> {
        let described = matched.iter().take(LISTED_MAX).filter_map(|entry| {
            if matches!(exchange.index, BindingIndex::Default) {
                let queue = self.topology.nodes.get(entry.node)?.name()?;
                return Some(implicit_binding(queue.clone()));
            }
            self.topology.describe_binding(entry.binding)
        });
        described.collect()
    }

    fn describe_alternate(&self, exchange: &Exchange, is_unmatched: bool) -> Option<Alternate> {
        let name = exchange.alternate.clone()?;
        let is_missing = !self.topology.exchange_names.contains_key(&name);
        Some(Alternate {
            exchange: name,
            is_missing,
            is_taken: is_unmatched && !is_missing,
        })
    }
}
