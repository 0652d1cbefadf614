//! What routing costs, by the exchange that was published to. A publish that takes a way which
//! is known already is no walk and costs nothing here.

use menzil_model::ExchangeId;

use super::Shard;
use crate::topology::Targets;

/// See the module.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoutingCost {
    /// Walks through the topology.
    pub walks: u64,
    /// Bindings and nodes of topic and headers exchanges that they looked at.
    pub visits: u64,
    /// How long they took, estimated from a sample.
    pub nanoseconds: u64,
}

crate::add_by_field!(RoutingCost: walks visits nanoseconds);

impl Shard {
    /// Of publishes to that exchange.
    pub fn routing_cost_of(&self, exchange: ExchangeId) -> RoutingCost {
        self.watch.costs.get(&exchange).copied().unwrap_or_default()
    }

    /// Of all publishes.
    pub fn routing_cost(&self) -> RoutingCost {
        self.watch.cost_of_all
    }

    /// Makes a walk that begins at that exchange, and counts it.
    #[inline]
    pub(in super::super) fn costed<T>(
        &mut self,
        exchange: ExchangeId,
        targets: &mut Targets,
        walk: impl FnOnce(&Self, &mut Targets) -> T,
    ) -> T {
        let is_timed = (self.watch.cost_of_all.walks + 1).is_multiple_of(TIMED_EVERY);
        let clock = self.settings.nanoseconds.filter(|_| is_timed);
        let read = || clock.map_or(0, |clock| clock());
        let (visits, began) = (targets.visits(), read());
        let found = walk(self, targets);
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

/// A prime, so that exchanges which are published to in turn all have theirs.
const TIMED_EVERY: u64 = 61;
