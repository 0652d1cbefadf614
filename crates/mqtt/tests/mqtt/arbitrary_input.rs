//! Property tests with arbitrary input and arbitrary splits.

use std::sync::Arc;

use menzil_model::ConnectionId;
use menzil_mqtt::codec::{
    Ack, Auth, Disconnect, Packet, PacketId, Properties, Property, PropertyId, Publish, Qos,
    ReasonCode, Version,
};
use menzil_mqtt::{Action, Admission, Inbound, MqttConfig};
use proptest::prelude::*;

use crate::broker::{anonymous, name as user};
use crate::client::{Clients, list, name, v4, v5};
use crate::operations::play;

fn config() -> Arc<MqttConfig> {
    Arc::new(MqttConfig {
        chunk_bytes: 64,
        packet_bytes_max: 700,
        connect_bytes_max: 300,
        message_bytes_max: 500,
        checks_payload_format: true,
        ..MqttConfig::default()
    })
}

/// Returns a connection's actions for input split into chunks, cycling through `sizes`.
fn actions(bytes: &[u8], sizes: &[usize]) -> Vec<String> {
    actions_with(bytes, sizes, |_, _| {})
}

/// Like [`actions`], but calls `driver` after each chunk.
fn actions_with(
    bytes: &[u8],
    sizes: &[usize],
    driver: fn(&mut Inbound, &mut Vec<Action>),
) -> Vec<String> {
    let mut inbound = Inbound::new(config(), ConnectionId(1), 0);
    let mut all = Vec::new();
    let mut rest = bytes;
    let mut sizes = sizes.iter().cycle();
    let mut entropy = || 1;
    while !rest.is_empty() {
        let (piece, left) = rest.split_at(rest.len().min(*sizes.next().unwrap()));
        rest = left;
        let mut now = Vec::new();
        inbound.receive(0, piece, &mut entropy, &mut now);
        loop {
            driver(&mut inbound, &mut now);
            let mut pending_login = None;
            for action in &now {
                if let Action::Authenticate(login) = action {
                    pending_login = Some(login.clone());
                }
            }
            all.append(&mut now);
            inbound.check_invariants();
            let Some(login) = pending_login else {
                break;
            };
            let admission = match &login.step {
                Some(step) if step.round == 0 && step.data.len() > 1 => Admission::Challenge {
                    data: step.data.to_vec(),
                },
                Some(_) => Admission::Granted {
                    user: user("ann"),
                    data: None,
                },
                None => anonymous(&login),
            };
            inbound.authenticated(0, admission, &mut now);
            inbound.receive(0, &[], &mut entropy, &mut now);
        }
    }
    if let Some(request) = inbound.disconnected() {
        all.push(Action::Request(request));
    }
    all.iter().map(|action| format!("{action:?}")).collect()
}

/// Generates a client packet, which is usually valid.
fn packet(version: Version) -> impl Strategy<Value = Vec<u8>> {
    let ids = 1..6_u16;
    (0..13_u8, ids, 0..300_usize, any::<u8>()).prop_map(move |(kind, id, length, byte)| {
        let packet_id = PacketId::new(id).unwrap();
        let payload = vec![byte; length];
        let alias = list(&[
            Property::Short(PropertyId::TopicAlias, id),
            Property::Flag(PropertyId::PayloadFormatIndicator, byte > 99),
            Property::User {
                name: b"name",
                value: b"value",
            },
        ]);
        let properties = if version.is_5() && byte.is_multiple_of(2) {
            alias.as_properties()
        } else {
            Properties::EMPTY
        };
        let qos = Qos::new(byte % 3).unwrap();
        let ack = Ack::success(packet_id);
        let topics = ["a", "forbidden", "$SYS", "a/b"];
        let packet = match kind {
            0..4 => Packet::Publish(Publish {
                dup: false,
                qos,
                retain: byte > 200,
                topic: if !properties.is_empty() && byte > 128 {
                    name("")
                } else {
                    name(topics[usize::from(byte / 64)])
                },
                packet_id: (qos > Qos::AtMostOnce).then_some(packet_id),
                properties,
                payload: &payload,
            }),
            4 => Packet::PubAck(ack),
            5 => Packet::PubRec(ack),
            6 => Packet::PubRel(ack),
            7 => Packet::PubComp(ack),
            9 if byte > 200 => Packet::Disconnect(Disconnect {
                reason: ReasonCode::Success,
                properties: Properties::EMPTY,
            }),
            10 if version.is_5() && byte > 128 => {
                let method = list(&[
                    Property::Text(PropertyId::AuthenticationMethod, b"M"),
                    Property::Binary(PropertyId::AuthenticationData, &payload),
                ]);
                let auth = Packet::Auth(Auth {
                    reason: ReasonCode::Reauthenticate,
                    properties: method.as_properties(),
                });
                let mut out = Vec::new();
                auth.encode(version, &mut out).unwrap();
                return out;
            }
            11 => {
                return vec![0x82, if version.is_5() { 9 } else { 8 }, 0, 1]
                    .into_iter()
                    .chain(version.is_5().then_some(0))
                    .chain(*b"\x00\x03a/+\x01")
                    .collect();
            }
            12 => {
                return vec![0xA2, if version.is_5() { 8 } else { 7 }, 0, 1]
                    .into_iter()
                    .chain(version.is_5().then_some(0))
                    .chain(*b"\x00\x03a/+")
                    .collect();
            }
            _ => Packet::PingReq,
        };
        let mut out = Vec::new();
        packet.encode(version, &mut out).unwrap();
        out
    })
}

/// Generates a client's packets from CONNECT on, with a few bytes corrupted.
fn conversation() -> impl Strategy<Value = Vec<u8>> {
    let version = prop::sample::select(vec![Version::V3_1_1, Version::V5]);
    let flips = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..3);
    (version, any::<bool>()).prop_flat_map(move |(version, has_method)| {
        let packets = prop::collection::vec(packet(version), 0..20);
        (packets, flips.clone()).prop_map(move |(packets, flips)| {
            let options = match version {
                Version::V5 if has_method => v5("c")
                    .will("w", "gone", 1)
                    .with(Property::Text(PropertyId::AuthenticationMethod, b"M")),
                Version::V5 => v5("c"),
                Version::V3_1 | Version::V3_1_1 => v4("c"),
            };
            let mut bytes = options.encode();
            bytes.extend(packets.concat());
            for (at, byte) in flips {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            bytes
        })
    })
}

/// Replays the corpus of the `session` fuzz target.
#[test]
fn invariants_hold_for_the_session_fuzz_corpus() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/corpus/session");
    let files = std::fs::read_dir(directory).unwrap();
    let packets = files.map(|file| play(&std::fs::read(file.unwrap().path()).unwrap()));
    assert!(packets.sum::<usize>() > 1000);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn actions_do_not_depend_on_the_split(
        bytes in conversation(),
        sizes in prop::collection::vec(1..90_usize, 1..9),
    ) {
        let whole = actions(&bytes, &[usize::MAX]);
        prop_assert_eq!(&actions(&bytes, &sizes), &whole);
        prop_assert_eq!(&actions(&bytes, &[1]), &whole);
    }

    #[test]
    fn cleared_alarms_do_not_change_the_actions(
        bytes in conversation(),
        sizes in prop::collection::vec(1..90_usize, 1..9),
    ) {
        let waited = actions_with(&bytes, &sizes, |inbound, out| {
            if inbound.is_blocked() {
                inbound.unblock();
                inbound.receive(0, &[], &mut || 1, out);
            }
            inbound.set_alarm(true);
        });
        prop_assert_eq!(waited, actions(&bytes, &[usize::MAX]));
    }

    #[test]
    fn scan_for_disconnect_skips_all_other_packets(
        packets in prop::collection::vec(packet(Version::V3_1_1), 0..12),
        sizes in prop::collection::vec(1..90_usize, 1..9),
    ) {
        let (options, publish) = (v4("gone").encode(), b"\x30\x03\x00\x01t");
        let all = [&options[..], publish, &packets.concat()].concat();
        let scanned = actions_with(&all, &sizes, |inbound, out| {
            if inbound.is_blocked() {
                inbound.scan_for_disconnect();
                inbound.receive(0, &[], &mut || 1, out);
            }
            inbound.set_alarm(true);
        });
        let disconnect = packets.into_iter().find(|packet| packet.starts_with(&[0xE0]));
        let bare = [options, disconnect.unwrap_or_default()].concat();
        prop_assert_eq!(scanned, actions(&bare, &[usize::MAX]));
    }

    #[test]
    fn random_bytes_give_the_same_actions_for_any_split(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        let whole = actions(&bytes, &[usize::MAX]);
        prop_assert_eq!(&actions(&bytes, &[1]), &whole);
    }

    #[test]
    fn invariants_hold_for_random_operations(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        play(&bytes);
    }

    /// Clients send arbitrary packets to a shard while time passes.
    #[test]
    fn invariants_hold_for_random_packets(
        conversations in prop::collection::vec((conversation(), 0..20_u64, any::<bool>()), 1..8),
        commits in any::<bool>(),
    ) {
        let mut clients = Clients::with((*config()).clone());
        clients.broker.commits = commits;
        for (bytes, seconds, drops_socket) in conversations {
            let peer = clients.broker.accept(&clients.config.clone());
            for piece in bytes.chunks(50) {
                clients.broker.send(peer, piece);
            }
            clients.broker.advance_clock(seconds * 1000);
            if drops_socket {
                clients.broker.drop_socket(peer);
            }
            clients.broker.commit();
        }
    }
}
