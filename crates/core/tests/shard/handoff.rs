//! Planned changes of leader: what the successor keeps, and what it does with a wrong handoff.

mod leader;
mod links;
mod workload;

use std::sync::Arc;

use menzil_core::{
    Command, Consume, Effect, ExchangeDeclare, Handoff, HandoffCopy, HandoffDecoder, Log as _,
    QueueDeclare, Request, SessionOpen, SessionRequest, ShardSettings, TopicPublish, TopicRights,
    forwarding,
};
use menzil_model::fact::SessionChange;
use menzil_model::{Fact, Properties, QueueId, Table, Value};

use crate::pager::paging_scratch;
use crate::sessions::lines;
use crate::support::{arguments, delivered, name, seen};
use leader::{CHUNK_BYTES, Leader, consume, declare, publish, session, subscribe, topic_publish};
use workload::{Workload, bind, will};

/// `HANDOFF_SEED=N cargo test -p menzil-core --test shard cannot_tell` runs only that seed.
#[test]
fn clients_cannot_tell_that_their_shard_has_moved() {
    let only = std::env::var("HANDOFF_SEED")
        .ok()
        .map(|seed| seed.parse::<u64>().unwrap());
    for seed in only.map_or(0..5, |seed| seed..seed + 1) {
        let mut workload = Workload::new(seed);
        for _ in 0..400 {
            workload.step();
        }
        let leader = &mut workload.moved;
        assert!(leader.offset > 0 && workload.deliveries > 0, "seed {seed}");
        leader.check();
        // Whichever connections stay behind, the successor is consistent.
        let mut some = leader.connections.clone();
        some.retain(|connection| (connection + seed).is_multiple_of(2));
        leader.move_with(&some, false);
        leader.check();
    }
}

fn leader() -> Leader {
    let mut leader = Leader::new(ShardSettings {
        chunk_bytes: CHUNK_BYTES,
        scratch: Some(paging_scratch()),
        ..ShardSettings::default()
    });
    leader.connect(1, 1);
    leader
}

fn send(leader: &mut Leader, queue: &str, body: &str, delivery_mode: u8) -> Vec<Effect> {
    let properties = Properties {
        delivery_mode: Some(delivery_mode),
        ..Properties::default()
    };
    leader.request((1, 1), publish("", queue, body, &properties))
}

#[test]
fn a_connection_that_stays_behind_is_treated_as_after_a_crash() {
    let mut leader = leader();
    leader.connect(2, 1);
    leader.request((1, 1), Request::QueueDeclare(declare("q", true, &[])));
    let own = QueueDeclare {
        exclusive: true,
        ..declare("own", false, &[])
    };
    leader.request((2, 1), Request::QueueDeclare(own));
    leader.request((2, 1), Request::Consume(consume("q", "stays")));
    for (queue, body, mode) in [("q", "a", 2), ("q", "b", 1), ("own", "c", 1)] {
        send(&mut leader, queue, body, mode);
    }
    leader.request((1, 1), Request::Consume(consume("q", "moves")));
    let effects = leader.move_with(&[1], false);
    assert_eq!(
        seen(&effects),
        [delivered(1, "a", true), delivered(2, "b", true)]
    );
    let pending = leader.shard.pending_clients();
    assert_eq!(
        pending
            .iter()
            .map(|(one, _)| one.number)
            .collect::<Vec<_>>(),
        [2]
    );
    assert_eq!(leader.shard.view_queue(b"own").unwrap().ready, 1);
}

#[test]
fn the_queues_of_a_connection_without_a_record_end_with_it() {
    let mut leader = leader();
    leader.execute(Command::ConnectionOpened {
        connection: leader.id(2),
        user: name("guest"),
        cancel_notify: true,
    });
    leader.execute(Command::ChannelOpened(leader.key((2, 1))));
    for (queue, exclusive) in [("own", true), ("used", false)] {
        let declare = QueueDeclare {
            exclusive,
            auto_delete: !exclusive,
            ..declare(queue, false, &[])
        };
        leader.request((2, 1), Request::QueueDeclare(declare));
        leader.request((2, 1), Request::Consume(consume(queue, queue)));
        assert_eq!(seen(&send(&mut leader, queue, "a", 1)).len(), 1);
    }
    for moved in [&[1, 2][..], &[2]] {
        let handoff = Handoff::decode(&leader.export(moved)).unwrap();
        let (successor, result) = leader.successor(handoff, false);
        assert_eq!(result, Ok(()));
        assert!(successor.shard.view_queue(b"own").is_none());
        assert_eq!(successor.shard.view_queue(b"used").is_some(), moved == [2]);
    }
}

/// Returns a leader whose queue `q` has this many transient messages, which are paged out.
fn leader_with_backlog(count: usize) -> Leader {
    let mut leader = leader();
    let fields = [("x-queue-mode", Value::LongString(b"lazy"))];
    leader.request((1, 1), Request::QueueDeclare(declare("q", true, &fields)));
    for number in 0..count {
        send(&mut leader, "q", &format!("{number:400}"), 1);
    }
    leader
}

#[test]
fn an_unreadable_message_is_the_only_one_that_an_export_loses() {
    let mut leader = leader_with_backlog(5);
    let ids = [leader.id(1)];
    let mut export = leader.shard.export_handoff(&ids, &mut leader.log);
    let mut read: Vec<_> = export
        .pending_disk_reads()
        .iter()
        .map(|one| (one.sequence, leader.log.message(one, None)))
        .collect();
    read.last_mut().unwrap().1 = None;
    assert_eq!(export.remove_unreadable(&mut read), 1);
    let handoff = Handoff::decode(&export.encode(read).unwrap()).unwrap();
    let (successor, result) = leader.successor(handoff, false);
    assert_eq!(result, Ok(()));
    assert_eq!(successor.shard.view_queue(b"q").unwrap().ready, 4);
}

#[test]
fn a_copied_backlog_is_not_sent_again_with_the_export() {
    let mut leader = leader_with_backlog(3_000);
    let mut decoder = HandoffDecoder::default();
    let mut copied_bytes = 0;
    while let Some(part) = leader.copy_part(true).unwrap() {
        decoder.add_part(&part).unwrap();
        copied_bytes += part.len();
    }
    send(&mut leader, "q", "late", 1);
    let remainder = leader.export(&[1]).split_off(copied_bytes);
    assert!(remainder.len() < 400, "{} bytes", remainder.len());
    let (successor, result) = leader.successor(decoder.finish(&remainder).unwrap(), false);
    assert_eq!(result, Ok(()));
    assert_eq!(successor.shard.count_transient_messages(usize::MAX), 3_001);
}

#[test]
fn the_export_carries_what_exceeds_the_limit_of_the_copy() {
    let mut leader = leader_with_backlog(10);
    leader.copy = Some(HandoffCopy::new(1_000));
    assert!(leader.copy_part(true).unwrap().unwrap().len() < 1_500);
    assert_eq!(leader.copy_part(true), Ok(None));
    leader.move_with(&[1], false);
    assert_eq!(leader.shard.count_transient_messages(usize::MAX), 10);
}

#[test]
fn the_copy_ends_once_publishers_have_filled_the_shard_beyond_its_limit() {
    let mut leader = leader_with_backlog(3_000);
    leader.copy = Some(HandoffCopy::new(4 << 20));
    assert!(leader.copy_part(true).unwrap().is_some());
    for number in 0..150 {
        send(&mut leader, "q", &format!("{number:60000}"), 1);
    }
    assert!(leader.copy_part(true).unwrap().is_none());
    leader.move_with(&[1], false);
    assert_eq!(leader.shard.count_transient_messages(usize::MAX), 3_150);
}

#[test]
fn a_failed_read_ends_the_copy_and_never_becomes_an_empty_message() {
    let mut leader = leader_with_backlog(2);
    leader.copy_part(false).unwrap();
    assert!(leader.copy_part(false).is_err());
    leader.move_with(&[1], false);
    let effects = leader.request((1, 1), Request::Consume(consume("q", "c")));
    assert_eq!(
        seen(&effects)[2],
        delivered(2, &format!("{:400}", 1), false)
    );
}

#[test]
fn a_large_requeue_is_completed_before_the_move() {
    let mut leader = leader();
    leader.request((1, 1), Request::QueueDeclare(declare("q", true, &[])));
    leader.request((1, 1), Request::Consume(consume("q", "c")));
    let bodies: Vec<String> = (0..4_200).map(|number| number.to_string()).collect();
    for (body, mode) in bodies.iter().zip([1, 2].into_iter().cycle()) {
        send(&mut leader, "q", body, mode);
    }
    let recover = Command::Request {
        channel: leader.key((1, 1)),
        request: Request::Recover {
            requeue: true,
            reply: false,
        },
    };
    let mut effects = Vec::new();
    leader
        .shard
        .execute(leader.now, recover, &mut leader.log, &mut effects);
    assert!(effects.is_empty());
    let expected: Vec<_> = (4_201..)
        .zip(&bodies)
        .map(|(tag, body)| delivered(tag, body, true))
        .collect();
    assert_eq!(seen(&leader.move_with(&[1], false)), expected);
}

#[test]
fn a_message_in_several_queues_is_sent_once() {
    for mode in ["default", "lazy"] {
        let mut leader = leader();
        let exchange = ExchangeDeclare {
            exchange: name("all"),
            kind: name("fanout"),
            passive: false,
            durable: false,
            auto_delete: false,
            internal: false,
            nowait: false,
            arguments: Table::empty(),
        };
        leader.request((1, 1), Request::ExchangeDeclare(exchange));
        for queue in ["a", "b", "c"] {
            let fields = [("x-queue-mode", Value::LongString(mode.as_bytes()))];
            leader.request(
                (1, 1),
                Request::QueueDeclare(declare(queue, false, &fields)),
            );
            leader.request((1, 1), bind(queue, "all", ""));
            send(&mut leader, queue, "first", 1);
        }
        let body = "x".repeat(10_000);
        leader.request((1, 1), publish("all", "", &body, &Properties::default()));
        assert!(leader.shard.handoff_bytes(u64::MAX) > 10_000);
        assert!(leader.shard.handoff_bytes(0) < 10_000);
        let export = leader.shard.export_handoff(&[], &mut leader.log);
        assert_eq!(
            export.pending_disk_reads().len(),
            if mode == "lazy" { 3 } else { 0 }
        );
        assert_eq!(export.encode(Vec::new()).is_err(), mode == "lazy");
        assert!(leader.export(&[1]).len() < 12_000);
        leader.move_with(&[1], false);
        let effects = leader.request((1, 1), Request::Consume(consume("c", "c")));
        assert_eq!(seen(&effects)[2], delivered(2, &body, false));
    }
}

#[test]
fn a_session_keeps_its_backlog_its_permissions_and_its_will() {
    let mut leader = Leader::new(ShardSettings {
        credit_bytes: 1,
        ..ShardSettings::default()
    });
    let rights = TopicRights {
        read: vec!["t/open".into()],
        write: vec!["#".into()],
        ..TopicRights::default()
    };
    let open = SessionOpen {
        rights: Some(Arc::new(rights)),
        ..session("slow", 0)
    };
    leader.open_session(1, open);
    leader.session(1, subscribe("t/#", 0, 0));
    let open = SessionOpen {
        will: Some(Box::new(will("t/open"))),
        ..session("source", 0)
    };
    leader.open_session(2, open);
    for body in ["a", "b"] {
        leader.publish_topic(2, &topic_publish("t/open", body));
    }
    let backlog_bytes = leader.shard.qos0_bytes();
    let handoff = Handoff::decode(&leader.export(&[1, 2])).unwrap();
    let (mut leader, result) = leader.successor(handoff, false);
    assert_eq!(result, Ok(()));
    assert!(backlog_bytes > 0 && leader.shard.qos0_bytes() == backlog_bytes);
    assert!(leader.settle(Vec::new()).is_empty());
    let secret = TopicPublish {
        qos: 1,
        packet_id: 1,
        ..topic_publish("t/secret", "c")
    };
    assert_eq!(
        lines(&leader.publish_topic(2, &secret)),
        ["100002: puback 1 no match"]
    );
    let connection = leader.id(1);
    let bytes = 1 << 20;
    let drained = Command::Drained { connection, bytes };
    assert_eq!(
        lines(&leader.execute(drained.clone())),
        ["100001: copy q0 #0 t/open b"]
    );
    assert!(leader.execute(drained).is_empty());
    let leave = SessionRequest::Leave {
        with_will: true,
        expiry: None,
    };
    assert_eq!(
        lines(&leader.session(2, leave)),
        ["100001: copy q0 #0 t/open will"]
    );
}

#[test]
fn a_parked_request_and_a_shovel_do_not_move() {
    let mut leader = leader();
    leader.connect(2, 1);
    leader.connect(3, 1);
    leader.request((1, 1), Request::QueueDeclare(declare("q", true, &[])));
    leader.request((1, 1), Request::QueueDeclare(declare("source", true, &[])));
    let shovel = Consume {
        arguments: arguments(&[(forwarding::ARGUMENT, Value::LongString(b"shovel"))]),
        ..consume("source", "shovel")
    };
    leader.request((2, 1), Request::Consume(shovel));
    send(&mut leader, "q", "a", 2);
    send(&mut leader, "q", "b", 2);
    for _ in 0..2 {
        let request = Request::Get {
            queue: name("q"),
            no_ack: true,
        };
        let get = Command::Request {
            channel: leader.key((3, 1)),
            request,
        };
        leader
            .shard
            .execute(leader.now, get, &mut leader.log, &mut Vec::new());
    }
    let ids = [1, 2, 3, 4].map(|connection| leader.id(connection));
    let expected = [
        None,
        Some("it belongs to a shovel or a federation link"),
        Some("a request is in progress"),
        Some("it is closing"),
    ];
    assert_eq!(ids.map(|id| leader.shard.move_blocker(id)), expected);
    let export = leader.shard.export_handoff(&ids, &mut leader.log);
    assert_eq!(export.connections(), [ids[0]]);
}

#[test]
fn a_clean_session_that_only_the_successor_has_does_not_prevent_a_move() {
    for durable in [false, true] {
        let mut leader = leader();
        let handoff = Handoff::decode(&leader.export(&[1])).unwrap();
        let change = SessionChange::Opened {
            client_id: "leftover".into(),
            user: name("guest"),
            durable,
        };
        let session = QueueId(1000);
        leader.log.append(&Fact::Session { session, change }, 0);
        let (mut successor, result) = leader.successor(handoff, false);
        assert_eq!(result.is_err(), durable);
        successor.give_credit();
        // Its expiry interval is 0.
        assert!(successor.shard.view_session(b"leftover").is_none());
    }
}

#[test]
fn a_handoff_for_another_log_is_refused() {
    let mut leader = leader();
    leader.request((1, 1), Request::QueueDeclare(declare("q", true, &[])));
    leader.request((1, 1), Request::Consume(consume("q", "c")));
    send(&mut leader, "q", "a", 2);
    send(&mut leader, "q", "b", 1);
    let handoff = Handoff::decode(&leader.export(&[1])).unwrap();
    leader.request(
        (1, 1),
        Request::Ack {
            delivery_tag: menzil_model::DeliveryTag(1),
            multiple: false,
        },
    );
    let (successor, result) = leader.successor(handoff, false);
    assert!(
        result
            .unwrap_err()
            .ends_with("the durable entries of a queue differ")
    );
    let queue = successor.shard.view_queue(b"q").unwrap();
    assert_eq!((queue.ready, queue.unsettled, queue.consumers), (0, 0, 0));
    assert_eq!(successor.shard.pending_clients().len(), 1);
    assert!(successor.shard.may_have_lost_transient_messages());
}

/// [`Leader::successor`] checks the invariants, whether or not the import succeeds.
#[test]
fn a_damaged_handoff_leaves_a_consistent_shard() {
    let mut leader = leader();
    leader.request((1, 1), Request::QueueDeclare(declare("q", true, &[])));
    leader.request((1, 1), Request::Consume(consume("q", "c")));
    send(&mut leader, "q", "a", 2);
    send(&mut leader, "q", "b", 1);
    leader.open_session(2, session("m", 10));
    leader.session(2, subscribe("$share/g/t", 1, 0));
    let publish = TopicPublish {
        qos: 2,
        packet_id: 1,
        ..topic_publish("t", "c")
    };
    leader.publish_topic(2, &publish);
    let bytes = leader.export(&[1, 2]);
    let mut refused = 0;
    for at in 0..bytes.len() {
        assert!(Handoff::decode(&bytes[..at]).is_err());
        for mask in [1, 2, 32] {
            let mut damaged = bytes.clone();
            damaged[at] ^= mask;
            if let Ok(handoff) = Handoff::decode(&damaged) {
                let (mut successor, result) = leader.successor(handoff, false);
                refused += usize::from(result.is_err());
                successor.give_credit();
                successor.check();
            }
        }
    }
    assert!(refused > 0);
}
