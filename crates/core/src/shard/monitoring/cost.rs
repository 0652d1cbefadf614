//! The cost of routing, by the exchange that was published to. A publish that uses a cached route
//! is not counted.

use menzil_model::ExchangeId;

use super::Shard;
use crate::shard::publish::route::Router;
use crate::topology::Targets;

/// Counters of the work spent on routing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoutingCost {
    /// How many times a route was computed by traversing exchanges and bindings.
    pub walks: u64,
    /// Bindings, and nodes of topic and headers exchanges, that the traversals visited.
    pub visits: u64,
    /// The duration of the traversals, estimated from a sample.
    pub nanoseconds: u64,
}

crate::add_by_field!(RoutingCost: walks visits nanoseconds);

impl Shard {
    /// Returns the routing cost of publishes to an exchange.
    pub fn routing_cost_of(&self, exchange: ExchangeId) -> RoutingCost {
        self.watch.costs.get(&exchange).copied().unwrap_or_default()
    }

    /// Returns the routing cost of all publishes.
    pub fn routing_cost(&self) -> RoutingCost {
        self.watch.cost_of_all
    }

    /// Calls `walk`, which routes a message from the exchange, and adds its cost to the statistics.
    #[inline]
    pub(crate) fn measure_routing<T>(
        &mut self,
        exchange: ExchangeId,
        targets: &mut Targets,
        walk: impl FnOnce(Router<'_>, &mut Targets) -> T,
    ) -> T {
        let is_timed = (self.watch.cost_of_all.walks + 1).is_multiple_of(TIMED_EVERY);
        let clock = self.settings.nanoseconds.filter(|_| is_timed);
        let read = || clock.map_or(0, |clock| clock());
        let visits = targets.visits();
        let began = read();
        let found = walk(self.router(), targets);
        let took = read().saturating_sub(began);
        let own = self.watch.costs.entry(exchange).or_default();
        for cost in [own, &mut self.watch.cost_of_all] {
            cost.walks += 1;
            cost.visits += targets.visits() - visits;
            cost.nanoseconds += took * TIMED_EVERY;
        }
        found
    }
}

/// One route computation in this many is timed. A prime, so that exchanges used in rotation are all
/// sampled.
const TIMED_EVERY: u64 = 61;
