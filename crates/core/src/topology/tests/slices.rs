//! Tests that deletions and explanations work in bounded steps. They count steps, not time.

use std::cell::{Cell, RefCell};

use super::*;
use crate::topology::explain::{Explanation, TopologyReader, explain_incrementally};
use crate::topology::index::binding_order_matters;

thread_local! {
    static DISPOSED: Cell<usize> = const { Cell::new(0) };
}

fn count_disposal(_: Box<dyn Send>) {
    DISPOSED.set(DISPOSED.get() + 1);
}

/// The exchange `x` with id 1, and the queue `q` with id 1.
fn exchange_and_queue(kind: ExchangeKind) -> Topology {
    let mut topology = Topology::with_disposer(Some(count_disposal));
    topology.declare_exchange(exchange_definition(1, "x", kind));
    topology.declare_queue_name(Name::from("q"), QueueId(1));
    topology
}

fn bind_keys(topology: &mut Topology, source: u64, prefix: &str, count: usize) {
    for number in 1..=count {
        let key = format!("{prefix}{number}");
        topology.bind(queue_binding(source, 1, &key, Table::empty()));
    }
}

#[test]
fn the_tables_of_a_large_exchange_go_to_the_disposer() {
    for kind in [
        ExchangeKind::Direct,
        ExchangeKind::Fanout,
        ExchangeKind::Topic,
        ExchangeKind::Headers,
        ExchangeKind::ConsistentHash,
        ExchangeKind::ModulusHash,
        ExchangeKind::Random,
    ] {
        let mut topology = exchange_and_queue(kind);
        bind_keys(&mut topology, 1, "", 20);
        assert_eq!(routed_ids(&topology, 1, "7", None), [1]);
        DISPOSED.set(0);
        topology.delete_exchange(ExchangeId(1));
        let is_single = binding_order_matters(&exchange_definition(1, "x", kind));
        assert_eq!(DISPOSED.replace(0), usize::from(is_single), "{kind:?}");
        topology.declare_exchange(exchange_definition(2, "x", kind));
        assert!(routed_ids(&topology, 2, "7", None).is_empty());
        assert_eq!(topology.binding_count(), 0);
        while topology.has_pending_cleanup() {
            topology.check_invariants();
            topology.run_cleanup();
        }
        assert_eq!((DISPOSED.get(), topology.bindings.len()), (1, 0));
        topology.delete_exchange(ExchangeId(2));
        assert_eq!(DISPOSED.get(), 1, "a small exchange is freed in place");
    }
}

#[test]
fn cleanup_pauses_after_each_step() {
    let mut topology = exchange_and_queue(ExchangeKind::Direct);
    bind_keys(&mut topology, 1, "", 20);
    topology.delete_exchange(ExchangeId(1));
    let mut now = 1000;
    while topology.has_pending_cleanup() {
        topology.run_cleanup_if_due(now);
        let left = topology.bindings.len();
        topology.run_cleanup_if_due(now);
        assert_eq!(topology.bindings.len(), left);
        now += 1;
        assert!(topology.cleanup_deadline().is_none_or(|at| at == now));
    }
    assert_eq!(now, 1007, "18 bindings in steps of 3, then the exchange");
}

#[test]
fn dead_bindings_do_not_accumulate_without_cleanup_steps() {
    let mut topology = exchange_and_queue(ExchangeKind::Topic);
    for id in 2..50 {
        topology.declare_exchange(exchange_definition(id, "y", ExchangeKind::Topic));
        bind_keys(&mut topology, id, "a.key.of.more.than.one.unit.", 30);
        assert!(topology.bindings.len() <= 31, "{}", topology.bindings.len());
        topology.delete_exchange(ExchangeId(id));
    }
    topology.check_invariants();
}

#[test]
fn the_deletion_of_a_queue_visits_each_source_once() {
    let mut topology = exchange_and_queue(ExchangeKind::Direct);
    topology.declare_exchange(ExchangeDefinition {
        auto_delete: true,
        ..exchange_definition(2, "y", ExchangeKind::Direct)
    });
    bind_keys(&mut topology, 1, "", 50);
    bind_keys(&mut topology, 2, "", 50);
    assert!(topology.unbind(&queue_binding(2, 1, "7", Table::empty())));
    let queue = Destination::Queue(QueueId(1));
    let node = topology.find_node(queue).unwrap();
    assert_eq!(topology.sources_of(node).count(), 2);
    let sources: Vec<_> = topology.auto_delete_sources(queue).collect();
    assert_eq!(sources, [(ExchangeId(2), 49)]);
    topology.delete_queue(QueueId(1));
    assert_eq!(topology.binding_count(), 0);
    topology.check_invariants();
}

/// Changes the topology once, after a number of reads.
struct ChangingTopology<F> {
    topology: RefCell<Topology>,
    reads: Cell<usize>,
    after: usize,
    change: F,
}

impl<F: Fn(&mut Topology)> TopologyReader for ChangingTopology<F> {
    fn read<T>(&self, read: impl FnOnce(&Topology) -> T) -> T {
        let result = read(&self.topology.borrow());
        self.reads.set(self.reads.get() + 1);
        if self.reads.get() == self.after {
            (self.change)(&mut self.topology.borrow_mut());
        }
        result
    }
}

/// Explains a key that is near each of 20 bindings. Also returns the number of reads.
fn explain_with_change(after: usize, change: impl Fn(&mut Topology)) -> (Explanation, usize) {
    let mut topology = exchange_and_queue(ExchangeKind::Topic);
    bind_keys(&mut topology, 1, "order.step", 20);
    let reader = ChangingTopology {
        topology: RefCell::new(topology),
        reads: Cell::new(0),
        after,
        change,
    };
    let keys = RoutingKeys::one(b"order.step");
    let explanation =
        explain_incrementally(&reader, &Name::from("x"), &keys, &Properties::default());
    (explanation, reader.reads.get())
}

#[test]
fn near_misses_are_searched_in_slices() {
    let (explanation, reads) = explain_with_change(0, |_| {});
    assert_eq!(explanation.visits[0].near.len(), 5);
    assert_eq!(reads, 12, "the route, 10 slices of 2, and the result");
}

#[test]
fn an_explanation_lists_no_binding_that_is_deleted_or_added_meanwhile() {
    for after in 1..12 {
        let (explanation, _) = explain_with_change(after, |topology| {
            topology.delete_exchange(ExchangeId(1));
            topology.declare_exchange(exchange_definition(2, "x", ExchangeKind::Topic));
            bind_keys(topology, 2, "order.step", 20);
        });
        assert!(explanation.visits[0].near.is_empty(), "after {after}");

        let (explanation, _) = explain_with_change(after, |topology| {
            topology.unbind(&queue_binding(1, 1, "order.step1", Table::empty()));
            topology.bind(queue_binding(1, 1, "order.#", Table::empty()));
        });
        let near = &explanation.visits[0].near;
        let keys: Vec<_> = near
            .iter()
            .map(|miss| miss.binding.key.to_string())
            .collect();
        assert!(keys.len() >= 4, "{keys:?} after {after}");
        let is_changed = |key: &String| key == "order.step1" || key == "order.#";
        assert!(!keys.iter().any(is_changed), "{keys:?} after {after}");
    }
}
