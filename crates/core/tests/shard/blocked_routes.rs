//! Which publishes would reach a blocked backlog.

use menzil_core::{
    BacklogReview, Body, Pressure, PublishRef, SessionLimit, SessionOwner, SessionQueueLimits,
    ShardSettings, Stage, TopicPublish, Weights,
};
use menzil_model::{ConnectionId, Properties, Table};

use crate::delays::{delay, delayed};
use crate::sessions::{Clients, clean, lasting, packet};
use crate::support::{Seen, World, key};

const FLOOD_COUNT: usize = 20;
const LOW_DISK: Pressure = Pressure {
    disk: Stage::Blocking {
        headroom_bytes: 8 << 20,
    },
    memory: Stage::Normal,
};

/// Calls `publish` with large bodies while the disk is nearly full, until a backlog is blocked.
fn flood(world: &mut World, publish: impl Fn(&mut World, &str) -> Vec<Seen>) {
    world.checks_each = false;
    world.shard.set_pressure(LOW_DISK);
    for _ in 0..FLOOD_COUNT {
        publish(world, &"x".repeat(64 << 10));
    }
    assert!(world.shard.has_blocks());
}

fn is_blocked(world: &mut World, exchange: &str, routing_key: &str, headers: &Table) -> bool {
    meets_block(world, exchange, routing_key, headers, "x")
}

pub(crate) fn is_blocked_with(
    world: &mut World,
    exchange: &str,
    routing_key: &str,
    body: &str,
) -> bool {
    meets_block(world, exchange, routing_key, &Table::empty(), body)
}

fn meets_block(
    world: &mut World,
    exchange: &str,
    routing_key: &str,
    headers: &Table,
    body: &str,
) -> bool {
    let properties = Properties {
        delivery_mode: Some(2),
        headers: Some(headers.as_bytes()),
        ..Properties::default()
    };
    let mut encoded = Vec::new();
    properties.write(&mut encoded);
    let publish = PublishRef {
        exchange: exchange.as_bytes(),
        routing_key: routing_key.as_bytes(),
        mandatory: false,
        properties: &encoded,
        body: Body::Whole(body.as_bytes()),
    };
    let block = world
        .shard
        .find_publish_block(ConnectionId(1), (&publish).into());
    block.is_some()
}

/// Binds the blocked queue `full` and the queue `free` to the exchange `x`.
fn world_with_exchange(kind: &str) -> World {
    let mut world = World::new();
    world.declare_exchange("x", kind, Table::empty());
    for queue in ["full", "free"] {
        world.declare(queue);
        world.bind(queue, "x", "both");
    }
    flood(&mut world, |world, body| world.publish("", "full", body));
    world
}

#[test]
fn only_a_route_that_includes_the_backlog_is_blocked() {
    let mut world = world_with_exchange("direct");
    world.bind("free", "x", "one");
    assert!(is_blocked(&mut world, "x", "both", &Table::empty()));
    assert!(is_blocked(&mut world, "", "full", &Table::empty()));
    for (exchange, routing_key) in [("x", "one"), ("x", "none"), ("missing", "full")] {
        assert!(!is_blocked(
            &mut world,
            exchange,
            routing_key,
            &Table::empty()
        ));
    }
    assert_eq!(world.shard.counters().published, FLOOD_COUNT as u64);
}

#[test]
fn a_random_exchange_makes_the_choice_that_was_checked() {
    let mut world = world_with_exchange("x-random");
    let mut published = 0;
    for _ in 0..100 {
        if !is_blocked(&mut world, "x", "", &Table::empty()) {
            world.publish("x", "", "body");
            published += 1;
        }
    }
    assert!(published > 20);
    assert_eq!(world.drain("free").len(), published);
}

#[test]
fn a_blocked_delay_store_stops_only_delayed_messages() {
    let mut world = World::new();
    delayed(&mut world, "direct");
    flood(&mut world, |world, body| {
        world.publish_delayed("x", "k", &delay(1000), body, false)
    });
    assert!(is_blocked(&mut world, "x", "k", &delay(1000)));
    assert!(!is_blocked(&mut world, "x", "k", &delay(0)));
}

#[test]
fn an_offline_session_stops_only_the_messages_that_it_would_keep() {
    let mut clients = Clients::new();
    clients.connect(2, lasting());
    clients.subscribe(2, "a", 1);
    clients.leave(2, false);
    clients.connect(3, clean());
    let world = &mut clients.world;
    flood(world, |world, body| world.publish("amq.topic", "a", body));
    for (topic, qos, expected) in [("a", 1, true), ("a", 0, false), ("b", 1, false)] {
        let publish = TopicPublish {
            packet_id: 1,
            qos,
            retain: false,
            topic: topic.as_bytes(),
            properties: &[],
            expiry: None,
            payload: Body::Whole(b"x"),
        };
        let block = world
            .shard
            .find_publish_block(ConnectionId(3), (&publish).into());
        assert_eq!(block.is_some(), expected, "{topic} with QoS {qos}");
    }
    assert!(is_blocked(world, "amq.topic", "a", &Table::empty()));
}

#[test]
fn a_flood_of_retained_topics_lets_a_device_replace_its_state() {
    let mut clients = Clients::new();
    clients.connect(3, clean());
    clients.publish_as(3, 1, "state", "online", true, None);
    clients.world.shard.set_pressure(LOW_DISK);
    for number in 0..FLOOD_COUNT {
        clients.publish_as(3, 1, &number.to_string(), &"x".repeat(64 << 10), true, None);
    }
    for (topic, bytes, expected) in [
        ("state", 7, false),
        ("state", 2000, true),
        ("0", 64 << 10, false),
        ("new", 1, true),
    ] {
        let publish = TopicPublish {
            packet_id: 1,
            qos: 1,
            retain: true,
            topic: topic.as_bytes(),
            properties: &[],
            expiry: None,
            payload: Body::Whole(&vec![0; bytes]),
        };
        let block = clients
            .world
            .shard
            .find_publish_block(ConnectionId(3), (&publish).into());
        assert_eq!(block.is_some(), expected, "{bytes} bytes on {topic}");
    }
}

#[test]
fn the_full_session_of_a_waiting_bridge_stops_its_publishers() {
    let mut settings = ShardSettings::default();
    settings.sessions.messages_max = 100;
    let mut clients = Clients::with(settings);
    clients.connect(2, lasting());
    clients.subscribe(2, "up", 1);
    let world = &mut clients.world;
    world.declare("full");
    flood(world, |world, body| world.publish("", "full", body));
    let full = world.shard.topology().queue(b"full").unwrap();
    let block = world.shard.find_queue_block(full).unwrap();
    world.shard.set_bridge_block(ConnectionId(2), &block);
    clients.leave(2, false);
    let world = &mut clients.world;
    let mut count = 0;
    while !is_blocked(world, "amq.topic", "up", &Table::empty()) {
        world.publish("amq.topic", "up", "x");
        count += 1;
        assert!(count <= 100, "the session has dropped a message");
    }
    assert_eq!(count, 76);

    world.consume(key(1, 1), "full", "worker");
    let reply = PublishRef {
        exchange: b"amq.topic",
        routing_key: b"up",
        mandatory: false,
        properties: &[0x10, 0, 2],
        body: Body::Whole(b"x"),
    };
    let worker = ConnectionId(1);
    loop {
        let block = world.shard.find_publish_block(worker, (&reply).into());
        if !world.shard.try_pass_block(worker, &block.unwrap(), Some(1)) {
            break;
        }
        world.publish("amq.topic", "up", "x");
        count += 1;
        assert!(count <= 100, "the session has dropped a reply");
    }
    assert!(count > 90);
}

#[test]
fn the_full_session_of_a_throttled_client_stops_its_publishers_while_it_is_connected() {
    let mut settings = ShardSettings::default();
    settings.sessions.messages_max = 100;
    let mut clients = Clients::with(settings);
    clients.connect(2, lasting());
    clients.subscribe(2, "down", 1);
    let world = &mut clients.world;
    world.declare("full");
    flood(world, |world, body| world.publish("", "full", body));
    let full = world.shard.topology().queue(b"full").unwrap();
    let block = world.shard.find_queue_block(full).unwrap();
    assert!(world.shard.try_pass_block(ConnectionId(2), &block, Some(1)));
    let is_stopped = (0..2000).any(|_| {
        world.publish("amq.topic", "down", "x");
        is_blocked(world, "amq.topic", "down", &Table::empty())
    });
    assert!(is_stopped);
    clients.leave(2, false);
    assert!(!is_blocked(
        &mut clients.world,
        "amq.topic",
        "down",
        &Table::empty()
    ));
}

#[test]
fn a_slow_bridge_stops_its_publishers_only_while_its_session_is_nearly_full() {
    let mut settings = ShardSettings::default();
    settings.sessions.messages_max = 100;
    let mut clients = Clients::with(settings);
    let client_id = b"c2".to_vec();
    clients.connect(2, lasting());
    clients.subscribe(2, "up", 1);
    clients.leave(2, false);
    let world = &mut clients.world;
    world.shard.begin_bridge_backpressure(&client_id, "cloud");
    let mut count = 0;
    while !is_blocked(world, "amq.topic", "up", &Table::empty()) {
        assert_eq!(world.shard.is_session_half_full(&client_id), count > 50);
        world.publish("amq.topic", "up", "x");
        count += 1;
        assert!(count <= 100, "the session has dropped a message");
    }
    assert_eq!(count, 76);
    world.shard.end_bridge_backpressure(&client_id);
    assert!(!world.shard.has_blocks());
    assert_eq!(world.shard.unblock_count(), 1);

    // After an outage, publishers continue as soon as the backlog shrinks.
    for _ in count..100 {
        world.publish("amq.topic", "up", "x");
    }
    world.shard.begin_bridge_backpressure(&client_id, "cloud");
    assert!(is_blocked(world, "amq.topic", "up", &Table::empty()));
    clients.connect(2, lasting().receives(1));
    assert!(!is_blocked(
        &mut clients.world,
        "amq.topic",
        "up",
        &Table::empty()
    ));
}

#[test]
fn the_session_of_a_slow_bridge_keeps_what_cannot_wait() {
    let mut settings = ShardSettings::default();
    settings.sessions.messages_max = 100;
    let mut clients = Clients::with(settings);
    clients.connect(2, lasting());
    clients.subscribe(2, "up", 1);
    clients.leave(2, false);
    let world = &mut clients.world;
    world.shard.begin_bridge_backpressure(b"c2", "cloud");
    for _ in 0..150 {
        world.publish("amq.topic", "up", "x");
    }
    assert_eq!(counts(world), (150, 0));
    world.shard.end_bridge_backpressure(b"c2");
    world.publish("amq.topic", "up", "x");
    assert_eq!(counts(world), (151, 0));

    review(world, 599);
    assert_eq!(counts(world), (151, 0));
    review(world, 1);
    assert_eq!(counts(world), (100, 51));
}

fn review(world: &mut World, count: usize) {
    for _ in 0..count {
        let known = Weights::default();
        let mut review = BacklogReview::default();
        world
            .shard
            .review_backlogs(&mut review, &known, &mut Weights::default());
    }
    if world.shard.deadline() == Some(0) {
        world.pass_time(0);
    }
}

/// Returns the messages that wait in the session of client 2, and those that it has dropped.
fn counts(world: &World) -> (u64, u64) {
    let session = world.shard.view_session(b"c2").unwrap();
    (session.ready, session.dropped)
}

/// Client 2 floods another session while its own is more than half full, and then gets 100 more
/// messages. Returns the packet identifier of its one delivery.
fn throttled_client(prepare: impl FnOnce(&mut World)) -> (Clients, u16) {
    let mut settings = ShardSettings::default();
    settings.sessions.messages_max = 100;
    let mut clients = Clients::with(settings);
    clients.connect(2, lasting().receives(1));
    clients.subscribe(2, "down", 1);
    clients.connect(3, lasting());
    clients.subscribe(3, "up", 1);
    clients.leave(3, false);
    clients.connect(4, clean());
    prepare(&mut clients.world);
    let packet_id = packet(&clients.publish(4, 1, "down", "x"));
    for _ in 0..59 {
        clients.world.publish("amq.topic", "down", "x");
    }
    for _ in 0..40 {
        clients.publish(2, 1, "up", &"x".repeat(64 << 10));
    }
    for _ in 0..100 {
        clients.world.publish("amq.topic", "down", "x");
    }
    (clients, packet_id)
}

fn approach_watermark(world: &mut World) {
    world.shard.set_near_watermark(true);
}

#[test]
fn the_session_of_a_throttled_client_drops_nothing_while_it_acknowledges() {
    let (mut clients, mut packet_id) = throttled_client(approach_watermark);
    assert!(!clients.world.shard.has_blocks());
    assert_eq!(counts(&clients.world), (159, 0));
    for _ in 0..3 {
        review(&mut clients.world, 500);
        packet_id = packet(&clients.puback(2, packet_id));
    }
    assert_eq!(counts(&clients.world), (156, 0));
}

#[test]
fn a_throttled_client_that_acknowledges_nothing_gets_one_grace_period() {
    let (mut clients, _) = throttled_client(approach_watermark);
    for _ in 0..6 {
        clients.publish(2, 1, "up", &"x".repeat(64 << 10));
        review(&mut clients.world, 100);
    }
    assert_eq!(counts(&clients.world), (100, 59));
    review(&mut clients.world, 1);
    clients.publish(2, 1, "up", &"x".repeat(64 << 10));
    clients.world.publish("amq.topic", "down", "x");
    assert_eq!(counts(&clients.world), (100, 60));
}

#[test]
fn a_session_keeps_its_limits_at_the_quota() {
    let (clients, _) = throttled_client(|world| world.shard.set_quota(Some(64 << 10)));
    assert!(clients.world.shard.has_blocks());
    assert_eq!(counts(&clients.world), (100, 59));
}

#[test]
fn new_limits_do_not_end_a_grace_period() {
    let (mut clients, _) = throttled_client(approach_watermark);
    clients.world.shard.set_session_limits(SessionQueueLimits {
        messages_max: 120,
        bytes_max: 1 << 30,
        queue_qos0: false,
        expiry_max: u32::MAX,
        upgrades_qos: false,
        in_flight_bytes_max: None,
    });
    clients.world.publish("amq.topic", "down", "x");
    assert_eq!(counts(&clients.world), (160, 0));
}

#[test]
fn a_session_that_starts_above_its_limit_has_that_limit_after_a_grace_period() {
    let mut settings = ShardSettings::default();
    settings.sessions.messages_max = 100;
    let mut clients = Clients::with(settings);
    clients.connect(2, lasting().receives(5));
    clients.subscribe(2, "down", 1);
    for _ in 0..110 {
        clients.world.publish("amq.topic", "down", "x");
    }
    clients.world.restart();
    clients.world.pass_time(0);
    assert_eq!(counts(&clients.world), (105, 0));
    clients.world.publish("amq.topic", "down", "x");
    assert_eq!(counts(&clients.world), (105, 1));
    review(&mut clients.world, 600);
    for _ in 0..50 {
        clients.world.publish("amq.topic", "down", "x");
    }
    assert_eq!(counts(&clients.world).0, 100);
}

#[test]
fn a_session_that_drops_the_newest_gets_no_grace_period() {
    let mut settings = ShardSettings::default();
    settings.sessions.messages_max = 100;
    settings.sessions.limit = SessionLimit::DropNewest;
    let mut clients = Clients::with(settings);
    clients.connect(2, lasting());
    clients.subscribe(2, "up", 1);
    clients.leave(2, false);
    let world = &mut clients.world;
    world.shard.begin_bridge_backpressure(b"c2", "cloud");
    for _ in 0..110 {
        world.publish("amq.topic", "up", "x");
    }
    world.shard.end_bridge_backpressure(b"c2");
    world.publish("amq.topic", "up", "x");
    assert_eq!(counts(world), (110, 1));

    // Under a quota, a waiting bridge has only a margin.
    world.shard.begin_bridge_backpressure(b"c2", "cloud");
    world.shard.set_quota(Some(1 << 30));
    for _ in 0..20 {
        world.publish("amq.topic", "up", "x");
    }
    assert_eq!(counts(world), (125, 6));
}

#[test]
fn a_bridge_that_has_lost_its_broker_has_only_a_margin_under_a_quota() {
    for (quota, count) in [(None, 200), (Some(1 << 30), 125)] {
        let mut settings = ShardSettings::default();
        settings.sessions.messages_max = 100;
        let mut clients = Clients::with(settings);
        clients.connect(2, lasting());
        clients.subscribe(2, "up", 1);
        clients.leave(2, false);
        let world = &mut clients.world;
        world.shard.set_quota(quota);
        world.shard.begin_bridge_backpressure(b"c2", "cloud");
        for number in 0..200 {
            if number == 75 {
                world.shard.end_bridge_backpressure(b"c2");
            }
            world.publish("amq.topic", "up", "x");
        }
        assert_eq!(counts(world).0, count);

        // A brief connection does not extend the grace period.
        review(world, 400);
        world.shard.begin_bridge_backpressure(b"c2", "cloud");
        world.shard.end_bridge_backpressure(b"c2");
        review(world, 200);
        world.publish("amq.topic", "up", "x");
        assert_eq!(counts(world).0, 100);
    }
}

#[test]
fn the_publishers_of_a_bridge_wait_for_its_task_after_a_start() {
    let mut settings = ShardSettings::default();
    settings.sessions.messages_max = 100;
    let mut clients = Clients::with(settings);
    let mut connect = lasting();
    connect.user = SessionOwner::bridge().encode();
    clients.connect(2, connect);
    clients.subscribe(2, "up", 1);
    clients.leave(2, false);
    let world = &mut clients.world;
    for _ in 0..90 {
        world.publish("amq.topic", "up", "x");
    }
    let waits = |world: &mut World| is_blocked(world, "amq.topic", "up", &Table::empty());
    for has_task in [false, true] {
        world.restart();
        review(world, 29);
        assert!(waits(world));
        if has_task {
            world.shard.begin_bridge_backpressure(b"c2", "cloud");
        }
        review(world, 1);
        assert_eq!(waits(world), has_task);
        for _ in 0..20 {
            world.publish("amq.topic", "up", "x");
        }
        assert_eq!(counts(world).0, if has_task { 120 } else { 100 });
    }
}

#[test]
fn a_full_session_disconnects_its_client_unless_that_is_catching_up() {
    let mut settings = ShardSettings::default();
    settings.sessions.messages_max = 10;
    settings.sessions.limit = SessionLimit::Disconnect;
    let mut clients = Clients::with(settings);
    clients.connect(2, lasting().receives(1));
    clients.subscribe(2, "down", 1);
    clients.connect(3, clean());
    let disconnects = |clients: &mut Clients| {
        let seen = clients.publish(3, 1, "down", "x");
        seen.concat().contains("LimitReached")
    };
    assert_eq!((0..20).position(|_| disconnects(&mut clients)), Some(11));

    let mut packet_id = packet(&clients.connect_as(4, "c2", lasting().receives(1)));
    for _ in 0..10 {
        assert!(!disconnects(&mut clients) && !disconnects(&mut clients));
        packet_id = packet(&clients.puback(4, packet_id));
    }
    assert!(disconnects(&mut clients) || disconnects(&mut clients));
}
