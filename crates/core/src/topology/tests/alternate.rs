//! Tests of alternate exchanges.

use menzil_model::{TableBuilder, Value};

use super::*;

fn exchange_with_alternate(
    id: u64,
    name: &'static str,
    kind: ExchangeKind,
    to: &str,
) -> ExchangeDefinition {
    let arguments = TableBuilder::new()
        .field("alternate-exchange", Value::LongString(to.as_bytes()))
        .build();
    ExchangeDefinition {
        arguments,
        ..exchange_definition(id, name, kind)
    }
}

fn topology_with_exchanges(exchanges: impl IntoIterator<Item = ExchangeDefinition>) -> Topology {
    let mut topology = Topology::default();
    for definition in exchanges {
        topology.declare_exchange(definition);
    }
    for (id, name) in [(1, "q1"), (2, "q2")] {
        topology.declare_queue_name(Name::from(name), QueueId(id));
    }
    topology
}

#[test]
fn the_alternate_exchange_receives_unmatched_messages() {
    let mut topology = topology_with_exchanges([
        exchange_with_alternate(1, "main", ExchangeKind::Direct, "spare"),
        exchange_definition(2, "spare", ExchangeKind::Fanout),
    ]);
    topology.bind(queue_binding(1, 1, "known", Table::empty()));
    topology.bind(queue_binding(2, 2, "", Table::empty()));
    assert_eq!(routed_ids(&topology, 1, "known", None), [1]);
    assert_eq!(routed_ids(&topology, 1, "other", None), [2]);
}

#[test]
fn a_bound_exchange_that_routes_nowhere_counts_as_a_destination() {
    let mut topology = topology_with_exchanges([
        exchange_with_alternate(1, "main", ExchangeKind::Fanout, "spare"),
        exchange_definition(2, "spare", ExchangeKind::Fanout),
        exchange_definition(3, "empty", ExchangeKind::Direct),
    ]);
    topology.bind(queue_binding(2, 2, "", Table::empty()));
    assert_eq!(routed_ids(&topology, 1, "", None), [2]);
    topology.bind(exchange_binding(1, 3, ""));
    assert!(routed_ids(&topology, 1, "", None).is_empty());
    // A binding to the exchange itself also counts, although it is not visited again.
    topology.unbind(&exchange_binding(1, 3, ""));
    topology.bind(exchange_binding(1, 1, ""));
    assert!(routed_ids(&topology, 1, "", None).is_empty());
}

#[test]
fn the_alternate_is_looked_up_by_name_for_each_message() {
    let mut topology = topology_with_exchanges([exchange_with_alternate(
        1,
        "main",
        ExchangeKind::Direct,
        "spare",
    )]);
    assert!(routed_ids(&topology, 1, "k", None).is_empty());
    for id in [2, 3] {
        topology.declare_exchange(exchange_definition(id, "spare", ExchangeKind::Fanout));
        topology.bind(queue_binding(id, 2, "", Table::empty()));
        assert_eq!(routed_ids(&topology, 1, "k", None), [2]);
        topology.delete_exchange(ExchangeId(id));
        assert!(routed_ids(&topology, 1, "k", None).is_empty());
    }
}

#[test]
fn a_chain_of_alternates_may_end_at_the_default_exchange() {
    let topology = topology_with_exchanges([
        exchange_definition(0, "", ExchangeKind::Direct),
        exchange_with_alternate(1, "first", ExchangeKind::Topic, "second"),
        exchange_with_alternate(2, "second", ExchangeKind::Headers, "third"),
        exchange_with_alternate(3, "third", ExchangeKind::Fanout, ""),
    ]);
    assert_eq!(routed_ids(&topology, 2, "q2", None), [2]);
    assert_eq!(routed_ids(&topology, 3, "q1", None), [1]);
    assert!(routed_ids(&topology, 1, "nothing", None).is_empty());
}

#[test]
fn a_cycle_of_alternate_exchanges_terminates() {
    let mut topology = topology_with_exchanges([
        exchange_with_alternate(1, "a", ExchangeKind::Direct, "b"),
        exchange_with_alternate(2, "b", ExchangeKind::Direct, "a"),
        exchange_with_alternate(3, "c", ExchangeKind::Direct, "c"),
    ]);
    topology.bind(queue_binding(1, 1, "k", Table::empty()));
    assert_eq!(routed_ids(&topology, 2, "k", None), [1]);
    assert!(routed_ids(&topology, 2, "l", None).is_empty());
    assert!(routed_ids(&topology, 3, "l", None).is_empty());
    assert!(routed_ids(&topology, 9, "l", None).is_empty());
}
