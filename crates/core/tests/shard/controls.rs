//! Pauses, `delivery-rate` and `max-unacked`. The model test combines them with the other features
//! of queues.

use menzil_core::{
    Command, Consume, DeliveryControl, QueueDeclare, Refusal, Request, ShardSettings,
};
use menzil_model::{Table, Value};

use crate::support::{Seen, World, arguments, key, name};

pub(crate) fn deliveries(seen: &[Seen]) -> usize {
    seen.iter()
        .filter(|one| matches!(one, Seen::Delivered { .. }))
        .count()
}

fn rate(text: &str) -> Table {
    arguments(&[("x-delivery-rate", Value::LongString(text.as_bytes()))])
}

pub(crate) fn backlog(arguments: Table, count: usize) -> World {
    let mut world = World::with(ShardSettings {
        credit_bytes: 1 << 30,
        ..ShardSettings::default()
    });
    world.declare_with("q", true, arguments);
    world.fill("", "q", &vec![String::new(); count]);
    world
}

fn limited_by(world: &World) -> Option<DeliveryControl> {
    world.shard.view_queue(b"q").unwrap().limited_by
}

#[test]
fn late_timers_meet_a_high_rate_but_a_gap_or_a_restart_gives_no_burst() {
    let mut world = backlog(rate("20000/s"), 1000);
    let consume = Consume {
        no_ack: true,
        ..world.consume_of("q", "a")
    };
    assert_eq!(
        deliveries(&world.request(key(1, 1), Request::Consume(consume))),
        1
    );
    for milliseconds in [1, 2, 15, 3] {
        assert_eq!(
            deliveries(&world.tick(milliseconds)) as u64,
            20 * milliseconds
        );
    }
    assert_eq!(deliveries(&world.tick(3_600_000)), 1);
    world.restart();
    assert_eq!(deliveries(&world.consume(key(1, 1), "q", "a")), 0);
    assert_eq!(deliveries(&world.tick(1)), 20);
}

#[test]
fn a_rate_saves_up_no_deliveries_while_commits_have_stalled() {
    let mut world = backlog(rate("20/s"), 100);
    assert_eq!(deliveries(&world.consume(key(1, 1), "q", "a")), 1);
    world.shard.set_commits_stalled(true);
    for _ in 0..40 {
        assert_eq!(deliveries(&world.tick(50)), 0);
    }
    world.shard.set_commits_stalled(false);
    for _ in 0..3 {
        assert_eq!(deliveries(&world.tick(50)), 1);
    }
}

#[test]
fn the_rate_is_not_the_reason_for_the_backlog_of_a_slow_consumer() {
    let mut world = backlog(rate("10/s"), 5);
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "q", "a");
    world.ack(key(1, 1), 1);
    assert_eq!(deliveries(&world.tick(100)), 1);
    assert_eq!(limited_by(&world), Some(DeliveryControl::Rate));
    world.tick(300);
    assert_eq!(deliveries(&world.ack(key(1, 1), 2)), 1);
    assert_eq!(limited_by(&world), None);
}

#[test]
fn an_invalid_rate_is_refused_with_an_example() {
    for text in [
        "",
        "50",
        "0/s",
        "-1/s",
        "0.5/s",
        "5/d",
        "1000001/s",
        "18446744073709551615/s",
    ] {
        let seen = World::new().declare_with("q", true, rate(text));
        let [Seen::Refused(Refusal::InvalidArgument { reason, .. })] = seen.as_slice() else {
            panic!("{text}: {seen:?}");
        };
        assert!(reason.contains("50/s"), "{reason}");
    }
}

#[test]
fn acknowledging_a_basic_get_makes_room_for_a_consumer() {
    let mut world = backlog(arguments(&[("x-max-unacked", Value::U8(1))]), 5);
    world.get("q");
    assert_eq!(deliveries(&world.consume(key(1, 1), "q", "a")), 0);
    assert_eq!(limited_by(&world), Some(DeliveryControl::MaxUnacked));
    assert_eq!(deliveries(&world.acknowledge_each(key(1, 1), &[1])), 1);
}

#[test]
fn a_paused_auto_delete_queue_outlives_its_last_consumer() {
    let mut world = World::new();
    let declare = QueueDeclare {
        queue: name("q"),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: true,
        nowait: false,
        arguments: Table::empty(),
        entropy: 0,
    };
    world.request(key(1, 1), Request::QueueDeclare(declare));
    world.open(key(1, 2));
    world.consume(key(1, 2), "q", "a");
    world.set_paused("q", true);
    assert_eq!(world.publish("", "q", "kept"), []);
    world.execute(Command::ChannelClosed(key(1, 2)));
    world.set_paused("q", false);
    assert_eq!(world.drain("q"), ["kept"]);
}
