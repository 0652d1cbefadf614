//! Property tests: after random changes, the topology routes like the reference model and like a
//! topology rebuilt from the final state.

use std::collections::BTreeSet;

use menzil_model::table::{read_value, write_value};
use menzil_model::wire::{Reader, Writer};
use menzil_model::{TableBuilder, Value};
use proptest::prelude::*;

use super::reference_model::ReferenceModel;
use super::*;
use crate::topology::removal::Disposer;

#[derive(Clone, Debug)]
enum TopologyOperation {
    DeclareExchange(ExchangeDefinition),
    DeleteExchange(ExchangeId),
    DeclareQueue(Name, QueueId),
    DeleteQueue(QueueId),
    Bind(Binding),
    Unbind(Binding),
    Cleanup,
}

#[derive(Clone, Debug)]
struct TestPublish {
    from: ExchangeId,
    keys: Vec<&'static str>,
    headers: Table,
}

const EXCHANGES: [(&str, ExchangeKind); 12] = [
    ("", ExchangeKind::Direct),
    ("d1", ExchangeKind::Direct),
    ("d2", ExchangeKind::Direct),
    ("f1", ExchangeKind::Fanout),
    ("f2", ExchangeKind::Fanout),
    ("t1", ExchangeKind::Topic),
    ("t2", ExchangeKind::Topic),
    ("h1", ExchangeKind::Headers),
    ("h2", ExchangeKind::Headers),
    ("c1", ExchangeKind::ConsistentHash),
    ("c2", ExchangeKind::ConsistentHash),
    ("m1", ExchangeKind::ModulusHash),
];
const QUEUES: [&str; 6] = ["a", "b", "a.b", "", "q4", "q5"];
const KEYS: [&str; 15] = [
    "", "a", "b", "a.b", "*", "#", "a.*", "#.b", "a.#.b", "*.#", "q4", "a..b", "1", "2", "300",
];

fn id_strategy(limit: usize) -> impl Strategy<Value = u64> {
    0..limit as u64
}

fn exchange_strategy() -> impl Strategy<Value = ExchangeDefinition> {
    let alternate = prop::option::of(prop::sample::select(vec![
        "", "d1", "f1", "t1", "h1", "t2", "c1", "m1", "missing",
    ]));
    // An id always has the same name and type. Only the alternate exchange varies.
    (id_strategy(EXCHANGES.len()), alternate).prop_map(|(id, alternate)| {
        let (name, kind) = EXCHANGES[usize::try_from(id).unwrap()];
        let mut arguments = TableBuilder::new();
        if name == "c2" {
            arguments = arguments.field("hash-header", Value::LongString(b"h"));
        }
        if let Some(alternate) = alternate {
            let alternate = Value::LongString(alternate.as_bytes());
            arguments = arguments.field("alternate-exchange", alternate);
        }
        ExchangeDefinition {
            arguments: arguments.build(),
            ..exchange_definition(id, name, kind)
        }
    })
}

fn value_strategy() -> impl Strategy<Value = Value<'static>> {
    let nested = |bytes: &'static [u8]| read_value(&mut Reader::new(bytes)).unwrap();
    prop::sample::select(vec![
        Value::I8(1),
        Value::I64(1),
        Value::U32(1000),
        Value::F32(1.0),
        Value::F64(1.0),
        Value::F64(-0.0),
        Value::LongString(b"1"),
        Value::LongString(b""),
        Value::Binary(b"1"),
        Value::Bool(true),
        Value::Timestamp(1),
        Value::Decimal(1, 10),
        Value::Void,
        Value::Void,
        nested(b"A\0\0\0\0"),
        nested(b"F\0\0\0\0"),
        nested(b"A\0\0\0\x02b\x01"),
    ])
}

fn table_strategy(with_match: bool) -> impl Strategy<Value = Table> {
    let names = prop::sample::select(vec!["a", "b", "c", "x-a", "x-match", "BCC"]);
    let fields = prop::collection::vec((names, value_strategy()), 0..5);
    let modes = prop::sample::select(vec!["all", "any", "all-with-x", "any-with-x", "other"]);
    (fields, prop::option::of(modes)).prop_map(move |(fields, mode)| {
        let mut table = TableBuilder::new();
        if with_match && let Some(mode) = mode {
            table = table.field("x-match", Value::LongString(mode.as_bytes()));
        }
        for (name, value) in fields {
            table = table.field(name, value);
        }
        table.build()
    })
}

fn binding_strategy() -> impl Strategy<Value = Binding> {
    let destination = prop_oneof![
        3 => id_strategy(QUEUES.len()).prop_map(|id| Destination::Queue(QueueId(id))),
        2 => id_strategy(EXCHANGES.len()).prop_map(|id| Destination::Exchange(ExchangeId(id))),
    ];
    let key = prop::sample::select(KEYS.to_vec());
    let arguments = prop_oneof![1 => Just(Table::empty()), 2 => table_strategy(true)];
    // The default exchange, id 0, has no bindings.
    (1..EXCHANGES.len() as u64, destination, key, arguments).prop_map(
        |(source, destination, key, arguments)| Binding {
            source: ExchangeId(source),
            destination,
            key: Name::from(key),
            arguments,
        },
    )
}

fn operation_strategy() -> impl Strategy<Value = TopologyOperation> {
    let queue = || id_strategy(QUEUES.len()).prop_map(QueueId);
    prop_oneof![
        4 => exchange_strategy().prop_map(TopologyOperation::DeclareExchange),
        1 => id_strategy(EXCHANGES.len()).prop_map(|id| TopologyOperation::DeleteExchange(ExchangeId(id))),
        3 => queue().prop_map(|id| {
            TopologyOperation::DeclareQueue(Name::from(QUEUES[usize::try_from(id.0).unwrap()]), id)
        }),
        1 => queue().prop_map(TopologyOperation::DeleteQueue),
        14 => binding_strategy().prop_map(TopologyOperation::Bind),
        2 => binding_strategy().prop_map(TopologyOperation::Unbind),
        1 => Just(TopologyOperation::Cleanup),
    ]
}

fn publish_strategy() -> impl Strategy<Value = TestPublish> {
    let keys = prop::collection::vec(prop::sample::select(KEYS.to_vec()), 1..4);
    let hashed = prop::option::of(prop::sample::select(KEYS.to_vec()));
    (
        id_strategy(EXCHANGES.len()),
        keys,
        table_strategy(false),
        hashed,
    )
        .prop_map(|(from, keys, headers, hashed)| {
            let mut with_hashed = headers.as_bytes().to_vec();
            if let Some(hashed) = hashed {
                with_hashed.put_short_string(b"h");
                write_value(&mut with_hashed, Value::LongString(hashed.as_bytes()));
            }
            TestPublish {
                from: ExchangeId(from),
                keys,
                headers: Table::copy_from(&with_hashed).unwrap(),
            }
        })
}

fn apply_operation(topology: &mut Topology, model: &mut ReferenceModel, step: &TopologyOperation) {
    match step {
        TopologyOperation::DeclareExchange(definition) => {
            topology.declare_exchange(definition.clone());
            model
                .exchanges
                .entry(definition.id)
                .or_insert_with(|| definition.clone());
        }
        TopologyOperation::DeleteExchange(id) => {
            topology.delete_exchange(*id);
            model.delete_destination(Destination::Exchange(*id));
        }
        TopologyOperation::DeclareQueue(name, id) => {
            topology.declare_queue_name(name.clone(), *id);
            model.queues.entry(*id).or_insert_with(|| name.clone());
        }
        TopologyOperation::DeleteQueue(id) => {
            topology.delete_queue(*id);
            model.delete_destination(Destination::Queue(*id));
        }
        TopologyOperation::Bind(binding) => {
            assert_eq!(topology.bind(binding.clone()), model.bind(binding));
        }
        TopologyOperation::Unbind(binding) => {
            assert_eq!(topology.unbind(binding), model.unbind(binding));
        }
        TopologyOperation::Cleanup => topology.run_cleanup(),
    }
}

fn rebuild_topology(model: &ReferenceModel) -> Topology {
    let mut topology = Topology::default();
    // Create the bindings first, because journal facts about different objects may come in any
    // order. Only for a consistent hash exchange does the order of bindings to the same destination
    // matter.
    let ordered = |binding: &&Binding| {
        let source = model.exchanges.get(&binding.source);
        source.is_some_and(|source| source.kind == ExchangeKind::ConsistentHash)
    };
    let in_any_order = model.bindings.iter().rev().filter(|b| !ordered(b));
    for binding in in_any_order.chain(model.bindings.iter().filter(ordered)) {
        topology.bind(binding.clone());
    }
    for definition in model.exchanges.values() {
        topology.declare_exchange(definition.clone());
    }
    for (id, name) in &model.queues {
        topology.declare_queue_name(name.clone(), *id);
    }
    topology.check_invariants();
    topology
}

/// Returns the queues that `Topology::explain` reports for a publish.
fn queues_in_explanation(topology: &Topology, publish: &TestPublish) -> BTreeSet<QueueId> {
    let keys = publish.keys.iter().map(|key| key.as_bytes());
    let keys = RoutingKeys::from_keys(keys.collect());
    let name = Name::from(EXCHANGES[usize::try_from(publish.from.0).unwrap()].0);
    let explanation = topology.explain(
        &name,
        &keys,
        &properties_with_headers(Some(&publish.headers)),
    );
    let exists = topology.exchange_by_id(publish.from).is_some();
    assert_eq!(explanation.refusal.is_none(), exists);
    for visit in &explanation.visits {
        let is_alternate = visit.alternate.as_ref().is_some_and(|a| a.is_taken);
        assert!(!is_alternate || visit.matched.is_empty());
        assert_eq!(visit.matched.len(), visit.matched_count);
        for near in &visit.near {
            assert!(!near.misses.is_empty() && !visit.matched.contains(&near.binding));
        }
    }
    let names = explanation.queues.iter().map(|reach| {
        assert!(!reach.by_chance);
        QUEUES
            .iter()
            .position(|name| name.as_bytes() == reach.queue.as_bytes())
    });
    names
        .map(|position| QueueId(position.unwrap() as u64))
        .collect()
}

fn routed_queues(
    topology: &Topology,
    publish: &TestPublish,
    scratch: &mut Targets,
) -> BTreeSet<QueueId> {
    let keys = publish.keys.iter().map(|key| key.as_bytes());
    let keys = RoutingKeys::from_keys(keys.collect());
    let properties = properties_with_headers(Some(&publish.headers));
    let outcome = topology.route(publish.from, &keys, &properties, scratch);
    let queues: BTreeSet<QueueId> = scratch.queues().iter().copied().collect();
    assert_eq!(queues.len(), scratch.queues().len(), "one copy for a queue");
    assert_eq!(outcome == Routed::Nowhere, queues.is_empty());
    queues
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn routing_matches_the_reference_model_and_a_rebuilt_topology(
        steps in prop::collection::vec(operation_strategy(), 1..120),
        publishes in prop::collection::vec(publish_strategy(), 1..20),
        has_disposer in any::<bool>(),
    ) {
        let mut topology = Topology::with_disposer(has_disposer.then_some::<Disposer>(drop));
        let mut model = ReferenceModel::default();
        for step in &steps {
            apply_operation(&mut topology, &mut model, step);
            topology.check_invariants();
        }
        prop_assert_eq!(topology.binding_count(), model.bindings.len());
        prop_assert_eq!(topology.exchanges().count(), model.exchanges.len());
        let rebuilt = rebuild_topology(&model);
        let mut scratch = Targets::new();
        for publish in &publishes {
            let keys: Vec<&[u8]> = publish.keys.iter().map(|key| key.as_bytes()).collect();
            let expected = model.route(publish.from, &keys, &publish.headers);
            prop_assert_eq!(&routed_queues(&topology, publish, &mut scratch), &expected);
            prop_assert_eq!(&routed_queues(&rebuilt, publish, &mut scratch), &expected);
            prop_assert_eq!(&queues_in_explanation(&topology, publish), &expected);
        }
        for id in 0..EXCHANGES.len() as u64 {
            topology.delete_exchange(ExchangeId(id));
        }
        topology.check_invariants();
        prop_assert_eq!(topology.binding_count(), 0);
        while topology.has_pending_cleanup() {
            topology.run_cleanup();
            topology.check_invariants();
        }
    }

    #[test]
    fn a_headers_exchange_finds_what_a_scan_finds(
        bindings in prop::collection::vec(table_strategy(true), 0..80),
        removed in prop::collection::vec(any::<prop::sample::Index>(), 0..30),
        messages in prop::collection::vec(table_strategy(false), 1..30),
    ) {
        let mut topology = Topology::default();
        let mut model = ReferenceModel::default();
        let declare = TopologyOperation::DeclareExchange(exchange_definition(1, "h", ExchangeKind::Headers));
        apply_operation(&mut topology, &mut model, &declare);
        let mut bound = Vec::new();
        for (id, arguments) in (0..).zip(bindings) {
            let name = Name::new(format!("q{id}").as_bytes()).unwrap();
            apply_operation(&mut topology, &mut model, &TopologyOperation::DeclareQueue(name, QueueId(id)));
            let binding = queue_binding(1, id, "", arguments);
            apply_operation(&mut topology, &mut model, &TopologyOperation::Bind(binding.clone()));
            bound.push(binding);
        }
        for index in &removed {
            if bound.is_empty() {
                break;
            }
            apply_operation(&mut topology, &mut model, &TopologyOperation::Unbind(index.get(&bound).clone()));
            topology.check_invariants();
        }
        let mut scratch = Targets::new();
        for headers in messages {
            let publish = TestPublish { from: ExchangeId(1), keys: vec![""], headers };
            let expected = model.route(ExchangeId(1), &[b""], &publish.headers);
            prop_assert_eq!(routed_queues(&topology, &publish, &mut scratch), expected);
        }
    }

    #[test]
    fn queue_order_is_deterministic(
        steps in prop::collection::vec(operation_strategy(), 1..60),
        publish in publish_strategy(),
    ) {
        let mut orders = Vec::new();
        for _ in 0..2 {
            let mut topology = Topology::default();
            let mut model = ReferenceModel::default();
            for step in &steps {
                apply_operation(&mut topology, &mut model, step);
            }
            let mut scratch = Targets::new();
            routed_queues(&topology, &publish, &mut scratch);
            orders.push(scratch.queues().to_vec());
        }
        prop_assert_eq!(&orders[0], &orders[1]);
    }
}
