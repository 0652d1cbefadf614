//! A link that reconnects after a planned change of leader stores no message twice.

use menzil_core::forwarding::{ARGUMENT, Identify, MessageId, RESENT};
use menzil_core::{Consume, Effect, Output, Request};
use menzil_model::{Properties, Value};

use super::leader;
use super::leader::{Leader, consume, declare, publish};
use super::workload::bind;
use crate::support::{arguments, delivered, seen};

/// Moves the shard without its connections, and opens connection 2.
fn move_and_reconnect(leader: &mut Leader) {
    leader.copy_part(true).unwrap();
    leader.move_with(&[], false);
    leader.connect(2, 1);
}

fn message(exchange: &str, body: &str, delivery_mode: u8) -> Request {
    let properties = Properties {
        delivery_mode: Some(delivery_mode),
        ..Properties::default()
    };
    publish(exchange, "q", body, &properties)
}

#[test]
fn a_destination_recognizes_resent_messages() {
    let forward = |leader: &mut Leader, connection, ids: &[u64]| {
        let identify = Identify {
            link: 7,
            prefetch: 10,
            ids: ids.to_vec(),
        };
        leader.request((connection, 1), Request::Identify(identify));
        for (body, mode) in [("a", 1), ("b", 2), ("c", 1)].into_iter().take(ids.len()) {
            leader.request((connection, 1), message("", body, mode));
        }
    };
    let mut leader = leader();
    leader.request((1, 1), Request::QueueDeclare(declare("q", true, &[])));
    forward(&mut leader, 1, &[2, 4]);
    move_and_reconnect(&mut leader);
    forward(&mut leader, 2, &[2, 4, 6].map(|id| id | RESENT));
    let effects = leader.request((2, 1), Request::Consume(consume("q", "c")));
    assert_eq!(
        seen(&effects)[1..],
        [
            delivered(1, "a", false),
            delivered(2, "b", false),
            delivered(3, "c", false)
        ]
    );
}

#[test]
fn a_source_keeps_the_identifiers_of_its_messages() {
    let mut leader = leader();
    for (queue, durable) in [("durable", true), ("transient", false)] {
        leader.request((1, 1), Request::QueueDeclare(declare(queue, durable, &[])));
        leader.request((1, 1), bind(queue, "amq.fanout", "q"));
    }
    for mode in [1, 2] {
        leader.request((1, 1), message("amq.fanout", "a", mode));
    }
    let before = consume_ids(&mut leader, 1);
    assert_eq!(before.len(), 4);
    move_and_reconnect(&mut leader);
    assert_eq!(consume_ids(&mut leader, 2), before);
}

fn consume_ids(leader: &mut Leader, connection: u64) -> Vec<MessageId> {
    let mut ids = Vec::new();
    for queue in ["durable", "transient"] {
        let link = Consume {
            arguments: arguments(&[(ARGUMENT, Value::LongString(b"link"))]),
            ..consume(queue, queue)
        };
        for effect in leader.request((connection, 1), Request::Consume(link)) {
            if let Effect::Channel {
                output: Output::Deliver { consumer_tag, .. },
                ..
            } = effect
            {
                ids.extend(MessageId::of_tag(consumer_tag.as_bytes()));
            }
        }
    }
    ids
}
