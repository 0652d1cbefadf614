//! Many offline MQTT sessions, which are blocked as one backlog.

use menzil_model::Table;

use super::{KIB, LOW_DISK, blocked, review, world_with};
use crate::blocked_routes::is_blocked;
use crate::sessions::{Clients, clean, lasting};

const GROUP: &str = "a group of offline MQTT sessions";
const PUBLISHER: u64 = 50;
const SESSION_COUNT: u64 = 3000;

/// Each session subscribes to its own number and to `all`. The session `other` has only its own topic.
fn offline_fleet() -> Clients {
    let mut clients = Clients {
        world: world_with(&[], LOW_DISK),
    };
    for number in 0..=SESSION_COUNT {
        let is_other = number == SESSION_COUNT;
        let name = if is_other {
            "other".to_owned()
        } else {
            number.to_string()
        };
        let client = 100 + number;
        clients.connect_as(client, &name, lasting());
        clients.subscribe(client, &name, 1);
        if !is_other {
            clients.subscribe(client, "all", 1);
        }
        clients.leave(client, false);
    }
    clients.connect(PUBLISHER, clean());
    clients
}

fn is_topic_blocked(clients: &mut Clients, topic: &str) -> bool {
    is_blocked(&mut clients.world, "amq.topic", topic, &Table::empty())
}

#[test]
fn a_broadcast_is_blocked_without_a_block_for_each_session() {
    let mut clients = offline_fleet();
    clients.publish(PUBLISHER, 1, "all", "x");
    clients.publish(PUBLISHER, 1, "other", "x");
    let count = (2..100).find(|_| {
        clients.publish(PUBLISHER, 1, "all", "x");
        review(&mut clients.world).blocked_count > 0
    });
    assert!(matches!(count, Some(18..=24)), "{count:?}");
    assert!(review(&mut clients.world).blocked_count <= 1001);
    assert!(blocked(&mut clients.world).contains(&GROUP.to_owned()));
    assert!(is_topic_blocked(&mut clients, "2999"));
    assert!(!is_topic_blocked(&mut clients, "other"));

    clients.pass(2_000_000);
    for _ in 0..SESSION_COUNT {
        clients.pass(1);
    }
    assert!(blocked(&mut clients.world).is_empty());
}

#[test]
fn messages_for_single_sessions_block_the_group() {
    let mut clients = offline_fleet();
    for number in 0..SESSION_COUNT {
        let bytes = if number < 1000 { 1 } else { KIB };
        clients.publish(PUBLISHER, 1, &number.to_string(), &"x".repeat(bytes));
    }
    assert_eq!(blocked(&mut clients.world), [GROUP]);
    assert!(is_topic_blocked(&mut clients, "2999"));
    assert!(!is_topic_blocked(&mut clients, "0"));
}

#[test]
fn a_flood_into_one_member_blocks_only_that_session() {
    let mut clients = offline_fleet();
    clients.publish(PUBLISHER, 1, "all", "x");
    for _ in 0..300 {
        clients.publish(PUBLISHER, 1, "2999", &"x".repeat(4 * KIB));
    }
    assert_eq!(blocked(&mut clients.world), ["MQTT session '2999'"]);
    assert!(!is_topic_blocked(&mut clients, "2998"));
}
