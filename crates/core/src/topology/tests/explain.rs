//! Tests of routing explanations: visited exchanges, matches, near misses and destinations.

use menzil_model::{TableBuilder, Value};

use super::*;
use crate::api::{Object, Refusal};
use crate::topology::explain::{Arrival, ChosenBy, Explanation, Miss, Visit};

/// A topic exchange with a bound fanout exchange and an alternate exchange.
fn orders_topology() -> Topology {
    let mut topology = Topology::default();
    let alternate = TableBuilder::new().field("alternate-exchange", Value::LongString(b"unrouted"));
    topology.declare_exchange(ExchangeDefinition {
        arguments: alternate.build(),
        ..exchange_definition(1, "orders", ExchangeKind::Topic)
    });
    topology.declare_exchange(exchange_definition(2, "notify", ExchangeKind::Fanout));
    topology.declare_exchange(exchange_definition(3, "unrouted", ExchangeKind::Fanout));
    for (id, name) in (1..).zip(["eu-billing", "audit", "email", "push", "unrouted-capture"]) {
        topology.declare_queue_name(Name::from(name), QueueId(id));
    }
    topology.bind(queue_binding(1, 1, "order.*.eu", Table::empty()));
    topology.bind(queue_binding(1, 2, "order.#", Table::empty()));
    topology.bind(exchange_binding(1, 2, "order.created.*"));
    topology.bind(queue_binding(2, 3, "", Table::empty()));
    topology.bind(queue_binding(2, 4, "", Table::empty()));
    topology.bind(queue_binding(3, 5, "", Table::empty()));
    topology
}

fn explain_route(
    topology: &Topology,
    exchange: &str,
    key: &str,
    headers: Option<&Table>,
) -> Explanation {
    let exchange = Name::new(exchange.as_bytes()).unwrap();
    topology.explain(
        &exchange,
        &RoutingKeys::one(key.as_bytes()),
        &properties_with_headers(headers),
    )
}

fn reached_queue_names(explanation: &Explanation) -> Vec<String> {
    explanation
        .queues
        .iter()
        .map(|reach| reach.queue.to_string())
        .collect()
}

fn matched_binding_keys(visit: &Visit) -> Vec<String> {
    visit
        .matched
        .iter()
        .map(|taken| taken.key.to_string())
        .collect()
}

/// Returns the binding key and the reasons of each near miss.
fn near_misses_of(visit: &Visit) -> Vec<(String, Vec<Miss>)> {
    visit
        .near
        .iter()
        .map(|near| (near.binding.key.to_string(), near.misses.clone()))
        .collect()
}

fn word_mismatch(place: usize, given: &'static str, wanted: &'static str) -> Miss {
    Miss::Word {
        place,
        given: Name::from(given),
        wanted: Name::from(wanted),
    }
}

#[test]
fn every_visited_exchange_is_reported_with_its_matches() {
    let explanation = explain_route(&orders_topology(), "orders", "order.created.eu", None);
    assert_eq!(
        reached_queue_names(&explanation),
        ["audit", "email", "eu-billing", "push"]
    );
    assert!(!explanation.is_unroutable() && !explanation.is_cut);
    let [orders, notify] = explanation.visits.as_slice() else {
        panic!("{explanation:?}")
    };
    assert_eq!(orders.from, Arrival::Publisher);
    assert_eq!(
        matched_binding_keys(orders),
        ["order.*.eu", "order.#", "order.created.*"]
    );
    assert_eq!((orders.bindings, orders.matched_count), (3, 3));
    assert_eq!(orders.near, []);
    assert!(
        orders
            .alternate
            .as_ref()
            .is_some_and(|alternate| !alternate.is_taken)
    );
    assert_eq!(notify.from, Arrival::Exchange(Name::from("orders")));
    assert_eq!(notify.matched_count, 2);
}

#[test]
fn a_renamed_key_is_a_near_miss_and_an_unrelated_key_is_not() {
    let topology = orders_topology();
    let renamed = explain_route(&topology, "orders", "orders.created.eu", None);
    assert_eq!(reached_queue_names(&renamed), ["unrouted-capture"]);
    let [orders, unrouted] = renamed.visits.as_slice() else {
        panic!("{renamed:?}")
    };
    let miss = || vec![word_mismatch(1, "orders", "order")];
    assert_eq!(
        near_misses_of(orders),
        [
            ("order.*.eu".to_owned(), miss()),
            ("order.#".to_owned(), miss()),
            ("order.created.*".to_owned(), miss()),
        ]
    );
    assert!(
        orders
            .alternate
            .as_ref()
            .is_some_and(|alternate| alternate.is_taken)
    );
    assert_eq!(unrouted.from, Arrival::AlternateOf(Name::from("orders")));
    let unwanted = explain_route(&topology, "orders", "invoice.paid", None);
    assert_eq!(near_misses_of(&unwanted.visits[0]), []);
    assert_eq!(reached_queue_names(&unwanted), ["unrouted-capture"]);
    let longer = explain_route(&topology, "orders", "order.created.eu.retry", None);
    assert_eq!(reached_queue_names(&longer), ["audit"]);
    let given = Name::from("retry");
    let more = vec![Miss::WordMore { place: 4, given }];
    assert_eq!(
        near_misses_of(&longer.visits[0]),
        [
            ("order.*.eu".to_owned(), more.clone()),
            ("order.created.*".to_owned(), more)
        ]
    );
}

#[test]
fn a_missing_alternate_exchange_is_reported() {
    let mut topology = orders_topology();
    topology.delete_exchange(ExchangeId(3));
    let explanation = explain_route(&topology, "orders", "invoice.paid", None);
    assert!(explanation.is_unroutable());
    let alternate = explanation.visits[0].alternate.clone().unwrap();
    assert_eq!(
        (alternate.exchange, alternate.is_missing, alternate.is_taken),
        (Name::from("unrouted"), true, false)
    );
}

#[test]
fn direct_and_default_exchanges_report_near_misses() {
    let mut topology = orders_topology();
    topology.declare_exchange(exchange_definition(0, "", ExchangeKind::Direct));
    topology.declare_exchange(exchange_definition(4, "work", ExchangeKind::Direct));
    topology.bind(queue_binding(4, 1, "img.create", Table::empty()));
    topology.bind(queue_binding(4, 2, "img.*", Table::empty()));
    let explanation = explain_route(&topology, "work", "img.created", None);
    assert!(explanation.is_unroutable());
    let visit = &explanation.visits[0];
    assert_eq!(
        near_misses_of(visit)[0],
        (
            "img.create".to_owned(),
            vec![word_mismatch(2, "created", "create")]
        )
    );
    let by_name = explain_route(&topology, "", "audits", None);
    assert_eq!(
        near_misses_of(&by_name.visits[0]),
        [(
            "audit".to_owned(),
            vec![word_mismatch(1, "audits", "audit")]
        )]
    );
    let by_name = explain_route(&topology, "", "audit", None);
    assert_eq!(reached_queue_names(&by_name), ["audit"]);
    assert_eq!(by_name.visits[0].bindings, 5);
}

#[test]
fn missing_misspelled_and_different_headers_are_reported() {
    let text = |text: &'static str| Value::LongString(text.as_bytes());
    let mut topology = Topology::default();
    topology.declare_exchange(exchange_definition(1, "h", ExchangeKind::Headers));
    let all = |mode, resource| {
        TableBuilder::new()
            .field("x-match", text(mode))
            .field("type", text("read"))
            .field("resource", text(resource))
            .build()
    };
    for (id, name, arguments) in [
        (1, "a", all("all", "group")),
        (2, "b", all("any", "topic")),
        (
            3,
            "n",
            TableBuilder::new().field("retries", Value::I64(5)).build(),
        ),
    ] {
        topology.declare_queue_name(Name::from(name), QueueId(id));
        topology.bind(queue_binding(1, id, "", arguments));
    }
    let explained = |headers: TableBuilder| {
        let explanation = explain_route(&topology, "h", "", Some(&headers.build()));
        let near = explanation.visits[0]
            .near
            .iter()
            .map(|near| (near.binding.to.clone(), near.misses.clone()));
        (reached_queue_names(&explanation), near.collect::<Vec<_>>())
    };
    let queue = |name: &'static str| Object::Queue(Name::from(name));
    let absent =
        |header: &'static str, wanted: &str, similar: Option<&'static str>| Miss::HeaderAbsent {
            header: Name::from(header),
            wanted: Some(wanted.to_owned()),
            similar: similar.map(Name::from),
        };
    let value = |header: &'static str, wanted: &str, given: &str| Miss::HeaderValue {
        header: Name::from(header),
        wanted: wanted.to_owned(),
        given: given.to_owned(),
    };
    let (reached, near) = explained(TableBuilder::new().field("type", text("read")));
    assert_eq!(reached, ["b"]);
    assert_eq!(
        near[0],
        (queue("a"), vec![absent("resource", "\"group\"", None)])
    );
    let (reached, near) = explained(
        TableBuilder::new()
            .field("type", text("read"))
            .field("resuorce", text("group")),
    );
    assert_eq!(reached, ["b"]);
    let misspelt = absent("resource", "\"group\"", Some("resuorce"));
    assert_eq!(near[0], (queue("a"), vec![misspelt]));
    let (reached, near) = explained(
        TableBuilder::new()
            .field("type", text("read"))
            .field("resource", text("groups")),
    );
    assert_eq!(reached, ["b"]);
    assert_eq!(
        near[0],
        (
            queue("a"),
            vec![value("resource", "\"group\"", "\"groups\"")]
        )
    );
    // The number 5 does not match the string "5".
    let (reached, near) = explained(TableBuilder::new().field("retries", text("5")));
    assert!(reached.is_empty());
    assert_eq!(near[0], (queue("n"), vec![value("retries", "5", "\"5\"")]));
    // Integers of different widths match.
    let (reached, _) = explained(TableBuilder::new().field("retries", Value::I8(5)));
    assert_eq!(reached, ["n"]);
}

#[test]
fn the_selection_method_is_reported() {
    let mut topology = Topology::default();
    let header = TableBuilder::new().field("hash-header", Value::LongString(b"customer"));
    for (id, name, kind, arguments) in [
        (1, "hash", ExchangeKind::ConsistentHash, header.build()),
        (2, "random", ExchangeKind::Random, Table::empty()),
    ] {
        topology.declare_exchange(ExchangeDefinition {
            arguments,
            ..exchange_definition(id, name, kind)
        });
    }
    for (id, name) in [(1, "a"), (2, "b"), (3, "c")] {
        topology.declare_queue_name(Name::from(name), QueueId(id));
        for source in [1, 2] {
            topology.bind(queue_binding(source, id, "1", Table::empty()));
        }
    }
    let explanation = explain_route(&topology, "hash", "k", None);
    let choice = explanation.visits[0].choice.clone().unwrap();
    let header = Name::from("customer");
    assert_eq!(choice.of, 3);
    assert_eq!(
        choice.by,
        ChosenBy::Header {
            header,
            is_absent: true
        }
    );
    assert_eq!(explanation.queues.len(), 1);
    let explanation = explain_route(&topology, "random", "k", None);
    assert_eq!(
        explanation.visits[0].choice.clone().unwrap().by,
        ChosenBy::Chance
    );
    assert_eq!(reached_queue_names(&explanation), ["a", "b", "c"]);
    assert!(explanation.queues.iter().all(|reach| reach.by_chance));
    // A queue that another binding always reaches is not marked as random.
    topology.declare_exchange(exchange_definition(3, "both", ExchangeKind::Fanout));
    topology.bind(exchange_binding(3, 2, ""));
    topology.bind(queue_binding(3, 2, "", Table::empty()));
    let explanation = explain_route(&topology, "both", "k", None);
    let by_chance: Vec<bool> = explanation
        .queues
        .iter()
        .map(|reach| reach.by_chance)
        .collect();
    assert_eq!(by_chance, [true, false, true]);
}

#[test]
fn refusals_are_reported() {
    let mut topology = orders_topology();
    topology.declare_exchange(ExchangeDefinition {
        internal: true,
        ..exchange_definition(9, "inner", ExchangeKind::Fanout)
    });
    let refusal = |name| explain_route(&topology, name, "k", None).refusal;
    let missing = Object::Exchange(Name::from("missing"));
    assert_eq!(refusal("missing"), Some(Refusal::NotFound(missing)));
    let inner = Name::from("inner");
    assert_eq!(refusal("inner"), Some(Refusal::InternalExchange(inner)));
    assert_eq!(refusal("orders"), None);
}

#[test]
fn an_explanation_is_bounded() {
    let mut topology = Topology::default();
    topology.declare_exchange(exchange_definition(1, "t", ExchangeKind::Topic));
    for id in 0..3000 {
        let name = Name::new(format!("q{id}").as_bytes()).unwrap();
        topology.declare_queue_name(name, QueueId(id));
        topology.bind(queue_binding(
            1,
            id,
            &format!("order.number{id}"),
            Table::empty(),
        ));
        topology.bind(queue_binding(1, id, "all.#", Table::empty()));
    }
    let explanation = explain_route(&topology, "t", "order.number29990", None);
    let visit = &explanation.visits[0];
    assert_eq!(visit.near.len(), 5);
    for (_, misses) in near_misses_of(visit) {
        assert!(
            matches!(misses.as_slice(), [Miss::Word { place: 2, .. }]),
            "{misses:?}"
        );
    }
    let explanation = explain_route(&topology, "t", "all", None);
    let visit = &explanation.visits[0];
    assert_eq!((visit.matched.len(), visit.matched_count), (100, 3000));
    assert_eq!(explanation.queues.len(), 3000);
    assert!(explanation.is_cut);
}
