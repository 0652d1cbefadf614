//! Families of exchanges.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_core::{Bindings, Object, Publishes, RoutingCost, Traffic};
use menzil_model::fact::{ExchangeDefinition, ExchangeKind};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::views;

use super::page::{Family, Labels, Page, ratio};
use super::traffic::PUBLISHES;

struct Exchange {
    shard: Arc<ShardDriver>,
    definition: ExchangeDefinition,
    bindings: u64,
    publishes: Publishes,
    cost: RoutingCost,
}

pub(super) fn write(page: &mut Page<'_>, shards: &[Arc<ShardDriver>], total: &Traffic) {
    let mut exchanges = Vec::new();
    for shard in shards {
        exchanges.extend(views::costed_exchanges(shard).map(|(view, cost)| {
            let name = view.definition.name.as_bytes();
            let labels = Labels::of("vhost", shard.name.as_bytes()).and("exchange", name);
            let exchange = Exchange {
                shard: Arc::clone(shard),
                definition: view.definition,
                bindings: view.bindings,
                publishes: view.publishes,
                cost,
            };
            (labels, exchange)
        }));
    }
    page.group(&["exchange_metrics"]).counters(
        ("rabbitmq_exchange_", PUBLISHES),
        &exchanges,
        |exchange| exchange.publishes,
        &total.exchange_publishes,
    );
    if page.scope.has_objects() {
        write_routing(page.group(&["menzil_exchanges"]), &exchanges);
    }
    if page.scope.detail().is_some() {
        page.group(&["vhost_status"])
            .family("rabbitmq_cluster_vhost_status", "1 for each virtual host.");
        for shard in shards {
            page.sample(&Labels::of("vhost", shard.name.as_bytes()), 1);
        }
        let typed = exchanges
            .into_iter()
            .map(|(labels, one)| (labels.and("type", one.definition.kind.name()), one));
        let typed: Vec<_> = typed.collect();
        page.group(&["exchange_bindings"]).table(BINDINGS, &typed);
        page.group(&["exchange_names"]).table(NAMES, &typed);
    }
}

fn write_routing(page: &mut Page<'_>, exchanges: &[(Labels, Exchange)]) {
    page.table(ROUTING, exchanges);
    page.family(
        "menzil_exchange_routing_seconds_total",
        "Time of walks that began at it, from a sample.",
    );
    for (labels, exchange) in exchanges {
        page.sample(labels, ratio(exchange.cost.nanoseconds, 1_000_000_000));
    }
    page.family(
        "menzil_hash_binding_info",
        "1 for each queue of a hash exchange.",
    );
    for (
        labels,
        Exchange {
            shard, definition, ..
        },
    ) in exchanges
    {
        if !matches!(
            definition.routes_as(),
            ExchangeKind::ConsistentHash | ExchangeKind::ModulusHash
        ) {
            continue;
        }
        let mut seen = BTreeSet::new();
        for binding in views::bindings(shard, &Bindings::From(definition.name.clone())) {
            if let Object::Queue(queue) = binding.destination
                && seen.insert(queue.clone())
            {
                page.sample(&labels.clone().and("queue", queue.as_bytes()), 1);
            }
        }
    }
}

#[rustfmt::skip]
const ROUTING: &[Family<Exchange>] = &[
    ("menzil_exchange_publish_in_total", |exchange| exchange.publishes.published,
        "Publishes to it."),
    ("menzil_exchange_publish_out_total", |exchange| exchange.publishes.copies,
        "Queues and sessions that they were routed to, summed."),
    ("menzil_exchange_unroutable_total",
        |exchange| exchange.publishes.dropped + exchange.publishes.returned,
        "Publishes to it that found nobody."),
    ("menzil_exchange_routing_walks_total", |exchange| exchange.cost.walks,
        "Publishes to it whose way had to be found."),
    ("menzil_exchange_bindings_visited_total", |exchange| exchange.cost.visits,
        "Bindings and nodes of topic and headers exchanges that were looked at for them."),
];

#[rustfmt::skip]
const BINDINGS: &[Family<Exchange>] = &[
    ("rabbitmq_cluster_exchange_bindings", |exchange| exchange.bindings,
        "Bindings that begin at it."),
];

#[rustfmt::skip]
const NAMES: &[Family<Exchange>] = &[
    ("rabbitmq_cluster_exchange_name", |_| 1,
        "1 for each exchange."),
];
