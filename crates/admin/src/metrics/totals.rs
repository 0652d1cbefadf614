//! Counters of virtual hosts, summed so that they do not fall when one is deleted: Prometheus
//! would take that for a restart, and all that is left for new.

use menzil_core::{Counters, RoutingCost, Summary};
use menzil_model::ShardId;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::meters::histogram::Histogram;
use menzil_node::meters::{ByAnswer, Fates, Meters};

/// What one virtual host has counted.
pub(super) struct Host {
    id: ShardId,
    pub(super) counters: Counters,
    pub(super) meters: Meters,
    pub(super) latencies: ByAnswer,
    pub(super) objects: Summary,
    pub(super) routing: RoutingCost,
    pub(super) pages_out: u64,
    pub(super) pages_in: u64,
}

impl Host {
    fn of(driver: &ShardDriver) -> Self {
        let (meters, counters) = driver.meters();
        let latencies = driver.latencies.lock().histograms;
        driver.look(|shard| {
            let (pages_out, pages_in) = shard.index_pages_moved();
            let (objects, routing) = (shard.summary_of_objects(), shard.routing_cost());
            Self {
                id: driver.id,
                counters,
                meters,
                latencies,
                objects,
                routing,
                pages_out,
                pages_in,
            }
        })
    }

    pub(super) fn mqtt(&self) -> Fates {
        Fates::of_wills(&self.counters).combine(self.meters.mqtt, u64::saturating_add)
    }

    /// Of all that did not come by MQTT.
    pub(super) fn amqp(&self) -> Fates {
        Fates::of(&self.counters).combine(self.meters.mqtt, u64::saturating_sub)
    }
}

/// What is remembered from one scrape to the next.
#[derive(Default)]
pub(crate) struct Ledger {
    /// By id.
    hosts: Vec<Host>,
    /// What deleted ones had when they were last seen, for each sum in turn.
    deleted: Vec<u64>,
}

impl Ledger {
    pub(super) fn totals(&mut self, node: &Node) -> Totals<'_> {
        let hosts = node.shards.all().map(|shard| Host::of(&shard)).collect();
        let mut gone = std::mem::replace(&mut self.hosts, hosts);
        self.hosts.sort_unstable_by_key(|host| host.id);
        gone.retain(|old| {
            self.hosts
                .binary_search_by_key(&old.id, |host| host.id)
                .is_err()
        });
        let before = std::mem::take(&mut self.deleted).into_iter();
        Totals {
            ledger: self,
            gone,
            before,
        }
    }
}

/// Invariant: every scrape asks for the same counters in the same order.
pub(super) struct Totals<'a> {
    ledger: &'a mut Ledger,
    gone: Vec<Host>,
    before: std::vec::IntoIter<u64>,
}

impl Totals<'_> {
    pub(super) fn gauge(&self, of: impl Fn(&Host) -> u64) -> u64 {
        self.ledger.hosts.iter().map(of).sum()
    }

    pub(super) fn counter(&mut self, of: impl Fn(&Host) -> u64) -> u64 {
        let deleted =
            self.before.next().unwrap_or_default() + self.gone.iter().map(&of).sum::<u64>();
        self.ledger.deleted.push(deleted);
        deleted + self.gauge(of)
    }

    pub(super) fn histogram(&mut self, of: impl Fn(&Host) -> &Histogram) -> Histogram {
        let count = |host: &Host, at: usize| of(host).counts.get(at).copied().unwrap_or_default();
        Histogram {
            counts: std::array::from_fn(|at| self.counter(|host| count(host, at))),
            sum: self.counter(|host| of(host).sum),
        }
    }
}
