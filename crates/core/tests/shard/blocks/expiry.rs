//! Which queues with `x-expires` are kept for a blocked publisher.

use menzil_core::{Pressure, QueueDeclare, Request};
use menzil_model::Value;

use super::{LOW_DISK, feed, feed_until_held, may_publish, world_with};
use crate::support::{arguments, key, name};

#[test]
fn a_queue_does_not_expire_while_a_publish_waits_for_it() {
    let mut world = world_with(&["other"], Pressure::default());
    world.declare_with("q", true, arguments(&[("x-expires", Value::I32(500))]));
    feed(&mut world, "other", 1);
    world.shard.set_quota(Some(1));
    for _ in 0..20 {
        assert!(!may_publish(&mut world, key(1, 1).connection, "q"));
        world.tick(1000);
    }
    for _ in 0..2 {
        world.tick(5000);
    }
    assert!(world.shard.view_queue(b"q").is_none());
}

#[test]
fn during_a_block_an_abandoned_queue_expires_and_a_delay_queue_does_not() {
    let mut world = world_with(&["other"], LOW_DISK);
    let expires = [("x-expires", Value::I32(500))];
    world.declare_with("abandoned", true, arguments(&expires));
    world.declare_dead_lettering("delay", "other", &expires);
    feed_until_held(&mut world, "other");
    feed_until_held(&mut world, "abandoned");
    world.tick(1000);
    assert!(world.shard.view_queue(b"abandoned").is_none());
    assert!(world.shard.view_queue(b"delay").is_some());
}

#[test]
fn later_declarers_do_not_replace_one_that_waits() {
    let mut world = world_with(&[], Pressure::default());
    let expires = [("x-expires", Value::I32(5000))];
    for _ in 0..2 {
        world.declare_with("q", true, arguments(&expires));
    }
    world
        .shard
        .set_waiting(world.now, key(1, 1).connection, true);
    for connection in 10..30 {
        world.connect(connection);
        world.open(key(connection, 1));
        let declare = QueueDeclare {
            queue: name("q"),
            passive: true,
            durable: true,
            exclusive: false,
            auto_delete: false,
            nowait: false,
            arguments: arguments(&[]),
            entropy: 0,
        };
        world.request(key(connection, 1), Request::QueueDeclare(declare));
    }
    for _ in 0..20 {
        world.tick(1000);
    }
    assert!(world.shard.view_queue(b"q").is_some());
}

#[test]
fn a_queue_that_a_waiting_connection_renews_keeps_its_messages() {
    for is_renewed in [true, false] {
        let mut world = world_with(&[], Pressure::default());
        let expires = [("x-expires", Value::I32(5000))];
        for _ in 0..=u8::from(is_renewed) {
            world.declare_with("q", true, arguments(&expires));
        }
        feed(&mut world, "q", 20);
        let connection = key(1, 1).connection;
        world.shard.set_waiting(world.now, connection, true);
        for _ in 0..20 {
            world.tick(1000);
        }
        world.shard.set_waiting(world.now, connection, false);
        world.tick(4000);
        assert_eq!(world.shard.view_queue(b"q").is_some(), is_renewed);
        world.tick(4000);
        assert!(world.shard.view_queue(b"q").is_none());
    }
}

#[test]
fn a_small_queue_is_kept_while_the_connection_that_created_it_waits() {
    let mut world = world_with(&[], Pressure::default());
    world.declare_with("q", true, arguments(&[("x-expires", Value::I32(500))]));
    feed(&mut world, "q", 1);
    world
        .shard
        .set_waiting(world.now, key(1, 1).connection, true);
    for _ in 0..20 {
        world.tick(1000);
    }
    assert_eq!(world.drain("q").len(), 1);
}
