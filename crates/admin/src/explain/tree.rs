//! An explanation as structured data: the verdict, and the path as a tree.
//!
//! An *explanation* shows how a message would be routed, without publishing it. A *link* is a
//! shovel, federation link or MQTT bridge, and a *collection* stores messages as queryable
//! documents.

use menzil_core::explain::{Arrival, MatchedBinding, Miss, Visit, Wait};
use menzil_core::{CAPTURE_PREFIX, Object};
use menzil_model::fact::ExchangeKind;
use menzil_model::{Map, Name, text_of};
use serde::Serialize;
use serde_json::Value;

use super::align::{AlignedWord, align};
use super::onward::Forwarding;
use super::route::{Route, corrected_key};
use super::text;
use crate::definitions::table_to_json;

/// How one message would be routed. MQTT subscribers other than bridges are not counted.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RouteExplanation {
    verdict: RouteVerdict,
    /// The queues that the message reaches, sorted by name. At most 10,000 are listed.
    queues: Vec<ReachedQueue>,
    /// The collections that store it, by name.
    collections: Vec<String>,
    /// The number of further collections, which the caller may not read.
    hidden_collections: usize,
    /// The links on this node that forward it.
    links: Vec<Forwarding>,
    /// Exchanges with similar names, if the exchange does not exist.
    similar_exchanges: Vec<String>,
    /// The exchange that it is published to; null if the publish would be refused.
    path: Option<RouteStep>,
    /// Whether exchanges, bindings or queues are missing from the lists.
    truncated: bool,
}

/// The outcome of routing. `routed` means that the message reaches a queue, a collection or a
/// bridge. `captured` means that it reaches only queues that collect unroutable messages. `refused`
/// means that the exchange is internal or does not exist.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum RouteVerdict {
    Routed,
    Captured,
    Unroutable,
    Refused,
}

impl RouteVerdict {
    fn new(route: &Route, queues: &[ReachedQueue]) -> Self {
        let is_capture_queue = |queue: &ReachedQueue| queue.name.starts_with(CAPTURE_PREFIX);
        if route.explanation.refusal.is_some() {
            Self::Refused
        } else if route.is_unroutable() {
            Self::Unroutable
        } else if !queues.is_empty() && queues.iter().all(is_capture_queue) {
            Self::Captured
        } else {
            Self::Routed
        }
    }
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ReachedQueue {
    name: String,
    /// Whether a random exchange may choose another queue instead.
    by_chance: bool,
    stream: bool,
}

/// An exchange on the path. Each exchange appears once, where the message first reaches it.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct RouteStep {
    exchange: String,
    #[serde(rename = "type")]
    kind: &'static str,
    /// The number of the exchange's bindings. For the default exchange, it is the number of queues.
    binding_count: usize,
    /// The number of matching bindings, including those that are not listed.
    matched_count: usize,
    /// At most 100 matching bindings.
    matched: Vec<RouteBranch>,
    /// At most 5 bindings that nearly match, the nearest first.
    near_misses: Vec<ExplainedBinding>,
    /// How long the message waits in this exchange.
    delay_ms: Option<u64>,
    /// How a hash or random exchange chooses its destination.
    choice: Option<String>,
    alternate: Option<RouteAlternate>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct RouteBranch {
    binding: ExplainedBinding,
    /// The destination, if it is an exchange that the message has not reached before.
    #[cfg_attr(test, schema(no_recursion))]
    next: Option<Box<RouteStep>>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct RouteAlternate {
    exchange: String,
    exists: bool,
    /// Whether the message goes there.
    used: bool,
    #[cfg_attr(test, schema(no_recursion))]
    next: Option<Box<RouteStep>>,
}

/// A binding, compared with a message.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ExplainedBinding {
    source: String,
    destination: String,
    /// `queue` or `exchange`.
    destination_type: &'static str,
    /// The binding key.
    routing_key: String,
    #[cfg_attr(test, schema(value_type = HashMap<String, Value>))]
    arguments: Value,
    /// What the binding requires, as text: its key, or its headers.
    condition: String,
    /// The binding key aligned with the routing key, for direct and topic exchanges.
    words: Vec<AlignedWord>,
    /// Why it does not match; empty if it does.
    differences: Vec<String>,
    /// The routing key without that difference, which would match.
    #[serde(skip_serializing_if = "Option::is_none")]
    corrected_key: Option<String>,
}

impl ExplainedBinding {
    /// Compares a binding of the exchange `source` with the routing key `key`. `misses` are the
    /// differences, and are empty if the binding matches.
    pub(crate) fn new(
        source: &Name,
        kind: ExchangeKind,
        binding: &MatchedBinding,
        key: &str,
        misses: &[Miss],
    ) -> Self {
        let (destination, destination_type) = match &binding.to {
            Object::Queue(name) => (name, "queue"),
            Object::Exchange(name) => (name, "exchange"),
        };
        let routing_key = name_text(&binding.key);
        let mut words = Vec::new();
        if matches!(kind, ExchangeKind::Direct | ExchangeKind::Topic) {
            words = align(&routing_key, key, kind == ExchangeKind::Topic);
        }
        // If the binding matched a `CC` key, its alignment with the routing key would mislead.
        if misses.is_empty() && words.iter().any(|word| !word.matches) {
            words.clear();
        }
        Self {
            source: name_text(source),
            destination: name_text(destination),
            destination_type,
            routing_key,
            arguments: table_to_json(&binding.arguments),
            condition: text::describe_condition(kind, binding),
            words,
            differences: misses.iter().map(text::describe_mismatch).collect(),
            corrected_key: corrected_key(key.as_bytes(), misses)
                .as_ref()
                .map(name_text),
        }
    }
}

impl RouteExplanation {
    pub(super) fn new(route: &Route, key: &str) -> Self {
        let explanation = &route.explanation;
        let queues: Vec<_> = explanation
            .queues
            .iter()
            .map(|reach| ReachedQueue {
                name: name_text(&reach.queue),
                by_chance: reach.by_chance,
                stream: route.streams.binary_search(&reach.queue).is_ok(),
            })
            .collect();
        let verdict = RouteVerdict::new(route, &queues);
        let visits = explanation.visits.iter();
        let mut builder = TreeBuilder {
            key,
            remaining: visits
                .skip(1)
                .map(|visit| (&visit.exchange, visit))
                .collect(),
        };
        Self {
            verdict,
            queues,
            collections: route.collections.clone(),
            hidden_collections: route.hidden_collections,
            links: route.forwarding_links.clone(),
            similar_exchanges: explanation.similar.iter().map(name_text).collect(),
            path: explanation
                .visits
                .first()
                .map(|first| builder.build_step(first, 1)),
            truncated: explanation.is_cut || !builder.remaining.is_empty(),
        }
    }
}

/// The most exchanges on one branch. Deeper JSON exceeds the nesting limit of common parsers.
const DEPTH_MAX: usize = 32;

/// Builds the tree from the flat list of *visits*, one for each exchange that the message passes.
struct TreeBuilder<'a> {
    key: &'a str,
    /// The visits that are not in the tree yet.
    remaining: Map<&'a Name, &'a Visit>,
}

impl TreeBuilder<'_> {
    /// Converts a visit and the exchanges behind it. The first exchange has the depth 1.
    fn build_step(&mut self, visit: &Visit, depth: usize) -> RouteStep {
        let source = &visit.exchange;
        let key = self.key;
        let matched = visit.matched.iter().map(|binding| RouteBranch {
            binding: ExplainedBinding::new(source, visit.routes_as, binding, key, &[]),
            next: match &binding.to {
                Object::Exchange(destination) => self.build_subtree(
                    destination,
                    &Arrival::Exchange(visit.exchange.clone()),
                    depth,
                ),
                Object::Queue(_) => None,
            },
        });
        let matched = matched.collect();
        let arrival = Arrival::AlternateOf(visit.exchange.clone());
        RouteStep {
            exchange: name_text(&visit.exchange),
            kind: visit.kind.name(),
            binding_count: visit.bindings,
            matched_count: visit.matched_count,
            matched,
            near_misses: visit
                .near
                .iter()
                .map(|near| {
                    ExplainedBinding::new(source, visit.routes_as, &near.binding, key, &near.misses)
                })
                .collect(),
            delay_ms: match visit.wait {
                Some(Wait::For(delay_ms)) => Some(delay_ms),
                Some(Wait::NotAsked | Wait::Before) | None => None,
            },
            choice: visit.choice.as_ref().map(text::describe_selection),
            alternate: visit.alternate.as_ref().map(|alternate| RouteAlternate {
                exchange: name_text(&alternate.exchange),
                exists: !alternate.is_missing,
                used: alternate.is_taken,
                next: self.build_subtree(&alternate.exchange, &arrival, depth),
            }),
        }
    }

    /// Builds the subtree of `exchange`, if the message first arrives there through `arrival`.
    /// Returns `None` for any other route, so that each exchange appears once.
    fn build_subtree(
        &mut self,
        exchange: &Name,
        arrival: &Arrival,
        depth: usize,
    ) -> Option<Box<RouteStep>> {
        let visit = *self.remaining.get(exchange)?;
        if visit.from != *arrival || depth >= DEPTH_MAX {
            return None;
        }
        self.remaining.remove(exchange);
        Some(Box::new(self.build_step(visit, depth + 1)))
    }
}

fn name_text(name: &Name) -> String {
    text_of(name.as_bytes())
}
