//! Tests of publishing and delivery.

use menzil_mqtt::codec::{Ack, Packet, PacketId, Property, PropertyId, Qos, ReasonCode};
use menzil_mqtt::{CloseReason, Denied, MqttConfig};

use crate::client::{Clients, ConnectOptions, v4, v5};

fn no_reason_strings() -> MqttConfig {
    MqttConfig {
        reason_strings: false,
        ..MqttConfig::default()
    }
}

fn clients_with(change: impl FnOnce(&mut MqttConfig)) -> Clients {
    let mut config = no_reason_strings();
    change(&mut config);
    Clients::with(config)
}

#[test]
fn message_is_delivered_with_the_lower_qos_and_its_properties() {
    let mut clients = Clients::with(no_reason_strings());
    let from = clients.connect(&v5("from"));
    let to = clients.connect(&v5("to"));
    let id = Property::Variable(PropertyId::SubscriptionIdentifier, 9);
    let received = clients.subscribe_with(to, &["t/+"], 1, &[id]);
    assert_eq!(received, ["SUBACK [01]"]);
    let user = |value: &'static [u8]| Property::User { name: b"n", value };
    let received = clients.publish_with(
        from,
        2,
        5,
        "t/1",
        "body",
        &[
            Property::Flag(PropertyId::PayloadFormatIndicator, true),
            user(b"1"),
            Property::Long(PropertyId::MessageExpiryInterval, 60),
            Property::Text(PropertyId::ResponseTopic, b"r"),
            Property::Binary(PropertyId::CorrelationData, b"d"),
            user(b"1"),
            Property::Text(PropertyId::ContentType, b"c"),
        ],
    );
    assert_eq!(received, ["PUBREC 5"]);
    assert_eq!(clients.ack(from, Packet::PubRel, 5), ["PUBCOMP 5"]);
    assert_eq!(
        clients.take_packets(to),
        [
            "PUBLISH q1 #1 [t/1] body, Subscription Identifier 9, Payload Format Indicator 1, \
          User Property n:1, Response Topic r, Correlation Data d, User Property n:1, \
          Content Type c, Message Expiry Interval 60"
        ]
    );
    assert!(clients.ack(to, Packet::PubAck, 1).is_empty());
    // A 3.1.1 client receives the message without properties.
    let older = clients.connect(&v4("older"));
    clients.subscribe(older, &["t/+"], 2);
    let format = Property::Flag(PropertyId::PayloadFormatIndicator, true);
    clients.publish_with(from, 0, 0, "t/2", "b", &[format]);
    assert_eq!(clients.take_packets(older), ["PUBLISH q0 #0 [t/2] b"]);
}

#[test]
fn mqtt_5_reports_no_subscribers_and_unknown_packet_identifiers() {
    let mut clients = Clients::with(no_reason_strings());
    let new = clients.connect(&v5("new"));
    let old = clients.connect(&v4("old"));
    assert_eq!(clients.publish(new, 1, 1, "t", ""), ["PUBACK 1 10"]);
    assert_eq!(clients.publish(new, 2, 2, "t", ""), ["PUBREC 2 10"]);
    assert_eq!(clients.ack(new, Packet::PubRel, 2), ["PUBCOMP 2"]);
    assert_eq!(clients.ack(new, Packet::PubRel, 2), ["PUBCOMP 2 92"]);
    assert_eq!(clients.ack(new, Packet::PubRec, 3), ["PUBREL 3 92"]);
    assert_eq!(clients.publish(old, 1, 1, "t", ""), ["PUBACK 1"]);
    assert_eq!(clients.publish(old, 2, 2, "t", ""), ["PUBREC 2"]);
    assert_eq!(clients.ack(old, Packet::PubRel, 7), ["PUBCOMP 7"]);
    assert_eq!(clients.ack(old, Packet::PubRec, 3), ["PUBREL 3"]);
    for peer in [new, old] {
        for packet in [Packet::PubAck, Packet::PubComp] {
            assert!(clients.ack(peer, packet, 9).is_empty());
        }
    }
    let received = clients.unsubscribe(new, &["a"]);
    assert_eq!(received, ["UNSUBACK [11]"]);
    assert_eq!(clients.unsubscribe(old, &["a"]), ["UNSUBACK []"]);
}

#[test]
fn qos_2_message_is_delivered_once() {
    let mut clients = Clients::with(no_reason_strings());
    let from = clients.connect(&v5("from"));
    let to = clients.connect(&v5("to"));
    clients.subscribe(to, &["t"], 2);
    assert_eq!(clients.publish(from, 2, 1, "t", "a"), ["PUBREC 1"]);
    assert_eq!(clients.publish(from, 2, 1, "t", "a"), ["PUBREC 1"], "again");
    assert_eq!(clients.take_packets(to), ["PUBLISH q2 #1 [t] a"]);
    assert_eq!(clients.ack(to, Packet::PubRec, 1), ["PUBREL 1"]);
    assert!(clients.ack(to, Packet::PubComp, 1).is_empty());
    assert_eq!(clients.ack(from, Packet::PubRel, 1), ["PUBCOMP 1"]);
    // A failing PUBREC from the subscriber ends the exchange.
    clients.publish(from, 2, 1, "t", "b");
    assert_eq!(clients.take_packets(to), ["PUBLISH q2 #2 [t] b"]);
    let refusal = Ack {
        reason: ReasonCode::NotAuthorized,
        ..Ack::success(PacketId::new(2).unwrap())
    };
    assert!(clients.packet(to, &Packet::PubRec(refusal)).is_empty());
}

#[test]
fn wrong_acknowledgement_type_closes_the_connection() {
    for (qos, packet) in [
        (1, Packet::PubRec as fn(_) -> _),
        (1, Packet::PubComp),
        (2, Packet::PubAck),
        (2, Packet::PubComp),
    ] {
        let mut clients = Clients::with(no_reason_strings());
        let from = clients.connect(&v5("from"));
        let to = clients.connect(&v5("to"));
        clients.subscribe(to, &["t"], 2);
        clients.publish(from, qos, 1, "t", "a");
        clients.take_packets(to);
        assert_eq!(clients.ack(to, packet, 1), ["DISCONNECT 82", "closed"]);
    }
}

#[test]
fn client_topic_aliases_last_for_one_connection() {
    let mut clients = Clients::with(no_reason_strings());
    let to = clients.connect(&v5("to"));
    clients.subscribe(to, &["#"], 0);
    let alias = |number| Property::Short(PropertyId::TopicAlias, number);
    let publish = |clients: &mut Clients, peer, topic, number| {
        clients.publish_with(peer, 0, 0, topic, "b", &[alias(number)])
    };
    let from = clients.connect(&v5("from"));
    for (topic, number) in [("a", 1), ("", 1), ("b", 10), ("c", 1), ("", 1), ("", 10)] {
        assert!(publish(&mut clients, from, topic, number).is_empty());
    }
    let topics = ["a", "a", "b", "c", "c", "b"];
    let expected = topics.map(|topic| format!("PUBLISH q0 #0 [{topic}] b"));
    assert_eq!(clients.take_packets(to), expected);
    let received = publish(&mut clients, from, "a", 11);
    assert_eq!(received, ["DISCONNECT 94", "closed"], "exceeds the maximum");
    let from = clients.connect(&v5("from"));
    let received = publish(&mut clients, from, "", 1);
    assert_eq!(
        received,
        ["DISCONNECT 82", "closed"],
        "the alias belonged to the previous connection"
    );
    let from = clients.connect(&v5("from"));
    let received = publish(&mut clients, from, "a", 0);
    assert_eq!(received, ["DISCONNECT 94", "closed"]);
}

#[test]
fn server_uses_topic_aliases_if_the_client_allows_them() {
    let mut clients = Clients::with(no_reason_strings());
    let from = clients.connect(&v5("from"));
    let few = Property::Short(PropertyId::TopicAliasMaximum, 2);
    let to = clients.connect(&v5("to").with(few));
    clients.subscribe(to, &["#"], 1);
    for topic in [
        "topic/a", "topic/a", "topic/b", "topic/a", "topic/c", "topic/b", "ab",
    ] {
        clients.publish(from, 0, 0, topic, "x");
    }
    clients.publish(from, 1, 1, "topic/b", "x");
    assert_eq!(
        clients.take_packets(to),
        [
            "PUBLISH q0 #0 [topic/a] x, Topic Alias 1",
            "PUBLISH q0 #0 [] x, Topic Alias 1",
            "PUBLISH q0 #0 [topic/b] x, Topic Alias 2",
            "PUBLISH q0 #0 [] x, Topic Alias 1",
            "PUBLISH q0 #0 [topic/c] x, Topic Alias 2",
            "PUBLISH q0 #0 [topic/b] x, Topic Alias 1",
            "PUBLISH q0 #0 [ab] x",
            "PUBLISH q1 #1 [] x, Topic Alias 1",
        ]
    );
}

#[test]
fn message_over_the_maximum_packet_size_of_the_client_is_skipped() {
    let mut clients = Clients::with(no_reason_strings());
    let from = clients.connect(&v5("from"));
    let limits = v5("to")
        .with(Property::Long(PropertyId::MaximumPacketSize, 40))
        .with(Property::Short(PropertyId::ReceiveMaximum, 1))
        .with(Property::Short(PropertyId::TopicAliasMaximum, 1));
    let to = clients.connect(&limits);
    clients.subscribe(to, &["topic/#"], 2);
    let long = "x".repeat(40);
    for qos in 0..3 {
        clients.publish(from, qos, 1, "topic/a", &long);
        clients.ack(from, Packet::PubRel, 1);
    }
    assert!(clients.take_packets(to).is_empty());
    for qos in [1, 2] {
        clients.publish(from, qos, 1, "topic/a", "y");
        clients.ack(from, Packet::PubRel, 1);
    }
    assert_eq!(
        clients.take_packets(to),
        ["PUBLISH q1 #3 [topic/a] y, Topic Alias 1"],
        "delivery continues, and the unsent alias is set again"
    );
    let received = clients.ack(to, Packet::PubAck, 3);
    assert_eq!(received, ["PUBLISH q2 #4 [] y, Topic Alias 1"]);
}

#[test]
fn deliveries_respect_the_receive_maximum_of_the_client() {
    let mut clients = Clients::with(no_reason_strings());
    let from = clients.connect(&v5("from"));
    let to = clients.connect(&v5("to").with(Property::Short(PropertyId::ReceiveMaximum, 2)));
    clients.subscribe(to, &["t"], 2);
    for (qos, body) in [(1, "a"), (2, "b"), (1, "c"), (0, "d")] {
        clients.publish(from, qos, 1, "t", body);
        clients.ack(from, Packet::PubRel, 1);
    }
    // QoS 0 is not counted (MQTT 5.0 §4.9).
    assert_eq!(
        clients.take_packets(to),
        [
            "PUBLISH q1 #1 [t] a",
            "PUBLISH q2 #2 [t] b",
            "PUBLISH q0 #0 [t] d"
        ]
    );
    assert_eq!(clients.ack(to, Packet::PubRec, 2), ["PUBREL 2"]);
    let received = clients.ack(to, Packet::PubAck, 1);
    assert_eq!(received, ["PUBLISH q1 #3 [t] c"]);
}

#[test]
fn client_exceeding_the_receive_maximum_is_disconnected() {
    let mut clients = clients_with(|config| config.receive_max = 2);
    let peer = clients.connect(&v5("c"));
    for round in 0..5 {
        let packet_id = round + 1;
        clients.publish(peer, 2, packet_id, "t", "");
        clients.publish(peer, 1, 100, "t", "");
        let received = clients.ack(peer, Packet::PubRel, packet_id);
        assert_eq!(received, [format!("PUBCOMP {packet_id}")]);
    }
    clients.publish(peer, 2, 1, "t", "");
    clients.publish(peer, 2, 2, "t", "");
    let received = clients.publish(peer, 2, 3, "t", "");
    assert_eq!(received, ["DISCONNECT 93", "closed"]);
    // The limit also applies to QoS 1 messages that wait for a commit.
    let to = clients.connect(&v5("to").persistent());
    clients.subscribe(to, &["t"], 1);
    let peer = clients.connect(&v5("c"));
    clients.broker.commits = false;
    assert!(clients.publish(peer, 1, 1, "t", "").is_empty());
    assert!(clients.publish(peer, 1, 2, "t", "").is_empty());
    assert_eq!(clients.publish(peer, 1, 3, "t", ""), ["closed"]);
    clients.broker.commit();
    let received = clients.take_packets(peer);
    assert_eq!(
        received,
        ["PUBACK 1", "PUBACK 2", "DISCONNECT 93", "closed"]
    );
}

#[test]
fn unauthorized_publish_is_never_acknowledged_as_successful() {
    let mut clients = Clients::new();
    let to = clients.connect(&v5("to"));
    clients.subscribe(to, &["#"], 2);
    let from = clients.connect(&v5("from"));
    let why = "Reason String the client may not publish to this topic";
    let acked = |name: &str| format!("{name} 1 87, {why}");
    for topic in ["forbidden/t", "$SYS/t"] {
        assert!(clients.publish(from, 0, 0, topic, "").is_empty());
        assert_eq!(clients.publish(from, 1, 1, topic, ""), [acked("PUBACK")]);
        assert_eq!(clients.publish(from, 2, 1, topic, ""), [acked("PUBREC")]);
    }
    assert_eq!(clients.broker.peers[&from].denied, 6);
    let plain = v5("plain").with(Property::Flag(PropertyId::RequestProblemInformation, false));
    let from = clients.connect(&plain);
    let received = clients.publish(from, 1, 1, "forbidden", "");
    assert_eq!(received, ["PUBACK 1 87"]);
    let from = clients.connect(&v4("older"));
    let received = clients.publish(from, 1, 1, "forbidden", "");
    assert_eq!(received, ["closed"]);
    assert_eq!(
        clients.broker.peers[&from].closed,
        Some(CloseReason::Denied)
    );
    assert!(clients.take_packets(to).is_empty());

    let mut clients = clients_with(|config| config.denied_before_5 = Denied::Silent);
    let from = clients.connect(&v4("older"));
    assert!(clients.publish(from, 1, 1, "forbidden", "").is_empty());
    assert_eq!(clients.publish(from, 1, 1, "t", ""), ["PUBACK 1"]);
}

#[test]
fn publish_to_a_full_disk_is_never_acknowledged_as_successful() {
    let mut clients = clients_with(|config| config.refused_before_5 = Denied::Silent);
    let to = clients.connect(&v5("to").persistent());
    clients.subscribe(to, &["t"], 1);
    let new = clients.connect(&v5("new"));
    let old = clients.connect(&v4("old"));
    clients.broker.fill_disk(true);
    assert_eq!(clients.publish(new, 1, 1, "t", ""), ["PUBACK 1 97"]);
    assert_eq!(clients.publish(new, 2, 1, "t", ""), ["PUBREC 1 97"]);
    assert!(clients.publish(old, 1, 1, "t", "").is_empty());
    clients.broker.fill_disk(false);
    assert_eq!(clients.publish(old, 1, 1, "t", ""), ["PUBACK 1"]);

    let mut clients = Clients::with(no_reason_strings());
    let to = clients.connect(&v5("to").persistent());
    clients.subscribe(to, &["t"], 1);
    let old = clients.connect(&v4("old"));
    clients.broker.fill_disk(true);
    assert_eq!(clients.publish(old, 1, 1, "t", ""), ["closed"]);
}

#[test]
fn disabled_features_and_oversized_messages_are_refused() {
    let mut clients = clients_with(|config| {
        config.qos_max = Qos::AtLeastOnce;
        config.retain_available = false;
        config.shared_available = false;
        config.wildcard_available = false;
        config.subscription_ids_available = false;
        config.message_bytes_max = 10;
        config.packet_bytes_max = 100;
    });
    let peer = clients.connect(&v5("c"));
    let received = clients.publish(peer, 2, 1, "t", "");
    assert_eq!(received, ["DISCONNECT 9B", "closed"]);
    let peer = clients.connect(&v5("c"));
    let received = clients.send(peer, b"\x31\x04\x00\x01t\x00");
    assert_eq!(received, ["DISCONNECT 9A", "closed"]);
    let peer = clients.connect(&v5("c"));
    let received = clients.publish(peer, 0, 0, "t", "eleven bytes");
    assert_eq!(received, ["DISCONNECT 95", "closed"]);
    let peer = clients.connect(&v5("c"));
    let received = clients.publish(peer, 0, 0, "t", &"x".repeat(100));
    assert_eq!(received, ["DISCONNECT 95", "closed"]);
    let peer = clients.connect(&v5("c"));
    let filters = ["$share/g/t", "+", "forbidden", "t"];
    let received = clients.subscribe(peer, &filters, 2);
    assert_eq!(received, ["SUBACK [9E, A2, 87, 01]"]);
    let id = Property::Variable(PropertyId::SubscriptionIdentifier, 1);
    let received = clients.subscribe_with(peer, &["t"], 0, &[id]);
    assert_eq!(received, ["SUBACK [A1]"]);
    let older = clients.connect(&v4("d"));
    let received = clients.subscribe(older, &filters, 2);
    assert_eq!(received, ["SUBACK [80, 80, 80, 01]"]);
    let received = clients.publish(older, 2, 1, "t", "");
    assert_eq!(received, ["closed"]);
}

#[test]
fn subscription_identifier_in_a_client_publish_is_rejected_by_default() {
    let id = [Property::Variable(PropertyId::SubscriptionIdentifier, 1)];
    let mut clients = Clients::with(no_reason_strings());
    let peer = clients.connect(&v5("c"));
    let received = clients.publish_with(peer, 0, 0, "t", "", &id);
    assert_eq!(received, ["DISCONNECT 82", "closed"]);
    let mut clients = clients_with(|config| config.lets_subscription_ids_pass = true);
    let peer = clients.connect(&v5("c"));
    clients.subscribe(peer, &["t"], 0);
    let received = clients.publish_with(peer, 0, 0, "t", "", &id);
    assert_eq!(received, ["PUBLISH q0 #0 [t] "]);
}

#[test]
fn invalid_utf8_payload_is_refused_if_validation_is_enabled() {
    let utf8_indicator = [Property::Flag(PropertyId::PayloadFormatIndicator, true)];
    let mut clients = clients_with(|config| config.checks_payload_format = true);
    let peer = clients.connect(&v5("c"));
    clients.subscribe(peer, &["t"], 0);
    let received = clients.publish_with(peer, 0, 0, "t", "ü", &utf8_indicator);
    assert_eq!(
        received,
        ["PUBLISH q0 #0 [t] ü, Payload Format Indicator 1"]
    );
    let packet = b"\x32\x08\x00\x01t\x00\x01\x02\x01\x01\xFF";
    let packet = [&[packet[0], 9], &packet[2..]].concat();
    assert_eq!(clients.send(peer, &packet), ["PUBACK 1 99"]);
}

#[test]
fn responses_wait_for_their_commit_and_keep_their_order() {
    let mut clients = Clients::with(no_reason_strings());
    clients.broker.commits = false;
    let options = v5("c").persistent();
    let (peer, received) = clients.send_connect(&options);
    assert!(received.is_empty(), "CONNACK waits for the session");
    assert!(clients.packet(peer, &Packet::PingReq).is_empty());
    assert!(clients.subscribe(peer, &["t"], 2).is_empty());
    assert!(clients.publish(peer, 0, 0, "t", "0").is_empty());
    clients.broker.commit();
    let mut received = clients.take_packets(peer);
    assert!(received[0].starts_with("CONNACK"), "{received:?}");
    received.remove(0);
    assert!(received.contains(&"PINGRESP".to_owned()));
    let at = |what: &str| received.iter().position(|line| line.starts_with(what));
    assert!(
        at("SUBACK").is_some() && at("PUBLISH q0").is_some(),
        "{received:?}"
    );

    // A QoS 1 delivery may precede the commit; the journal record notes that it was sent.
    let received = clients.publish(peer, 1, 1, "t", "1");
    assert_eq!(received, ["PUBLISH q1 #1 [t] 1"]);
    // A QoS 2 delivery waits, or a crash could give its packet identifier to another message.
    let received = clients.publish(peer, 2, 2, "t", "2");
    assert!(received.is_empty(), "{received:?}");
    // This message has no subscribers, but its PUBACK still waits for the earlier ones.
    assert!(clients.publish(peer, 1, 3, "other", "3").is_empty());
    assert_eq!(clients.packet(peer, &Packet::PingReq), ["PINGRESP"]);
    clients.broker.commit();
    let mut received = clients.take_packets(peer);
    let copy = received
        .iter()
        .position(|line| line == "PUBLISH q2 #2 [t] 2");
    received.remove(copy.unwrap());
    assert_eq!(received, ["PUBACK 1", "PUBREC 2", "PUBACK 3 10"]);
    assert!(
        clients.ack(peer, Packet::PubRec, 2).is_empty(),
        "PUBREL also waits for the commit"
    );
    clients.broker.commit();
    assert_eq!(clients.take_packets(peer), ["PUBREL 2"]);
}

#[test]
fn disconnect_follows_the_pending_acknowledgements() {
    let mut clients = Clients::with(no_reason_strings());
    let peer = clients.connect(&v5("c").persistent());
    clients.subscribe(peer, &["t"], 1);
    clients.broker.commits = false;
    let received = clients.publish(peer, 1, 1, "t", "1");
    assert_eq!(received, ["PUBLISH q1 #1 [t] 1"]);
    let received = clients.send(peer, &[0xD0, 0]);
    assert_eq!(received, ["closed"]);
    clients.broker.commit();
    let received = clients.take_packets(peer);
    assert_eq!(received, ["PUBACK 1", "DISCONNECT 82", "closed"]);
    clients.broker.commits = true;
    let (again, received) = clients.send_connect(&v5("c").persistent());
    assert!(
        received[0].starts_with("CONNACK 00 present"),
        "{received:?}"
    );
    assert_eq!(received[1..], ["PUBLISH q1 #1 [t] 1 dup"]);
    clients.broker.drop_socket(again);
    let older = ConnectOptions {
        clean: false,
        ..v4("c")
    };
    let (_, received) = clients.send_connect(&older);
    assert_eq!(received, ["CONNACK 00 present", "PUBLISH q1 #1 [t] 1 dup"]);
}

#[test]
fn large_message_is_delivered_intact_for_any_split() {
    let mut clients = clients_with(|config| config.chunk_bytes = 1000);
    let from = clients.connect(&v5("from"));
    let to = clients.connect(&v5("to").persistent());
    clients.subscribe(to, &["t"], 1);
    let body = "01234567890123456789012345678901234".repeat(100);
    for size in [1, 7, 999, 1000, 1001, 5000] {
        let mut packet = vec![0x32, 0x80 + (3506 % 128) as u8, (3506 / 128) as u8];
        packet.extend_from_slice(b"\x00\x01t\x00\x01\x00");
        packet.extend_from_slice(body.as_bytes());
        for piece in packet.chunks(size) {
            let held = clients.broker.inbound(from).assembling_bytes();
            assert!(held <= 3500 + 300, "{held}");
            clients.broker.send(from, piece);
        }
        assert_eq!(clients.take_packets(from), ["PUBACK 1"]);
        let received = clients.take_packets(to);
        let [line] = received.as_slice() else {
            panic!("{received:?}");
        };
        assert!(line.ends_with(&format!("[t] {body}")), "{line}");
        let id = line.split_once('#').unwrap().1.split_once(' ').unwrap().0;
        clients.ack(to, Packet::PubAck, id.parse().unwrap());
    }
}

#[test]
fn rate_limit_delays_each_packet() {
    for (publishes, bytes) in [(2, 0), (0, 14)] {
        let mut clients = clients_with(|config| {
            config.publishes_per_second = publishes;
            config.bytes_per_second = bytes;
        });
        let from = clients.connect(&v4("from"));
        clients.broker.advance_clock(10_000);
        let packets = [1, 2, 3, 4].map(|id| [0x32, 5, 0, 1, b't', 0, id]);
        assert_eq!(clients.send(from, &packets.concat()).len(), 2);
        for next in ["PUBACK 3", "PUBACK 4"] {
            assert!(!clients.broker.inbound(from).wants_bytes());
            assert!(clients.send(from, &[]).is_empty());
            clients.broker.advance_clock(500);
            assert_eq!(clients.send(from, &[]), [next]);
        }
        assert!(clients.broker.inbound(from).wants_bytes());
    }
}
