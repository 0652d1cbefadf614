//! After any history, a promoted replica has the leader's topology and its clients' counts.

use std::collections::BTreeSet;

use menzil_core::{ExchangeBind, ExchangeDeclare, QueueBind, QueueDeclare, Request, Shard};
use menzil_model::{Name, Table, Value};
use proptest::prelude::*;

use super::{copy_of, describe, fail_over, follower_of, leader, promote, resume, transient_queue};
use crate::replication::seeded;
use crate::support::{Seen, World, arguments, key, name};

fn request_of(world: &World, (kind, a, b, flags): (u8, u8, u8, u8)) -> Request {
    let queue = name(&format!("q{a}"));
    let [exchange, other] = [b, a].map(|number| name(&format!("x{number}")));
    let [durable, auto_delete, exclusive] = [1, 2, 4].map(|bit| flags & bit != 0);
    let mut fields = [("a", Value::I32(1)), ("b", Value::I32(2))];
    fields.rotate_left(durable.into());
    let routing_key = Name::empty();
    let nowait = false;
    let fields = arguments(&fields);
    match kind {
        0 | 1 => Request::QueueDeclare(QueueDeclare {
            queue,
            durable,
            auto_delete,
            exclusive,
            ..transient_queue("")
        }),
        2 | 3 => Request::ExchangeDeclare(ExchangeDeclare {
            exchange,
            kind: name("fanout"),
            passive: false,
            durable,
            auto_delete,
            internal: false,
            nowait,
            arguments: Table::empty(),
        }),
        4..=7 => [Request::QueueBind, Request::QueueUnbind][usize::from(kind == 7)](QueueBind {
            queue,
            exchange,
            routing_key,
            nowait,
            arguments: fields,
        }),
        8 | 9 => {
            [Request::ExchangeBind, Request::ExchangeUnbind][usize::from(exclusive)](ExchangeBind {
                destination: other,
                source: exchange,
                routing_key,
                nowait,
                arguments: fields,
            })
        }
        10 => Request::QueueDelete {
            queue,
            if_unused: false,
            if_empty: false,
            nowait,
        },
        11 => Request::ExchangeDelete {
            exchange,
            if_unused: false,
            nowait,
        },
        _ => world.publish_request_to(&queue.to_string(), "message"),
    }
}

fn objects_of(shard: &Shard) -> BTreeSet<String> {
    let topology = shard.topology();
    let mut all: BTreeSet<_> = topology.queues().map(|one| format!("{one:?}")).collect();
    for exchange in topology.exchanges() {
        all.insert(format!("{exchange:?}"));
        let bindings = topology.ranked_bindings_from(exchange.id);
        all.extend(bindings.map(|(_, binding)| format!("{binding:?}")));
    }
    all
}

proptest! {
    #![proptest_config(seeded(64))]

    #[test]
    fn replicas_have_the_objects_and_counts_of_their_leader(
        steps in prop::collection::vec((0..17_u8, 0..3_u8, 0..3_u8, 0..8_u8), 1..80),
    ) {
        let mut world = leader();
        let (mut opening, mut publishes, mut requests) = (1, 0, 0);
        for step in steps {
            if step.0 == 15 {
                // The table is dropped, and later written anew.
                world.shard.set_resumable(!world.shard.is_resumable());
                world.shard.finish(&mut world.log);
                continue;
            }
            if step.0 == 16 && world.shard.is_resumable() {
                let (state, before) = (describe(&world, 1), objects_of(&world.shard));
                fail_over(&mut world);
                resume(&mut world, 1, &state, true);
                prop_assert_eq!(objects_of(&world.shard), before);
                continue;
            }
            let request = request_of(&world, step);
            let is_publish = matches!(request, Request::Publish(_));
            if matches!(world.request(key(1, 1), request).as_slice(), [Seen::Refused(_)]) {
                world.open(key(1, 1));
                (opening, publishes, requests) = (opening + 1, 0, 0);
            } else if is_publish {
                publishes += 1;
            } else {
                requests += 1;
            }
        }
        world.shard.set_resumable(true);
        world.shard.finish(&mut world.log);
        let follower = follower_of(&world);
        let copies = [&follower, &world.shard].map(|one| copy_of(one, &world.settings));
        for mut replica in copies.into_iter().chain([follower]) {
            replica.keep_transient_state();
            let promoted = promote(replica, &mut world.log.clone(), world.now);
            prop_assert_eq!(objects_of(&promoted), objects_of(&world.shard));
            let one = promoted.pending_clients().remove(0).1.channels.remove(0);
            let counts = (one.open_ordinal, one.publishes, one.requests);
            prop_assert_eq!(counts, (opening, publishes, requests));
        }
    }
}
