//! Tests of hash and random exchanges.

use menzil_model::{TableBuilder, Value};

use super::*;
use crate::topology::RouteDependency;

/// Test vectors from an independent implementation (ADR 0008). They must never change, or keys
/// would move to other queues in existing deployments.
#[test]
fn key_placement_matches_the_test_vectors() {
    let placed = hash_exchange(
        ExchangeKind::ConsistentHash,
        &[("a", 1), ("b", 2), ("c", 3)],
    );
    let modulus = hash_exchange(ExchangeKind::ModulusHash, &[("a", 1), ("b", 1), ("c", 1)]);
    for (key, by_weight, by_number) in [
        ("", "b", "c"),
        ("k", "b", "c"),
        ("order.created.eu", "a", "a"),
        ("cn.hz.1", "c", "c"),
        ("cn.hz.2", "c", "c"),
        ("cn.hz.3", "c", "a"),
        ("key-0", "b", "b"),
        ("key-1", "b", "a"),
        ("key-2", "c", "a"),
        ("key-3", "c", "b"),
        ("key-4", "c", "b"),
        ("key-5", "c", "b"),
        ("key-6", "b", "b"),
        ("key-7", "c", "b"),
        ("key-8", "a", "a"),
        ("key-9", "c", "b"),
    ] {
        assert_eq!(placed.queue_for_key(key), by_weight, "{key:?} by weight");
        assert_eq!(modulus.queue_for_key(key), by_number, "{key:?} by number");
    }
    let mut targets = Targets::new();
    let both = RoutingKeys::from_keys([&b"a"[..], b"b"].into_iter().collect());
    let _ = modulus.route(&both, &Properties::default(), &mut targets);
    assert_eq!(modulus.queue_name(targets.queues()[0]), "a");
}

/// A hash exchange with id 1, and the queues that are bound to it.
#[derive(Clone)]
struct HashExchangeFixture {
    topology: Topology,
    names: Vec<String>,
}

impl HashExchangeFixture {
    fn new(definition: ExchangeDefinition) -> Self {
        let mut topology = Topology::default();
        topology.declare_exchange(definition);
        Self {
            topology,
            names: Vec::new(),
        }
    }

    fn add_weighted_queue(&mut self, name: &str, weight: u64) -> u64 {
        let id = self.names.len() as u64;
        self.names.push(name.to_owned());
        let name = Name::new(name.as_bytes()).unwrap();
        self.topology.declare_queue_name(name, QueueId(id));
        assert!(self.bind(id, &weight.to_string()));
        id
    }

    fn bind(&mut self, queue: u64, key: &str) -> bool {
        self.topology
            .bind(queue_binding(1, queue, key, Table::empty()))
    }

    fn unbind(&mut self, queue: u64, key: &str) -> bool {
        let binding = queue_binding(1, queue, key, Table::empty());
        self.topology.unbind(&binding)
    }

    fn queue_name(&self, queue: QueueId) -> &str {
        &self.names[usize::try_from(queue.0).unwrap()]
    }

    fn route(
        &self,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        targets: &mut Targets,
    ) -> Routed {
        self.topology
            .route(ExchangeId(1), keys, properties, targets)
    }

    fn queue_for_key(&self, key: &str) -> &str {
        self.queue_for_message(key, &Properties::default())
    }

    fn queue_for_message(&self, key: &str, properties: &Properties<'_>) -> &str {
        let mut targets = Targets::new();
        let routed = self.route(&RoutingKeys::one(key.as_bytes()), properties, &mut targets);
        match targets.queues() {
            [queue] => self.queue_name(*queue),
            [] => {
                assert_eq!(routed, Routed::Nowhere);
                "nowhere"
            }
            more => panic!("{} queues for one message", more.len()),
        }
    }

    fn queues_for_all_keys(&self) -> Vec<String> {
        KEYS.map(|number| self.queue_for_key(&format!("key.{number}")).to_owned())
            .collect()
    }
}

const KEYS: std::ops::Range<u32> = 0..20_000;

fn hash_exchange(kind: ExchangeKind, queues: &[(&str, u64)]) -> HashExchangeFixture {
    let mut fixture = HashExchangeFixture::new(exchange_definition(1, "x", kind));
    for (name, weight) in queues {
        fixture.add_weighted_queue(name, *weight);
    }
    fixture
}

fn consistent_hash_exchange(arguments: TableBuilder) -> HashExchangeFixture {
    let definition = ExchangeDefinition {
        arguments: arguments.build(),
        ..exchange_definition(1, "x", ExchangeKind::ConsistentHash)
    };
    let mut fixture = HashExchangeFixture::new(definition);
    for number in 0..10 {
        fixture.add_weighted_queue(&format!("q{number}"), 1);
    }
    fixture
}

fn count_keys_in_queue(placed: &[String], name: &str) -> usize {
    placed.iter().filter(|other| *other == name).count()
}

/// Asserts that `count` is within 10% of the fraction `part / whole` of all keys.
fn assert_share_of_keys(count: usize, part: u64, whole: u64) {
    let ideal = KEYS.len() as u64 * part / whole;
    let count = count as u64;
    assert!(
        (ideal * 9 / 10..=ideal * 11 / 10).contains(&count),
        "{count} keys where {ideal} are ideal"
    );
}

#[test]
fn shares_follow_the_weights() {
    let weights = [("a", 1), ("b", 2), ("c", 5), ("d", 12), ("e", 20)];
    let placed = hash_exchange(ExchangeKind::ConsistentHash, &weights).queues_for_all_keys();
    for (name, weight) in &weights[1..] {
        assert_share_of_keys(count_keys_in_queue(&placed, name), *weight, 40);
    }
    let equal: Vec<String> = (0..10).map(|number| format!("q{number}")).collect();
    let equal: Vec<(&str, u64)> = equal.iter().map(|name| (name.as_str(), 7)).collect();
    let placed = hash_exchange(ExchangeKind::ConsistentHash, &equal).queues_for_all_keys();
    for (name, _) in &equal {
        assert_share_of_keys(count_keys_in_queue(&placed, name), 1, 10);
    }
}

#[test]
fn a_new_queue_takes_its_share_and_no_other_keys_move() {
    let mut fixture = hash_exchange(
        ExchangeKind::ConsistentHash,
        &[("a", 1), ("b", 2), ("c", 3), ("d", 4)],
    );
    let before = fixture.queues_for_all_keys();
    let added = fixture.add_weighted_queue("e", 5);
    let after = fixture.queues_for_all_keys();
    let moved: Vec<_> = before
        .iter()
        .zip(&after)
        .filter(|(before, after)| before != after)
        .collect();
    assert!(moved.iter().all(|(_, after)| *after == "e"));
    assert_share_of_keys(moved.len(), 5, 15);
    // The new queue takes keys from the others in proportion to their weights.
    for (name, weight) in [("b", 2), ("c", 3), ("d", 4)] {
        let lost = moved.iter().filter(|(before, _)| *before == name).count();
        assert_share_of_keys(lost * 3, weight, 10);
    }
    assert!(fixture.unbind(added, "5"));
    assert_eq!(fixture.queues_for_all_keys(), before);
}

#[test]
fn a_heavier_queue_only_wins_keys_and_a_lighter_one_only_loses_some() {
    let mut fixture = hash_exchange(
        ExchangeKind::ConsistentHash,
        &[("a", 3), ("b", 3), ("c", 3)],
    );
    let before = fixture.queues_for_all_keys();
    assert!(fixture.unbind(0, "3") && fixture.bind(0, "6"));
    let heavier = fixture.queues_for_all_keys();
    let pairs = before.iter().zip(&heavier).filter(|(old, new)| old != new);
    assert!(pairs.clone().all(|(_, new)| new == "a"));
    assert_share_of_keys(pairs.count(), 1, 6);
    assert!(fixture.unbind(0, "6") && fixture.bind(0, "1"));
    let lighter = fixture.queues_for_all_keys();
    let mut pairs = before.iter().zip(&lighter).filter(|(old, new)| old != new);
    assert!(pairs.all(|(old, _)| old == "a"));
}

#[test]
fn placement_does_not_depend_on_the_order_of_bindings_nor_on_ids() {
    let queues = [("a", 3), ("b", 1), ("c", 20), ("d", 1), ("e", 3)];
    let mut backward = queues;
    backward.reverse();
    for kind in [ExchangeKind::ConsistentHash, ExchangeKind::ModulusHash] {
        let placed = hash_exchange(kind, &queues).queues_for_all_keys();
        assert_eq!(hash_exchange(kind, &backward).queues_for_all_keys(), placed);
        // A redeclared queue has a new id but receives the same keys.
        let mut fixture = hash_exchange(kind, &queues);
        fixture.topology.delete_queue(QueueId(2));
        assert_ne!(fixture.queues_for_all_keys(), placed);
        fixture.add_weighted_queue("c", 20);
        assert_eq!(fixture.queues_for_all_keys(), placed);
        fixture.topology.check_invariants();
    }
}

#[test]
fn a_queue_and_an_exchange_of_one_name_are_two_destinations() {
    for kind in [ExchangeKind::ConsistentHash, ExchangeKind::ModulusHash] {
        let mut fixture = hash_exchange(kind, &[("a", 1)]);
        let topology = &mut fixture.topology;
        topology.declare_exchange(exchange_definition(2, "a", ExchangeKind::Fanout));
        topology.bind(exchange_binding(1, 2, "1"));
        topology.declare_queue_name(Name::from("behind"), QueueId(1));
        topology.bind(queue_binding(2, 1, "", Table::empty()));
        fixture.names.push("behind".to_owned());
        let placed = fixture.queues_for_all_keys();
        assert_share_of_keys(count_keys_in_queue(&placed, "a"), 1, 2);
        assert_share_of_keys(count_keys_in_queue(&placed, "behind"), 1, 2);
    }
}

/// Removing one of a queue's two bindings keeps the queue bound, with the weight of the other
/// binding (case A04).
#[test]
fn a04_of_two_bindings_of_a_queue_the_first_counts_and_then_the_second() {
    let mut fixture = hash_exchange(ExchangeKind::ConsistentHash, &[("q", 1), ("other", 1)]);
    assert!(fixture.bind(0, "10"));
    let first = fixture.queues_for_all_keys();
    assert_share_of_keys(count_keys_in_queue(&first, "q"), 1, 2);
    assert!(fixture.unbind(0, "1"));
    fixture.topology.check_invariants();
    let second = fixture.queues_for_all_keys();
    assert_share_of_keys(count_keys_in_queue(&second, "q"), 10, 11);
    assert!(fixture.bind(0, "1"));
    assert_eq!(
        fixture.queues_for_all_keys(),
        second,
        "the second is the first now"
    );
    assert!(fixture.unbind(1, "1"));
    assert_eq!(
        count_keys_in_queue(&fixture.queues_for_all_keys(), "q"),
        KEYS.len()
    );
    assert!(fixture.unbind(0, "10") && fixture.unbind(0, "1"));
    assert_eq!(fixture.queue_for_key("k"), "nowhere");
    fixture.topology.check_invariants();
}

#[test]
fn a_binding_with_an_invalid_weight_is_ignored() {
    let mut fixture = hash_exchange(ExchangeKind::ConsistentHash, &[("a", 1), ("b", 1)]);
    let before = fixture.queues_for_all_keys();
    assert!(fixture.bind(0, "none") && fixture.bind(0, "0"));
    assert!(fixture.unbind(0, "1"));
    fixture.topology.check_invariants();
    assert_eq!(
        count_keys_in_queue(&fixture.queues_for_all_keys(), "b"),
        KEYS.len()
    );
    assert!(fixture.bind(0, "1"));
    assert_eq!(fixture.queues_for_all_keys(), before);
}

#[test]
fn weights_are_clamped_to_x_max_weight() {
    let arguments = TableBuilder::new().field("x-max-weight", Value::I32(20));
    let definition = ExchangeDefinition {
        arguments: arguments.build(),
        ..exchange_definition(1, "x", ExchangeKind::ConsistentHash)
    };
    let mut clamped = HashExchangeFixture::new(definition);
    clamped.add_weighted_queue("a", 5000);
    clamped.add_weighted_queue("b", 20);
    clamped.add_weighted_queue("c", 10);
    let queues = [("a", 20), ("b", 20), ("c", 10)];
    let same = hash_exchange(ExchangeKind::ConsistentHash, &queues);
    assert_eq!(clamped.queues_for_all_keys(), same.queues_for_all_keys());
}

fn queue_for_header_value(fixture: &HashExchangeFixture, value: Value<'_>, key: &str) -> String {
    let headers = TableBuilder::new().field("h", value).build();
    fixture
        .queue_for_message(key, &properties_with_headers(Some(&headers)))
        .to_owned()
}

#[test]
fn a_header_is_hashed_in_place_of_the_routing_key() {
    let fixture =
        consistent_hash_exchange(TableBuilder::new().field("hash-header", Value::LongString(b"h")));
    let plain = consistent_hash_exchange(TableBuilder::new());
    let mut reached = std::collections::BTreeSet::new();
    for number in 0..200_i64 {
        let text = number.to_string();
        let by_text = queue_for_header_value(&fixture, Value::LongString(text.as_bytes()), "k");
        // A string header is hashed as its bytes, regardless of the routing key.
        assert_eq!(by_text, plain.queue_for_key(&text));
        assert_eq!(
            by_text,
            queue_for_header_value(&fixture, Value::LongString(text.as_bytes()), "other")
        );
        let by_number = queue_for_header_value(&fixture, Value::I64(number), "k");
        assert_eq!(
            by_number,
            queue_for_header_value(&fixture, Value::I32(i32::try_from(number).unwrap()), "k")
        );
        reached.extend([by_text, by_number]);
    }
    assert_eq!(reached.len(), 10);
    // All messages without the header go to one queue.
    let absent = fixture.queue_for_key("k").to_owned();
    for key in ["", "a", "b", "c", "d", "e", "f"] {
        assert_eq!(fixture.queue_for_key(key), absent);
    }
    assert_eq!(queue_for_header_value(&fixture, Value::Void, "k"), absent);
}

#[test]
fn a_property_is_hashed_in_place_of_the_routing_key() {
    let hashing_property = |name: &'static str| {
        consistent_hash_exchange(
            TableBuilder::new().field("hash-property", Value::LongString(name.as_bytes())),
        )
    };
    let plain = consistent_hash_exchange(TableBuilder::new());
    let message = hashing_property("message_id");
    let correlation = hashing_property("correlation_id");
    let timestamp = hashing_property("timestamp");
    for number in 0..100_u64 {
        let text = number.to_string();
        let expected = plain.queue_for_key(&text);
        let properties = Properties {
            message_id: Some(text.as_bytes()),
            ..Properties::default()
        };
        assert_eq!(message.queue_for_message("k", &properties), expected);
        assert_eq!(
            correlation.queue_for_message("k", &properties),
            correlation.queue_for_key("x")
        );
        let properties = Properties {
            correlation_id: Some(text.as_bytes()),
            ..Properties::default()
        };
        assert_eq!(correlation.queue_for_message("k", &properties), expected);
        let properties = Properties {
            timestamp: Some(number),
            ..Properties::default()
        };
        assert_eq!(timestamp.queue_for_message("k", &properties), expected);
        assert_eq!(
            timestamp.queue_for_message("k", &Properties::default()),
            timestamp.queue_for_key("x")
        );
    }
}

#[test]
fn consistent_hash_ignores_cc_keys_and_modulus_hash_uses_them() {
    let copied = |fixture: &HashExchangeFixture, keys: &[&'static [u8]]| {
        let keys = RoutingKeys::from_keys(keys.iter().copied().collect());
        let mut targets = Targets::new();
        let _ = fixture.route(&keys, &Properties::default(), &mut targets);
        targets.queues().to_vec()
    };
    let consistent = consistent_hash_exchange(TableBuilder::new());
    assert_eq!(
        copied(&consistent, &[b"a", b"b"]),
        copied(&consistent, &[b"a", b"c"])
    );
    let queues: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    let queues: Vec<_> = queues.iter().map(|name| (name.as_str(), 1)).collect();
    let modulus = hash_exchange(ExchangeKind::ModulusHash, &queues);
    assert_ne!(
        copied(&modulus, &[b"a", b"b"]),
        copied(&modulus, &[b"a", b"c"])
    );
    assert_ne!(
        copied(&modulus, &[b"a", b"b"]),
        copied(&modulus, &[b"b", b"a"])
    );
}

#[test]
fn every_queue_is_as_likely_as_any_other_however_often_it_is_bound() {
    for kind in [ExchangeKind::Random, ExchangeKind::LocalRandom] {
        let mut fixture = hash_exchange(kind, &[("a", 1), ("b", 1), ("c", 1), ("d", 1)]);
        assert!(fixture.bind(0, "k") && fixture.bind(0, "l"));
        let mut targets = Targets::new();
        targets.seed(11);
        let mut counts = [0_usize; 4];
        for _ in KEYS {
            let keys = RoutingKeys::one(b"k");
            let _ = fixture.route(&keys, &Properties::default(), &mut targets);
            assert_eq!(targets.queues().len(), 1);
            assert_eq!(targets.route_dependency(), RouteDependency::Chance);
            counts[usize::try_from(targets.queues()[0].0).unwrap()] += 1;
        }
        for count in counts {
            assert_share_of_keys(count, 1, 4);
        }
        assert!(fixture.unbind(0, "k"));
        fixture.topology.check_invariants();
    }
}

#[test]
fn route_dependencies_are_reported() {
    let header = TableBuilder::new().field("hash-header", Value::LongString(b"h"));
    let one = |kind| hash_exchange(kind, &[("a", 1)]);
    let two = |kind| hash_exchange(kind, &[("a", 1), ("b", 1)]);
    for (fixture, expected) in [
        (two(ExchangeKind::Fanout), RouteDependency::Keys),
        (two(ExchangeKind::ConsistentHash), RouteDependency::Keys),
        (two(ExchangeKind::ModulusHash), RouteDependency::Keys),
        (
            consistent_hash_exchange(header),
            RouteDependency::Properties,
        ),
        (one(ExchangeKind::Random), RouteDependency::Keys),
        (two(ExchangeKind::Random), RouteDependency::Chance),
    ] {
        let mut targets = Targets::new();
        let keys = RoutingKeys::one(b"k");
        for _ in 0..2 {
            let _ = fixture.route(&keys, &Properties::default(), &mut targets);
            assert_eq!(targets.route_dependency(), expected);
        }
    }
}
