//! Metrics of exchanges.
//!
//! An *aggregated* scrape has only totals, and a *per-object* scrape has a series for each object.
//! A *detailed* scrape has only the named groups of metrics that it requests. A *shard* is the
//! state of one virtual host.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_core::{Bindings, Object, Publishes, RoutingCost, Traffic};
use menzil_model::fact::{ExchangeDefinition, ExchangeKind};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use super::page::{Family, Labels, MetricsWriter, ratio};
use super::traffic::PUBLISHES;

struct Exchange {
    shard: Arc<ShardDriver>,
    definition: ExchangeDefinition,
    bindings: u64,
    publishes: Publishes,
    cost: RoutingCost,
}

/// Writes the metrics of exchanges and the status of their virtual hosts. `total` has the counters
/// for an aggregated scrape, which include deleted exchanges.
pub(super) fn write(writer: &mut MetricsWriter<'_>, shards: &[Arc<ShardDriver>], total: &Traffic) {
    let exchanges = collect_exchanges(shards);
    writer.begin_group(&["exchange_metrics"]).write_counters(
        "rabbitmq_exchange_",
        PUBLISHES,
        &exchanges,
        |exchange| exchange.publishes,
        &total.exchange_publishes,
    );
    if writer.scope.is_per_object() {
        write_routing(writer.begin_group(&["menzil_exchanges"]), &exchanges);
    }
    writer.begin_group(&["vhost_status"]).begin_family(
        "menzil_vhost_lock_hold_max_seconds",
        "The longest time for which the virtual host was locked, in the last one to two minutes.",
    );
    for shard in shards {
        let labels = Labels::new("vhost", shard.name.as_bytes());
        writer.write_sample(&labels, shard.longest_lock_time().as_secs_f64());
    }
    writer.begin_family(
        "menzil_vhost_lock_hold_seconds_total",
        "Time for which the virtual host was locked. At a rate of 1, it can do no more work.",
    );
    for shard in shards {
        let labels = Labels::new("vhost", shard.name.as_bytes());
        writer.write_sample(&labels, shard.total_lock_time().as_secs_f64());
    }
    if writer.scope.detail().is_some() {
        write_detailed(writer, shards, exchanges);
    }
}

fn collect_exchanges(shards: &[Arc<ShardDriver>]) -> Vec<(Labels, Exchange)> {
    let mut exchanges = Vec::new();
    for shard in shards {
        for (view, cost) in views::exchanges_with_routing_cost(shard) {
            let name = view.definition.name.as_bytes();
            let labels = Labels::new("vhost", shard.name.as_bytes()).with("exchange", name);
            let exchange = Exchange {
                shard: Arc::clone(shard),
                definition: view.definition,
                bindings: view.bindings,
                publishes: view.publishes,
                cost,
            };
            exchanges.push((labels, exchange));
        }
    }
    exchanges
}

/// Writes the metrics that only a detailed scrape has.
fn write_detailed(
    writer: &mut MetricsWriter<'_>,
    shards: &[Arc<ShardDriver>],
    exchanges: Vec<(Labels, Exchange)>,
) {
    writer
        .begin_group(&["vhost_status"])
        .begin_family("rabbitmq_cluster_vhost_status", "1 for each virtual host.");
    for shard in shards {
        writer.write_sample(&Labels::new("vhost", shard.name.as_bytes()), 1);
    }
    let with_type_label: Vec<_> = exchanges
        .into_iter()
        .map(|(labels, exchange)| {
            (
                labels.with("type", exchange.definition.kind.name()),
                exchange,
            )
        })
        .collect();
    writer
        .begin_group(&["exchange_bindings"])
        .write_per_object(BINDINGS, &with_type_label);
    writer
        .begin_group(&["exchange_names"])
        .write_per_object(NAMES, &with_type_label);
}

fn write_routing(writer: &mut MetricsWriter<'_>, exchanges: &[(Labels, Exchange)]) {
    writer.write_per_object(ROUTING, exchanges);
    writer.begin_family(
        "menzil_exchange_routing_seconds_total",
        "Time spent computing routes from the exchange, estimated from a sample.",
    );
    for (labels, exchange) in exchanges {
        writer.write_sample(labels, ratio(exchange.cost.nanoseconds, 1_000_000_000));
    }

    writer.begin_family(
        "menzil_hash_binding_info",
        "1 for each queue bound to a hash exchange.",
    );
    for (labels, exchange) in exchanges {
        let Exchange {
            shard, definition, ..
        } = exchange;
        if !matches!(
            definition.routes_as(),
            ExchangeKind::ConsistentHash | ExchangeKind::ModulusHash
        ) {
            continue;
        }
        // A queue can have several bindings, but a series must appear only once.
        let mut seen = BTreeSet::new();
        for binding in views::bindings(shard, &Bindings::From(definition.name.clone())) {
            if let Object::Queue(queue) = binding.destination
                && seen.insert(queue.clone())
            {
                writer.write_sample(&labels.clone().with("queue", queue.as_bytes()), 1);
            }
        }
    }
}

#[rustfmt::skip]
const ROUTING: &[Family<Exchange>] = &[
    ("menzil_exchange_publish_in_total", |exchange| exchange.publishes.published,
        "Messages published to the exchange."),
    ("menzil_exchange_publish_out_total", |exchange| exchange.publishes.copies,
        "Copies of those messages routed to queues and MQTT sessions."),
    ("menzil_exchange_unroutable_total",
        |exchange| exchange.publishes.dropped + exchange.publishes.returned,
        "Unroutable messages published to the exchange."),
    ("menzil_exchange_routing_walks_total", |exchange| exchange.cost.walks,
        "Publishes to the exchange whose route was not cached and had to be computed."),
    ("menzil_exchange_bindings_visited_total", |exchange| exchange.cost.visits,
        "Bindings and index nodes of topic and headers exchanges examined for those routes."),
];

#[rustfmt::skip]
const BINDINGS: &[Family<Exchange>] = &[
    ("rabbitmq_cluster_exchange_bindings", |exchange| exchange.bindings,
        "Bindings whose source is the exchange."),
];

#[rustfmt::skip]
const NAMES: &[Family<Exchange>] = &[
    ("rabbitmq_cluster_exchange_name", |_| 1,
        "1 for each exchange."),
];
