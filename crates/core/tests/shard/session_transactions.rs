//! AMQP transactions and confirms for messages routed to MQTT sessions.

use menzil_core::{Command, Request, ShardSettings};

use crate::sessions::{Clients, clean, lasting, lines, publish_amqp};
use crate::support::key;

fn ask(clients: &mut Clients, request: Request) -> Vec<String> {
    let channel = key(1, 1);
    lines(&clients.world.execute(Command::Request { channel, request }))
}

#[test]
fn each_message_of_a_transaction_gets_its_own_packet_identifier() {
    for filter in ["t", "$share/g/t"] {
        let mut clients = Clients::new();
        clients.connect(2, lasting().receives(2));
        clients.subscribe(2, filter, 1);
        ask(&mut clients, Request::TxSelect);
        for body in ["a", "b", "c"] {
            assert!(publish_amqp(&mut clients, "t", body, None).is_empty());
        }
        let seen = ask(&mut clients, Request::TxCommit);
        assert_eq!(seen, ["2: copy q1 #1 t a", "2: copy q1 #2 t b"]);
        clients.world.restart();
        assert_eq!(
            clients.connect(102, lasting())[1..],
            [
                "102: copy q1 #1 t a dup",
                "102: copy q1 #2 t b dup",
                "102: copy q1 #3 t c"
            ]
        );
    }
}

#[test]
fn a_transaction_sets_retained_messages_with_its_commit() {
    for round in 0..2 {
        let mut clients = Clients::new();
        ask(&mut clients, Request::TxSelect);
        for (key, body) in [("a", "old"), ("b", "2"), ("c", "3"), ("a", "1"), ("c", "")] {
            publish_amqp(&mut clients, key, body, Some("x-mqtt-retain"));
        }
        assert_eq!(clients.world.shard.retained_count(), 0);
        ask(&mut clients, Request::TxCommit);
        clients.each_restart(round);
        clients.connect(2, clean());
        assert_eq!(
            clients.subscribe_as(2, "#", 1, 0)[1..],
            ["2: copy q1 #1 a 1 retain", "2: copy q1 #2 b 2 retain"]
        );
    }
}

#[test]
fn a_message_over_the_retained_limit_is_nacked() {
    let mut settings = ShardSettings::default();
    settings.sessions.retained_max = 1;
    let mut clients = Clients::with(settings);
    ask(&mut clients, Request::ConfirmSelect { nowait: true });
    publish_amqp(&mut clients, "a", "x", Some("x-mqtt-retain"));
    let seen = publish_amqp(&mut clients, "b", "x", Some("x-mqtt-retain"));
    assert_eq!(seen.last().unwrap(), "Nacked(2)");
}
