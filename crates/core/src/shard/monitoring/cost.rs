//! The cost of routing, by the exchange that was published to. A publish that uses a cached route
//! is not counted.

use menzil_model::ExchangeId;

use super::{Monitoring, Shard};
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
        self.monitoring
            .routing_costs
            .get(&exchange)
            .copied()
            .unwrap_or_default()
    }

    /// Returns the routing cost of all publishes.
    pub fn routing_cost(&self) -> RoutingCost {
        self.monitoring.total_cost
    }

    /// Calls `compute_route`, and adds its cost to the statistics of the exchange.
    #[inline]
    pub(crate) fn measure_routing<T>(
        &mut self,
        exchange: ExchangeId,
        targets: &mut Targets,
        compute_route: impl FnOnce(Router<'_>, &mut Targets) -> T,
    ) -> T {
        let is_timed = (self.monitoring.total_cost.walks + 1).is_multiple_of(ROUTES_PER_TIMING);
        let clock = if is_timed {
            self.settings.nanoseconds
        } else {
            None
        };
        let read_clock = || clock.map_or(0, |clock| clock());

        let visits_before = targets.visits();
        let started_at = read_clock();
        let result = compute_route(self.router(), targets);
        let elapsed = read_clock().saturating_sub(started_at);

        self.monitoring.count_routing(
            exchange,
            targets.visits() - visits_before,
            elapsed * ROUTES_PER_TIMING,
        );
        result
    }
}

impl Monitoring {
    #[inline]
    fn count_routing(&mut self, exchange: ExchangeId, visits: u64, nanoseconds: u64) {
        let exchange_cost = self.routing_costs.entry(exchange).or_default();
        for cost in [exchange_cost, &mut self.total_cost] {
            cost.walks += 1;
            cost.visits += visits;
            cost.nanoseconds += nanoseconds;
        }
    }
}

/// One route computation in this many is timed. The number is prime, so that exchanges that are
/// used in rotation are all sampled.
const ROUTES_PER_TIMING: u64 = 61;
