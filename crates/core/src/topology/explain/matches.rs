//! Lists the bindings that a traced message matches.

use menzil_model::{Name, Properties, QueueId};

use super::super::Topology;
use super::super::carbon_copy::RoutingKeys;
use super::{ChosenBy, MatchedBinding};
use crate::api::Object;
use crate::api::story::{Binding, Bindings};

/// The most bindings that the trace of a message lists.
const BINDINGS_MAX: usize = 16;

impl Topology {
    /// Returns the bindings that a traced message matches.
    ///
    /// A random exchange's choice cannot be repeated, so `is_reached` tells which queues the
    /// message actually reached. Of such an exchange's bindings to queues, only those to the
    /// reached queues are included.
    pub(crate) fn bindings_for_traced_message(
        &self,
        exchange: &Name,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        is_reached: impl Fn(QueueId) -> bool,
    ) -> Bindings {
        let mut bindings = Bindings::default();
        let Ok(trace) = self.trace_route(exchange, keys, properties) else {
            return bindings;
        };

        let was_chosen = |binding: &MatchedBinding| match &binding.to {
            Object::Queue(name) => self.queue(name.as_bytes()).is_some_and(&is_reached),
            Object::Exchange(_) => true,
        };
        for (visit, _) in trace.steps.into_iter().filter_map(|step| step.listed_visit) {
            let is_random = visit
                .choice
                .is_some_and(|choice| choice.by == ChosenBy::Chance);
            if !is_random {
                bindings.omitted += visit.matched_count.saturating_sub(visit.matched.len());
            }

            let matched = visit
                .matched
                .into_iter()
                .filter(|binding| !is_random || was_chosen(binding))
                .map(|binding| (Some((binding.key, binding.arguments)), binding.to));
            // An alternate exchange is listed like a binding without a key or arguments.
            let alternate = visit
                .alternate
                .filter(|alternate| alternate.is_taken)
                .map(|alternate| (None, Object::Exchange(alternate.exchange)));
            for (condition, destination) in matched.chain(alternate) {
                if bindings.listed.len() == BINDINGS_MAX {
                    bindings.omitted += 1;
                    continue;
                }
                bindings.listed.push(Binding {
                    source: visit.exchange.clone(),
                    condition,
                    destination,
                });
            }
        }
        bindings
    }
}
