//! CONNECT, CONNACK and how connections end.

use menzil_mqtt::codec::{Packet, Property, PropertyId, Qos, ReasonCode, Version};
use menzil_mqtt::{CloseReason, MqttConfig};

use crate::client::{Clients, ConnectOptions, v4, v5};

fn plain() -> MqttConfig {
    MqttConfig {
        receive_max: u16::MAX,
        packet_bytes_max: u32::MAX,
        topic_alias_max: 0,
        reason_strings: false,
        ..MqttConfig::default()
    }
}

#[test]
fn connack_announces_only_non_default_limits() {
    assert_eq!(
        Clients::with(plain()).send_connect(&v5("c")).1,
        ["CONNACK 00"]
    );
    assert_eq!(
        Clients::new().send_connect(&v5("c")).1,
        ["CONNACK 00, Receive Maximum 1000, Maximum Packet Size 17825792, Topic Alias Maximum 10"]
    );
    assert_eq!(Clients::new().send_connect(&v4("c")).1, ["CONNACK 00"]);
    let limited = MqttConfig {
        qos_max: Qos::AtLeastOnce,
        retain_available: false,
        wildcard_available: false,
        subscription_ids_available: false,
        shared_available: false,
        keep_alive_max_s: 60,
        session_expiry_max_s: 500,
        ..plain()
    };
    assert_eq!(
        Clients::with(limited.clone())
            .send_connect(&v5("c").persistent())
            .1,
        [
            "CONNACK 00, Session Expiry Interval 500, Server Keep Alive 60, Maximum QoS 1, \
          Retain Available 0, Wildcard Subscription Available 0, \
          Subscription Identifier Available 0, Shared Subscription Available 0"
        ]
    );
    let no_2 = MqttConfig {
        qos_max: Qos::AtMostOnce,
        ..plain()
    };
    assert_eq!(
        Clients::with(no_2).send_connect(&v5("c")).1,
        ["CONNACK 00, Maximum QoS 0"]
    );
}

#[test]
fn client_identifier_is_assigned_if_the_version_allows_it() {
    let assigned = format!(
        "CONNACK 00, Assigned Client Identifier auto-{:032x}",
        7_u128
    );
    let mut clients = Clients::with(plain());
    assert_eq!(clients.send_connect(&v5("")).1, [assigned]);
    assert_eq!(clients.send_connect(&v4("")).1, ["CONNACK 00"]);
    let not_clean = ConnectOptions {
        clean: false,
        ..v4("")
    };
    assert_eq!(clients.send_connect(&not_clean).1, ["CONNACK 02", "closed"]);
    let oldest = ConnectOptions {
        version: Version::V3_1,
        ..v4("")
    };
    assert_eq!(clients.send_connect(&oldest).1, ["CONNACK 02", "closed"]);
    let mut clients = Clients::with(MqttConfig {
        assigns_client_ids: false,
        ..plain()
    });
    assert_eq!(clients.send_connect(&v5("")).1, ["CONNACK 85", "closed"]);
    let odd = ConnectOptions {
        client_id: "a/+/#/ü and more than 23 characters",
        ..v4("")
    };
    assert_eq!(clients.send_connect(&odd).1, ["CONNACK 00"]);
}

#[test]
fn unsupported_version_is_refused_in_the_format_of_the_client() {
    let config = MqttConfig {
        versions: vec![Version::V3_1],
        ..plain()
    };
    let mut clients = Clients::with(config);
    assert_eq!(clients.send_connect(&v5("c")).1, ["CONNACK 84", "closed"]);
    assert_eq!(clients.send_connect(&v4("c")).1, ["CONNACK 01", "closed"]);
    for bytes in [
        &b"\x10\x0C\x00\x04MQTX\x04\x02\x00\x00\x00\x00"[..],
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x30\x03\x00\x01t",
    ] {
        let peer = clients.connect(&ConnectOptions {
            version: Version::V3_1,
            ..v4("other")
        });
        clients.broker.drop_socket(peer);
        let peer = clients.broker.accept(&clients.config.clone());
        clients.broker.send(peer, bytes);
        assert_eq!(clients.broker.take(peer), b"");
        assert!(clients.broker.is_closed(peer));
    }
}

#[test]
fn incomplete_connect_times_out() {
    let mut clients = Clients::with(plain());
    let config = clients.config.clone();
    let peer = clients.broker.accept(&config);
    clients.broker.send(peer, b"\x10\x0C");
    clients.broker.advance_clock(9_999);
    assert!(!clients.broker.is_closed(peer));
    clients.broker.advance_clock(1);
    assert_eq!(
        clients.broker.peers[&peer].closed,
        Some(CloseReason::ConnectTimeout)
    );
    let in_time = clients.connect(&v5("c"));
    clients.broker.advance_clock(100_000);
    assert!(!clients.broker.is_closed(in_time));
}

#[test]
fn keep_alive_timeout_closes_the_connection_and_publishes_the_will() {
    let mut clients = Clients::with(plain());
    let other = clients.connect(&v5("other"));
    clients.subscribe(other, &["w"], 1);
    let options = ConnectOptions {
        keep_alive_s: 10,
        ..v5("c").will("w", "gone", 1)
    };
    let peer = clients.connect(&options);
    clients.broker.advance_clock(14_999);
    assert_eq!(clients.packet(peer, &Packet::PingReq), ["PINGRESP"]);
    clients.broker.advance_clock(14_999);
    assert!(clients.take_packets(peer).is_empty() && clients.take_packets(other).is_empty());
    clients.broker.advance_clock(1);
    assert_eq!(clients.take_packets(peer), ["DISCONNECT 8D", "closed"]);
    assert_eq!(clients.take_packets(other), ["PUBLISH q1 #1 [w] gone"]);
}

#[test]
fn server_overrides_the_keep_alive_only_in_mqtt_5() {
    let config = MqttConfig {
        keep_alive_max_s: 60,
        ..plain()
    };
    let mut clients = Clients::with(config);
    let with_keep_alive = |keep_alive_s, options| ConnectOptions {
        keep_alive_s,
        ..options
    };
    let overridden = ["CONNACK 00, Server Keep Alive 60"];
    assert_eq!(
        clients.send_connect(&with_keep_alive(0, v5("a"))).1,
        overridden
    );
    let (peer, received) = clients.send_connect(&with_keep_alive(61, v5("b")));
    assert_eq!(received, overridden);
    assert_eq!(
        clients.send_connect(&with_keep_alive(60, v5("c"))).1,
        ["CONNACK 00"]
    );
    let (older, received) = clients.send_connect(&with_keep_alive(100, v4("d")));
    assert_eq!(received, ["CONNACK 00"]);
    clients.broker.advance_clock(90_000);
    assert!(clients.broker.is_closed(peer));
    assert!(!clients.broker.is_closed(older));
    clients.broker.advance_clock(60_000);
    assert!(clients.broker.is_closed(older));
}

#[test]
fn second_connect_or_server_packet_closes_the_connection_and_publishes_the_will() {
    let mut clients = Clients::with(plain());
    let other = clients.connect(&v5("other"));
    clients.subscribe(other, &["w"], 1);
    let options = v5("c").will("w", "gone", 0);
    let peer = clients.connect(&options);
    let received = clients.send(peer, &options.encode());
    assert_eq!(received, ["DISCONNECT 82", "closed"]);
    assert_eq!(clients.take_packets(other), ["PUBLISH q0 #0 [w] gone"]);
    let peer = clients.connect(&options);
    assert_eq!(
        clients.send(peer, &[0xD0, 0]),
        ["DISCONNECT 82", "closed"],
        "a PINGRESP"
    );
    let older = clients.connect(&v4("d"));
    let received = clients.send(older, &v4("d").encode());
    assert_eq!(received, ["closed"]);
}

#[test]
fn reason_string_is_sent_if_it_fits() {
    let mut clients = Clients::new();
    let peer = clients.connect(&v5("c"));
    let received = clients.send(peer, &[0xD0, 0]);
    assert!(
        received[0].starts_with("DISCONNECT 82, Reason String PINGRESP"),
        "{received:?}"
    );
    let small = v5("d").with(Property::Long(PropertyId::MaximumPacketSize, 40));
    let peer = clients.connect(&small);
    let received = clients.send(peer, &[0xD0, 0]);
    assert_eq!(received, ["DISCONNECT 82", "closed"], "it does not fit");
}

#[test]
fn response_information_is_sent_on_request() {
    let mut clients = Clients::with(MqttConfig {
        response_information: Some("answers/".to_owned()),
        ..plain()
    });
    let asks = |is_requested| {
        v5("c").with(Property::Flag(
            PropertyId::RequestResponseInformation,
            is_requested,
        ))
    };
    assert_eq!(
        clients.send_connect(&asks(true)).1,
        ["CONNACK 00, Response Information answers/"]
    );
    assert_eq!(clients.send_connect(&asks(false)).1, ["CONNACK 00"]);
    assert_eq!(clients.send_connect(&v5("c")).1, ["CONNACK 00"]);
}

#[test]
fn will_is_published_unless_the_client_disconnects_normally() {
    let mut clients = Clients::with(plain());
    let other = clients.connect(&v5("other"));
    clients.subscribe(other, &["w"], 2);
    let mut ends = |reason: ReasonCode, options: ConnectOptions| {
        let peer = clients.connect(&options.will("w", "gone", 2));
        let received = clients.disconnect(peer, reason, &[]);
        assert_eq!(received, ["closed"]);
        assert_eq!(
            clients.broker.peers[&peer].closed,
            Some(CloseReason::Goodbye(reason))
        );
        clients.take_packets(other).len()
    };
    assert_eq!(ends(ReasonCode::Success, v5("c")), 0);
    assert_eq!(ends(ReasonCode::Success, v4("d")), 0);
    assert_eq!(ends(ReasonCode::DisconnectWithWill, v5("c")), 1);
    assert_eq!(ends(ReasonCode::Unspecified, v5("c")), 1);
}

#[test]
fn disconnect_cannot_raise_a_zero_session_expiry() {
    let mut clients = Clients::with(plain());
    let expiry = |seconds| Property::Long(PropertyId::SessionExpiryInterval, seconds);
    let peer = clients.connect(&v5("c"));
    let received = clients.disconnect(peer, ReasonCode::Success, &[expiry(1)]);
    assert_eq!(received, ["DISCONNECT 82", "closed"]);
    let peer = clients.connect(&v5("c"));
    let received = clients.disconnect(peer, ReasonCode::Success, &[expiry(0)]);
    assert_eq!(received, ["closed"]);

    // A persistent session may change its expiry in DISCONNECT, even to 0.
    let peer = clients.connect(&v5("d").persistent());
    clients.disconnect(peer, ReasonCode::Success, &[expiry(5)]);
    clients.broker.advance_clock(4_000);
    let (peer, received) = clients.send_connect(&v5("d").persistent());
    assert_eq!(received, ["CONNACK 00 present"]);
    let peer_config = ConnectOptions {
        clean: false,
        ..v5("d")
    };
    clients.disconnect(peer, ReasonCode::Success, &[expiry(0)]);
    assert_eq!(clients.send_connect(&peer_config).1, ["CONNACK 00"]);
}

#[test]
fn takeover_closes_the_old_connection_and_publishes_its_will() {
    let mut clients = Clients::with(plain());
    let other = clients.connect(&v5("other"));
    clients.subscribe(other, &["w"], 1);
    let first = clients.connect(&v5("c").will("w", "gone", 0));
    let (second, received) = clients.send_connect(&v4("c"));
    assert_eq!(received, ["CONNACK 00"]);
    assert_eq!(clients.take_packets(first), ["DISCONNECT 8E", "closed"]);
    assert_eq!(clients.take_packets(other), ["PUBLISH q0 #0 [w] gone"]);
    let third = clients.connect(&v5("c"));
    assert_eq!(clients.take_packets(second), ["closed"]);
    assert_eq!(clients.packet(third, &Packet::PingReq), ["PINGRESP"]);
}

#[test]
fn server_disconnect_carries_the_reason_and_server_reference() {
    let mut clients = Clients::with(MqttConfig {
        server_reference: Some("other:1883".to_owned()),
        ..plain()
    });
    let peers = [clients.connect(&v5("a")), clients.connect(&v5("b"))];
    let older = clients.connect(&v4("c"));
    let reasons = [ReasonCode::ShuttingDown, ReasonCode::UseAnotherServer];
    for (peer, reason) in peers.into_iter().zip(reasons) {
        clients.broker.close(peer, reason);
    }
    clients.broker.close(older, ReasonCode::ShuttingDown);
    assert_eq!(clients.take_packets(peers[0]), ["DISCONNECT 8B", "closed"]);
    assert_eq!(
        clients.take_packets(peers[1]),
        ["DISCONNECT 9C, Server Reference other:1883", "closed"]
    );
    assert_eq!(clients.take_packets(older), ["closed"]);
}

#[test]
fn unsupported_or_unauthorized_will_is_refused_at_connect() {
    let mut clients = Clients::with(MqttConfig {
        qos_max: Qos::AtMostOnce,
        ..plain()
    });
    let will = v5("c").will("w", "gone", 1);
    assert_eq!(clients.send_connect(&will).1, ["CONNACK 9B", "closed"]);
    let mut clients = Clients::with(plain());
    for topic in ["$SYS/w", "forbidden/w"] {
        let options = v5("c").will(topic, "gone", 1);
        assert_eq!(clients.send_connect(&options).1, ["CONNACK 87", "closed"]);
        let options = v4("c").will(topic, "gone", 1);
        assert_eq!(clients.send_connect(&options).1, ["CONNACK 05", "closed"]);
    }
}

#[test]
fn connection_closes_if_connack_exceeds_the_maximum_packet_size() {
    let mut clients = Clients::new();
    let tiny = v5("c").with(Property::Long(PropertyId::MaximumPacketSize, 10));
    assert_eq!(clients.send_connect(&tiny).1, ["closed"]);
}

#[test]
fn connection_state_fits_in_one_kib() {
    let bytes = size_of::<menzil_mqtt::Inbound>() + size_of::<menzil_mqtt::Outbound>();
    assert!(bytes <= 1024, "{bytes} bytes");
}

#[test]
fn a_connection_is_compact_between_packets_unless_it_writes_often() {
    let mut clients = Clients::new();
    let (id, _) = clients.send_connect(&v4("c"));
    let is_busy = |clients: &Clients| {
        let peer = &clients.broker.peers[&id];
        (
            peer.inbound.as_expanded().is_some(),
            peer.outbound.as_expanded().is_some(),
        )
    };
    assert_eq!(is_busy(&clients), (false, false));
    clients.broker.send(id, &[0xC0]);
    assert_eq!(is_busy(&clients), (true, false));
    clients.broker.send(id, &[0]);
    assert_eq!(clients.broker.take(id), [0xD0, 0]);
    assert_eq!(is_busy(&clients), (false, false));

    let outbound = &mut clients.broker.peers.get_mut(&id).unwrap().outbound;
    outbound.expand();
    (5000..5020).for_each(|now_ms| outbound.record_write(now_ms));
    assert!(!outbound.compact_if_low_traffic());
    outbound.compact_if_idle(5100);
    assert!(outbound.as_expanded().is_some());
    outbound.compact_if_idle(6000);
    assert!(outbound.as_expanded().is_none());
}
