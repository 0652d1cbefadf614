//! Interprets arbitrary bytes as operations of three clients, the clock and the disk. Each
//! operation takes four bytes.
//!
//! Most operations are well-formed packets, so that the fuzzer exercises the code behind the codec.
//! Invariants are checked after each operation, and everything that a client receives must decode.

use menzil_mqtt::MqttConfig;
use menzil_mqtt::codec::{Packet, PacketId, Property, PropertyId, Publish, Qos, ReasonCode};

use crate::client::{Clients, ConnectOptions, list, name, v4, v5};

const CLIENTS: [&str; 3] = ["x", "y", "z"];
const TOPICS: [&str; 5] = ["a", "a/b", "a/", "c", "forbidden"];
const FILTERS: [&str; 7] = [
    "#",
    "a",
    "a/+",
    "$share/g/#",
    "$share/h/a/#",
    "$SYS/#",
    "forbidden",
];

/// Returns how many packets the clients got.
pub(crate) fn play(input: &[u8]) -> usize {
    let mut clients = Clients::with(MqttConfig {
        chunk_bytes: 64,
        ..MqttConfig::default()
    });
    let mut peers = CLIENTS.map(|client| clients.connect(&v5(client).persistent()));
    let mut count = 0;
    for [client, kind, choice, flags] in input.as_chunks().0 {
        let peer = &mut peers[usize::from(client % 3)];
        count += operate(&mut clients, peer, *kind, *choice, *flags).len();
        for peer in peers {
            if clients.broker.peers.contains_key(&peer) {
                count += clients.take_packets(peer).len();
            }
        }
    }
    count
}

fn operate(clients: &mut Clients, peer: &mut u64, kind: u8, choice: u8, flags: u8) -> Vec<String> {
    let packet_id = u16::from(choice % 8) + 1;
    let filter = [pick(&FILTERS, choice)];
    let is_gone = clients
        .broker
        .peers
        .get(peer)
        .is_none_or(|peer| peer.closed.is_some());
    match kind % 20 {
        0 => clients.broker.advance_clock(u64::from(choice) * 100),
        1 => clients.broker.commits = flags & 1 == 0,
        2 => clients.broker.commit(),
        3 => clients.broker.fill_disk(flags > 200),
        kind if kind == 4 || is_gone => {
            let received;
            (*peer, received) = clients.send_connect(&connect_options(choice, flags));
            return received;
        }
        5 => clients.broker.drop_socket(*peer),
        6 => return clients.disconnect(*peer, ReasonCode::Success, &[]),
        7 | 8 => {
            let id = [Property::Variable(PropertyId::SubscriptionIdentifier, 7)];
            return clients.subscribe_with(
                *peer,
                &filter,
                flags % 3,
                &id[..usize::from(flags / 128)],
            );
        }
        9 => return clients.unsubscribe(*peer, &filter),
        10 => return clients.ack(*peer, Packet::PubAck, packet_id),
        11 => return clients.ack(*peer, Packet::PubRec, packet_id),
        12 => return clients.ack(*peer, Packet::PubRel, packet_id),
        13 => return clients.ack(*peer, Packet::PubComp, packet_id),
        14 => return clients.send(*peer, &[choice, flags % 4]),
        _ => return publish(clients, *peer, packet_id, choice, flags),
    }
    Vec::new()
}

fn connect_options(choice: u8, flags: u8) -> ConnectOptions {
    let client = pick(&CLIENTS, choice);
    let mut options = if flags & 1 == 0 {
        v5(client)
    } else {
        v4(client)
    };
    options.clean = flags & 6 == 0;
    options.keep_alive_s = u16::from(choice / 128);
    let properties = [
        Property::Long(PropertyId::SessionExpiryInterval, 20),
        Property::Short(PropertyId::ReceiveMaximum, 1),
        Property::Short(PropertyId::TopicAliasMaximum, 2),
        Property::Long(PropertyId::MaximumPacketSize, 90),
    ];
    for (bit, property) in properties.into_iter().enumerate() {
        if flags & 8 << bit != 0 {
            options.properties.push(property);
        }
    }
    if flags >= 128 {
        let delay = Property::Long(PropertyId::WillDelayInterval, u32::from(choice & 4));
        options.will_properties.push(delay);
        options.will = Some((pick(&TOPICS, choice), "gone", choice / 8 % 3));
    }
    options
}

fn publish(clients: &mut Clients, peer: u64, packet_id: u16, choice: u8, flags: u8) -> Vec<String> {
    let expiry = [Property::Long(PropertyId::MessageExpiryInterval, 2)];
    let properties = list(&expiry[..usize::from(flags & 1)]);
    let qos = Qos::new(flags % 3).unwrap();
    let publish = Publish {
        dup: false,
        qos,
        retain: flags & 2 != 0,
        topic: name(pick(&TOPICS, choice)),
        packet_id: if qos == Qos::AtMostOnce {
            None
        } else {
            PacketId::new(packet_id)
        },
        properties: properties.as_properties(),
        payload: &[b'p'; 105][..usize::from(flags / 32) * 15],
    };
    clients.packet(peer, &Packet::Publish(publish))
}

fn pick(among: &[&'static str], choice: u8) -> &'static str {
    among[usize::from(choice) % among.len()]
}
