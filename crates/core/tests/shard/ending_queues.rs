//! A queue moves the dead letters that it has accepted before it is deleted, and accepts nothing meanwhile.

use menzil_core::{
    Command, DeadLetterWait, QueueDeclare, Refusal, Rejection, Request, ShardSettings,
};
use menzil_model::{DeliveryTag, Value};

use crate::support::{Seen, World, arguments, key};
use crate::waiting_letters::{REFUSES, RESTARTS};

#[test]
fn a_queue_expires_only_after_its_expired_messages_have_left() {
    let mut world = World::new();
    world.checks_each = false;
    world.declare("dead");
    let ttl = ("x-message-ttl", Value::I32(10));
    world.declare_dead_lettering("delay", "dead", &[ttl, ("x-expires", Value::I32(20))]);
    world.fill("", "delay", &vec![String::new(); 2000]);
    world.log.full = true;
    world.tick(5000);
    assert!(world.shard.view_queue(b"delay").is_some());
    world.log.full = false;
    world.tick(5000);
    world.tick_until_still();
    assert_eq!(world.ready("dead"), 2000);
    assert!(world.shard.view_queue(b"delay").is_none());
}

fn declare_self_deleting(exclusive: bool) -> Request {
    Request::QueueDeclare(QueueDeclare {
        queue: crate::support::name("work"),
        passive: false,
        durable: true,
        exclusive,
        auto_delete: !exclusive,
        nowait: false,
        arguments: arguments(&[
            ("x-dead-letter-exchange", Value::LongString(b"")),
            ("x-dead-letter-routing-key", Value::LongString(b"dead")),
            REFUSES,
        ]),
        entropy: 0,
    })
}

/// Rejects 1,000 messages of a queue that deletes itself. The connection closes, and another sends `next`,
/// before any read ends.
fn reject_and_disconnect(world: &mut World, exclusive: bool, next: Option<Request>) {
    let channel = key(2, 1);
    world.connect(2);
    world.open(channel);
    world.request(channel, declare_self_deleting(exclusive));
    world.fill("", "work", &vec![String::new(); 1000]);
    world.consume(channel, "work", "worker");
    let request = Request::Reject {
        delivery_tag: DeliveryTag(1000),
        multiple: true,
        requeue: false,
        method: Rejection::Nack,
    };
    let connection = channel.connection;
    let mut commands = vec![
        Command::Request { channel, request },
        Command::ConnectionClosed { connection },
    ];
    let channel = key(1, 1);
    commands.extend(next.map(|request| Command::Request { channel, request }));
    let mut effects = Vec::new();
    for command in commands {
        world
            .shard
            .execute(world.now, command, &mut world.log, &mut effects);
    }
    world.answered(effects);
    world.tick_until_still();
}

#[test]
fn a_new_declaration_keeps_an_auto_delete_queue_that_is_moving_its_dead_letters() {
    let mut world = World::with(ShardSettings {
        credit_bytes: 1 << 30,
        ..ShardSettings::default()
    });
    world.checks_each = false;
    world.declare("dead");
    reject_and_disconnect(&mut world, false, Some(declare_self_deleting(false)));
    assert_eq!(world.ready("dead"), 1000);
    assert!(world.shard.view_queue(b"work").is_some());
}

#[test]
fn a_queue_that_deletes_itself_first_moves_its_dead_letters_or_counts_them() {
    for exclusive in [false, true] {
        let mut world = World::with(ShardSettings {
            credit_bytes: 1 << 30,
            ..ShardSettings::default()
        });
        world.checks_each = false;
        let length = ("x-max-length", Value::I32(1600));
        world.declare_with("dead", true, arguments(&[length, REFUSES]));
        reject_and_disconnect(&mut world, exclusive, None);
        assert_eq!(world.ready("dead"), 1000);
        reject_and_disconnect(&mut world, exclusive, None);
        assert_eq!(world.shard.view_queue(b"work").is_none(), exclusive);
        let mut moved_count = world.drain("dead").len() as u64;
        world.tick(5000);
        moved_count += world.ready("dead");
        let dropped_count = if exclusive { 400 } else { 0 };
        assert_eq!(moved_count, 2000 - dropped_count);
        assert_eq!(world.shard.counters().dead_letters_dropped, dropped_count);
        assert!(world.shard.view_queue(b"work").is_none());
    }
}

#[test]
fn a_deletion_and_a_new_declaration_wait_for_the_messages_that_were_rejected() {
    let mut world = World::new();
    world.declare("dead");
    world.declare_dead_lettering("work", "dead", &[]);
    world.publish_each("work", &["1", "2", "kept"]);
    let tags = [(); 2].map(|()| world.take("work", false).unwrap().0);
    let channel = key(1, 1);
    let rejections = tags.map(|tag| Request::Reject {
        delivery_tag: DeliveryTag(tag),
        multiple: false,
        requeue: false,
        method: Rejection::Reject,
    });
    let delete = Request::QueueDelete {
        queue: crate::support::name("work"),
        if_unused: true,
        if_empty: false,
        nowait: false,
    };
    let mut commands: Vec<_> = rejections
        .into_iter()
        .chain([delete])
        .map(|request| Command::Request { channel, request })
        .collect();
    // This declaration differs from the queue's, so it succeeds only after the deletion.
    world.connect(2);
    world.open(key(2, 1));
    commands.push(Command::Request {
        channel: key(2, 1),
        request: declare_self_deleting(false),
    });
    let mut effects = Vec::new();
    for command in commands {
        world
            .shard
            .execute(world.now, command, &mut world.log, &mut effects);
    }
    assert!(world.shard.has_waiting_request(channel.connection));
    let replies = crate::support::seen(&world.answered(effects));
    assert_eq!(replies.len(), 2, "{replies:?}");
    world.publish("", "work", "new");
    assert_eq!(world.drain("work"), ["new"]);
    assert_eq!(world.drain("dead"), ["1", "2"]);
}

#[test]
fn an_ending_queue_accepts_no_messages_until_it_is_declared_again() {
    let mut world = World::with(ShardSettings {
        credit_bytes: 1 << 30,
        ..ShardSettings::default()
    });
    world.checks_each = false;
    let length = ("x-max-length", Value::I32(600));
    world.declare_with("dead", true, arguments(&[length, REFUSES]));
    reject_and_disconnect(&mut world, false, None);
    world.publish("", "work", "unroutable");
    assert_eq!(world.ready("work"), 0);
    world.open(key(1, 2));
    let mut passive = declare_self_deleting(false);
    if let Request::QueueDeclare(declare) = &mut passive {
        declare.passive = true;
    }
    let replies = world.request(key(1, 2), passive);
    assert!(matches!(replies[..], [Seen::Refused(Refusal::NotFound(_))]));

    world.request(key(1, 1), declare_self_deleting(false));
    world.publish("", "work", "kept");
    assert_eq!(world.drain("dead").len(), 1000);
    world.tick(5000);
    assert_eq!(world.drain("work"), ["kept"]);
}

#[test]
fn an_expired_queue_accepts_no_messages_until_it_is_used_again() {
    let mut world = World::new();
    let length = ("x-max-length", Value::I32(0));
    world.declare_with("dead", true, arguments(&[length, REFUSES]));
    let expires = ("x-expires", Value::I32(1000));
    world.declare_dead_lettering("work", "dead", &[expires, REFUSES]);
    world.publish("", "work", "rejected");
    let (tag, _) = world.take("work", false).unwrap();
    world.reject(key(1, 1), tag);
    world.tick(1000);
    world.publish("", "work", "unroutable");
    world.restart();
    world.publish("", "work", "unroutable");
    assert_eq!(world.ready("work"), 0);

    assert!(world.take("work", true).is_none());
    world.publish("", "work", "kept");
    assert_eq!(world.ready("work"), 1);
}

#[test]
fn a_restart_continues_a_deletion_unless_it_was_cancelled() {
    for (how, is_cancelled) in RESTARTS
        .into_iter()
        .flat_map(|how| [(how, false), (how, true)])
    {
        let mut world = World::with(ShardSettings {
            credit_bytes: 1 << 30,
            ..ShardSettings::default()
        });
        world.checks_each = false;
        let length = ("x-max-length", Value::I32(600));
        world.declare_with("dead", true, arguments(&[length, REFUSES]));
        reject_and_disconnect(&mut world, false, None);
        if is_cancelled {
            world.request(key(1, 1), declare_self_deleting(false));
        }
        world.restart_by(how);
        world.publish("", "work", "new");
        assert_eq!(world.ready("work"), u64::from(is_cancelled), "{how:?}");
        let wait = world.shard.view_queue(b"work").unwrap().dead_letter_wait;
        assert_eq!(wait == Some(DeadLetterWait::Deletion), !is_cancelled);
        assert_eq!(world.drain("dead").len(), 1000);
        assert_eq!(world.shard.view_queue(b"work").is_some(), is_cancelled);
    }
}

#[test]
fn an_auto_delete_queue_also_waits_for_expired_messages_that_are_not_pending_yet() {
    let mut world = World::new();
    world.checks_each = false;
    world.declare("dead");
    let mut request = declare_self_deleting(false);
    if let Request::QueueDeclare(declare) = &mut request {
        declare.arguments = arguments(&[
            ("x-dead-letter-exchange", Value::LongString(b"")),
            ("x-dead-letter-routing-key", Value::LongString(b"dead")),
            ("x-message-ttl", Value::I32(10)),
        ]);
    }
    world.request(key(1, 1), request);
    world.fill("", "work", &vec![String::new(); 2000]);
    world.now += 20;
    world.connect(2);
    world.open(key(2, 1));
    let consume = Request::Consume(world.consume_of("work", "worker"));
    let connection = key(2, 1).connection;
    let mut effects = Vec::new();
    for command in [
        Command::Request {
            channel: key(2, 1),
            request: consume,
        },
        Command::ConnectionClosed { connection },
    ] {
        world
            .shard
            .execute(world.now, command, &mut world.log, &mut effects);
    }
    world.answered(effects);
    world.tick_until_still();
    assert_eq!(world.ready("dead"), 2000);
    assert!(world.shard.view_queue(b"work").is_none());
}
