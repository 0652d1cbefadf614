//! Transient queues and sessions on the next leader.

use menzil_core::{
    Command, Consume, Effect, QueueDeclare, Refusal, Request, SessionOutput, SessionRequest,
};
use menzil_model::{ConnectionId, Table};

use super::{
    abandon, client, copy_of, declare_exclusive, describe, fail_over, follower_of, has_queue,
    leader, promote, publish_transient, register, resume, transient_queue,
};
use crate::sessions::{Clients, clean, lasting, lines};
use crate::support::{Seen, World, key, name};

fn declare_auto_delete(world: &mut World, queue: &str) {
    let declare = QueueDeclare {
        auto_delete: true,
        ..transient_queue(queue)
    };
    world.request(key(1, 1), Request::QueueDeclare(declare));
}

#[test]
fn an_exclusive_queue_returns_only_for_an_owner_with_a_record() {
    let mut world = leader();
    for number in [2, 3] {
        world.connect(number);
        world.open(key(number, 1));
        declare_exclusive(&mut world, key(number, 1), &format!("of {number}"));
    }
    register(&mut world, 2);
    declare_exclusive(&mut world, key(1, 1), "of 1");
    world.bind("of 1", "amq.fanout", "");
    let state = describe(&world, 1);
    let id = world.shard.topology().queue(b"of 1");
    fail_over(&mut world);
    assert_eq!(world.shard.topology().queue(b"of 1"), id);
    assert!(!has_queue(&world, "of 3"));

    resume(&mut world, 1, &state, true);
    world.publish("amq.fanout", "", "routed");
    assert_eq!(world.drain("of 1"), ["routed"]);
    let locked = Seen::Refused(Refusal::Locked(name("of 2")));
    assert_eq!(declare_exclusive(&mut world, key(1, 1), "of 2"), [locked]);
    abandon(&mut world, 2);
    assert!(!has_queue(&world, "of 2"));
    fail_over(&mut world);
    assert!(has_queue(&world, "of 1") && !has_queue(&world, "of 2"));
    assert_eq!(world.shard.pending_clients().len(), 1);
}

#[test]
fn an_auto_delete_queue_waits_for_its_consumers_until_no_client_is_pending() {
    let mut world = leader();
    world.connect(2);
    register(&mut world, 2);
    world.open(key(2, 1));
    for queue in ["returns", "leaves", "unused"] {
        declare_auto_delete(&mut world, queue);
    }
    world.consume(key(1, 1), "returns", "a");
    world.consume(key(2, 1), "leaves", "b");
    let state = describe(&world, 1);
    fail_over(&mut world);
    resume(&mut world, 1, &state, true);
    assert!(has_queue(&world, "leaves"));
    abandon(&mut world, 2);
    let found = ["returns", "leaves", "unused"].map(|queue| has_queue(&world, queue));
    assert_eq!(found, [true, false, true]);
}

#[test]
fn a_paused_transient_queue_stays_paused_and_outlives_its_consumers() {
    let mut world = leader();
    declare_auto_delete(&mut world, "q");
    world.consume(key(1, 1), "q", "a");
    world.set_paused("q", true);
    let mut copy = copy_of(&world.shard, &world.settings);
    copy.keep_transient_state();
    world.shard = promote(copy, &mut world.log, world.now);
    assert!(world.shard.view_queue(b"q").unwrap().is_paused);
    fail_over(&mut world);
    abandon(&mut world, 1);
    assert!(world.shard.view_queue(b"q").unwrap().is_paused);
}

#[test]
fn an_auto_delete_queue_waits_for_a_consume_that_is_sent_again() {
    let mut world = leader();
    for queue in ["returns", "leaves"] {
        declare_auto_delete(&mut world, queue);
        world.consume(key(1, 1), queue, queue);
    }
    let mut state = describe(&world, 1);
    state.channels[0].consumers.clear();
    state.channels[0].resent_requests = 1;
    fail_over(&mut world);
    resume(&mut world, 1, &state, true);
    world.pass_time(1000);
    world.consume(key(1, 1), "returns", "");
    world.pass_time(0);
    assert!(has_queue(&world, "returns") && !has_queue(&world, "leaves"));
}

#[test]
fn many_unclaimed_queues_are_deleted_in_several_batches() {
    let mut world = leader();
    world.checks_each = false;
    let queues: Vec<_> = (0..150).map(|number| format!("q{number}")).collect();
    for queue in &queues {
        declare_auto_delete(&mut world, queue);
        world.consume(key(1, 1), queue, queue);
    }
    let left = |world: &World| queues.iter().filter(|one| has_queue(world, one)).count();
    fail_over(&mut world);
    world.pass_time(0);
    assert_eq!(left(&world), 150);
    abandon(&mut world, 1);
    assert!((1..150).contains(&left(&world)));
    world.pass_time(0);
    assert_eq!(left(&world), 0);
}

#[test]
fn a_replica_that_has_had_no_leader_drops_everything_for_all_replicas() {
    let mut world = leader();
    world.declare_with("transient", false, Table::empty());
    let id = world.shard.topology().queue(b"transient");
    world.shard = promote(follower_of(&world), &mut world.log, world.now);
    assert!(!has_queue(&world, "transient"));
    fail_over(&mut world);
    assert!(!has_queue(&world, "transient"));
    assert_eq!(world.shard.pending_clients(), []);
    world.connect(1);
    world.open(key(1, 1));
    world.declare("later");
    assert!(world.shard.topology().queue(b"later") > id);
}

#[test]
fn a_shard_that_stops_being_resumable_leaves_nothing_to_its_successor() {
    let mut world = leader();
    world.declare_with("transient", false, Table::empty());
    world.shard.set_resumable(false);
    world.shard.finish(&mut world.log);
    fail_over(&mut world);
    assert!(!has_queue(&world, "transient"));
    assert_eq!(world.shard.pending_clients(), []);
}

#[test]
fn only_a_leader_that_queued_a_transient_message_may_have_lost_one() {
    type Action = fn(&mut World);
    let cases: [(Action, bool); 5] = [
        (|world| drop(world.publish("", "q", "stored")), false),
        (
            |world| drop(publish_transient(world, "none", "lost")),
            false,
        ),
        (|world| drop(publish_transient(world, "q", "queued")), true),
        (|world| drop(world.publish("", "transient", "queued")), true),
        (|world| drop(world.publish("amq.fanout", "", "both")), true),
    ];
    for (publish, is_lost) in cases {
        let mut world = leader();
        world.declare("q");
        world.declare_with("transient", false, Table::empty());
        world.bind("q", "amq.fanout", "");
        world.bind("transient", "amq.fanout", "");
        world.publish("", "q", "caches the route");
        publish(&mut world);
        fail_over(&mut world);
        assert_eq!(world.shard.may_have_lost_transient_messages(), is_lost);
        fail_over(&mut world);
        assert!(!world.shard.may_have_lost_transient_messages());
    }
}

#[test]
fn a_resumable_no_ack_consumer_may_lose_persistent_messages() {
    let mut world = leader();
    world.declare("q");
    let consume = Consume {
        no_ack: true,
        ..world.consume_of("q", "tag")
    };
    world.request(key(1, 1), Request::Consume(consume));
    let state = describe(&world, 1);
    for _ in 0..2 {
        world.publish("", "q", "stored");
        fail_over(&mut world);
        assert!(world.shard.may_have_lost_transient_messages());
        resume(&mut world, 1, &state, true);
    }
}

#[test]
fn a_loss_is_assumed_without_a_table_except_at_the_first_start_of_a_cluster() {
    let mut single = World::new();
    let first = promote(follower_of(&single), &mut single.log.clone(), single.now);
    assert!(!first.may_have_lost_transient_messages());
    fail_over(&mut single);
    assert!(single.shard.may_have_lost_transient_messages());

    let mut world = leader();
    world.log.full = true;
    world.declare_with("transient", false, Table::empty());
    let restarted = copy_of(&world.shard, &world.settings);
    assert!(promote(restarted, &mut world.log, world.now).may_have_lost_transient_messages());
}

#[test]
fn a_clean_session_and_its_will_wait_for_their_client() {
    for is_from_checkpoint in [false, true] {
        let mut clients = Clients { world: leader() };
        clients.connect(2, clean().will("gone", 0));
        register(&mut clients.world, 2);
        clients.subscribe(2, "news", 1);
        clients.connect(3, lasting());
        clients.subscribe(3, "news", 1);
        clients.subscribe(3, "gone", 1);
        clients.connect(4, clean());
        clients.publish(4, 1, "news", "old");
        let world = &mut clients.world;
        let mut shard = if is_from_checkpoint {
            copy_of(&world.shard, &world.settings)
        } else {
            follower_of(world)
        };
        shard.keep_transient_state();
        world.shard = promote(shard, &mut world.log, world.now);
        world.pass_time(10_000);
        let sessions = world.shard.view_sessions(0).unwrap();
        assert_eq!(sessions.len(), 2);
        let of_2 = sessions.iter().find(|one| one.expiry == 0).unwrap();
        assert_eq!((of_2.subscriptions, of_2.ready), (1, 0));

        assert_eq!(clients.connect(3, lasting()).len(), 2);
        let effects = abandon(&mut clients.world, 2);
        assert_eq!(lines(&effects), ["3: copy q1 #2 gone will"]);
        fail_over(&mut clients.world);
        assert_eq!(clients.world.shard.view_sessions(0).unwrap().len(), 1);
    }
}

#[test]
fn a_will_is_not_delivered_while_a_next_leader_could_resume_its_client() {
    for (qos, is_abandoned) in [(0, false), (1, false), (0, true), (1, true)] {
        let mut clients = Clients { world: leader() };
        clients.connect(2, clean().will("gone", 0));
        register(&mut clients.world, 2);
        if is_abandoned {
            fail_over(&mut clients.world);
        }
        clients.connect(3, clean());
        clients.subscribe(3, "gone", qos);
        let world = &mut clients.world;
        let effects = if is_abandoned {
            abandon(world, 2)
        } else {
            let with_will = true;
            let expiry = None;
            world.execute(Command::Session {
                connection: ConnectionId(2),
                request: SessionRequest::Leave { with_will, expiry },
            })
        };
        let [
            Effect::Session {
                after,
                output: SessionOutput::Copy(_),
                ..
            },
        ] = effects.as_slice()
        else {
            panic!("{effects:?}");
        };
        assert!(*after > 0, "{qos} {is_abandoned}");
        world.log.records.truncate(*after as usize);
        fail_over(world);
        let pending = world.shard.pending_clients();
        assert!(pending.iter().all(|(id, _)| *id != client(2)));
    }
}

#[test]
fn a_shared_message_that_is_settled_before_it_is_sent_may_be_lost() {
    for (qos, is_lost) in [(1, false), (2, true)] {
        let mut clients = Clients { world: leader() };
        clients.connect(2, lasting());
        clients.subscribe(2, "$share/g/t", 2);
        clients.leave(2, false);
        clients.connect(3, lasting());
        clients.publish(3, qos, "t", "stored");
        clients.connect(4, clean());
        let seen = clients.subscribe_as(4, "$share/g/t", 2, 0);
        assert!(seen.iter().any(|line| line.ends_with("stored")), "{seen:?}");
        let world = &mut clients.world;
        fail_over(world);
        assert_eq!(world.shard.may_have_lost_transient_messages(), is_lost);
    }
}

#[test]
fn a_pending_mqtt_client_may_lose_its_resent_qos_0_publishes() {
    let mut clients = Clients { world: leader() };
    clients.connect(2, lasting());
    let world = &mut clients.world;
    register(world, 2);
    fail_over(world);
    assert!(world.shard.may_have_lost_transient_messages());
    abandon(world, 2);
    fail_over(world);
    assert!(!world.shard.may_have_lost_transient_messages());
}
