//! The suspension of clients whose unacknowledged deliveries use up the memory.

use menzil_core::{Effect, Request, UnackedUsage};
use menzil_model::{DeliveryTag, Table};

use crate::controls::{backlog, deliveries};
use crate::sessions::{Clients, clean, lines};
use crate::support::{World, key, name};

/// Applies the limits of a node with memory for `spare` further deliveries, or removes them.
fn limit(world: &mut World, spare: Option<u64>) -> Vec<Effect> {
    let mut usage = UnackedUsage::default();
    world.shard.measure_unacked(&mut usage);
    let limits = spare.map(|spare| usage.into_limits(spare, u64::MAX));
    let mut effects = Vec::new();
    world
        .shard
        .limit_unacked(world.now, limits.as_ref(), &mut world.log, &mut effects);
    world.shard.finish(&mut world.log);
    world.answered(effects)
}

fn fill(world: &mut World, queue: &str, count: usize) {
    world.set_paused(queue, true);
    world.fill("", queue, &vec![String::new(); count]);
    world.set_paused(queue, false);
}

fn unacked(world: &World, queue: &str) -> u64 {
    world.shard.view_queue(queue.as_bytes()).unwrap().unsettled
}

fn acknowledge_all(world: &mut World, channel: u16) -> usize {
    let request = Request::Ack {
        delivery_tag: DeliveryTag(0),
        multiple: true,
    };
    deliveries(&world.request(key(1, channel), request))
}

/// Ten consumers of `q` have acknowledged before, and now hold 200 deliveries each.
fn stopped_consumers(prefetch: u16) -> World {
    let mut world = backlog(Table::empty(), 0);
    world.qos(key(1, 1), prefetch);
    for tag in 0..10 {
        world.consume(key(1, 1), "q", &tag.to_string());
    }
    fill(&mut world, "q", 500);
    acknowledge_all(&mut world, 1);
    fill(&mut world, "q", 2000);
    limit(&mut world, Some(2000));
    world
}

#[test]
fn consumers_are_suspended_despite_a_prefetch_limit_and_earlier_acknowledgements() {
    for prefetch in [0, 1000, u16::MAX] {
        let mut world = stopped_consumers(prefetch);
        fill(&mut world, "q", 1500);
        world.qos(key(1, 1), 0);
        assert_eq!(unacked(&world, "q"), 2000);
        assert_eq!(acknowledge_all(&mut world, 1), 1000);
        assert_eq!(deliveries(&world.consume(key(1, 1), "q", "new")), 100);
        limit(&mut world, None);
        assert_eq!(unacked(&world, "q"), 1500);
    }
}

#[test]
fn the_worker_of_another_queue_completes_its_batches() {
    let mut world = stopped_consumers(0);
    world.declare("batches");
    fill(&mut world, "batches", 1000);
    world.open(key(1, 2));
    world.consume(key(1, 2), "batches", "worker");
    limit(&mut world, Some(2000));
    assert_eq!(unacked(&world, "batches"), 500);
    assert_eq!(acknowledge_all(&mut world, 2), 500);
}

#[test]
fn a_worker_reaches_and_raises_a_prefetch_limit_that_fits() {
    let mut world = stopped_consumers(500);
    fill(&mut world, "q", 1000);
    world.open(key(1, 2));
    world.qos(key(1, 2), 800);
    world.consume(key(1, 2), "q", "worker");
    limit(&mut world, Some(2000));
    assert_eq!(unacked(&world, "q"), 2800);
    let qos = Request::Qos {
        prefetch_size: 0,
        prefetch_count: 801,
        global: false,
    };
    world.request(key(1, 2), qos);
    assert_eq!(unacked(&world, "q"), 2801);
}

#[test]
fn basic_get_and_cancelled_consumers_count_for_their_channel() {
    let mut world = backlog(Table::empty(), 98);
    world.consume(key(1, 1), "q", "a");
    let cancel = Request::Cancel {
        consumer_tag: name("a"),
        nowait: true,
    };
    world.request(key(1, 1), cancel);
    fill(&mut world, "q", 10);
    limit(&mut world, Some(0));
    for _ in 0..5 {
        world.get("q");
    }
    world.consume(key(1, 1), "q", "b");
    limit(&mut world, Some(0));
    assert_eq!(unacked(&world, "q"), 100);
    assert_eq!(world.shard.suspended_connections().len(), 1);

    acknowledge_all(&mut world, 1);
    limit(&mut world, Some(0));
    assert_eq!(unacked(&world, "q"), 8);
}

/// Returns how many of 110 messages an MQTT subscriber gets.
fn publish_to_subscriber(clients: &mut Clients) -> usize {
    (0..110)
        .flat_map(|_| clients.publish(3, 1, "t", ""))
        .filter(|line| line.contains("copy"))
        .count()
}

fn limited_subscriber(filter: &str) -> Clients {
    let mut clients = Clients::new();
    clients.connect(3, clean());
    clients.connect(2, clean().receives(1000));
    clients.subscribe(2, filter, 1);
    limit(&mut clients.world, Some(0));
    clients
}

#[test]
fn an_mqtt_client_is_suspended_below_its_receive_maximum() {
    for filter in ["t", "$share/g/t"] {
        let mut clients = limited_subscriber(filter);
        assert_eq!(publish_to_subscriber(&mut clients), 100);
        assert_eq!(clients.world.shard.suspended_connections().len(), 1);
        assert_eq!(lines(&limit(&mut clients.world, None)).len(), 10);
    }
}

#[test]
fn a_dormant_session_keeps_no_limit() {
    let mut clients = limited_subscriber("t");
    clients.world.shard.compact_idle_sessions(0);
    limit(&mut clients.world, None);
    assert_eq!(publish_to_subscriber(&mut clients), 110);
}
