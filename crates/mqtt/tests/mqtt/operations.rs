//! Interprets arbitrary bytes as operations of three clients, the clock and the disk. Each
//! operation takes four bytes.
//!
//! Most operations are well-formed packets, so that the fuzzer exercises the code behind the codec.
//! Invariants are checked after each operation, and everything that a client receives must decode.

use menzil_mqtt::MqttConfig;
use menzil_mqtt::codec::{Packet, PacketId, Property, PropertyId, Publish, Qos, ReasonCode};

use crate::client::{Hello, Talk, list, name, v4, v5};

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
    let mut talk = Talk::with(MqttConfig {
        chunk_bytes: 64,
        ..MqttConfig::default()
    });
    let mut peers = CLIENTS.map(|client| talk.connect(&v5(client).lasting()));
    let mut count = 0;
    for [who, what, choice, flags] in input.as_chunks().0 {
        let peer = &mut peers[usize::from(who % 3)];
        count += operate(&mut talk, peer, *what, (*choice, *flags)).len();
        for peer in peers {
            if talk.world.peers.contains_key(&peer) {
                count += talk.got(peer).len();
            }
        }
    }
    count
}

fn operate(talk: &mut Talk, peer: &mut u64, what: u8, (choice, flags): (u8, u8)) -> Vec<String> {
    let packet_id = u16::from(choice % 8) + 1;
    let filter = [pick(&FILTERS, choice)];
    let is_gone = (talk.world.peers.get(peer)).is_none_or(|peer| peer.closed.is_some());
    match what % 20 {
        0 => talk.world.pass(u64::from(choice) * 100),
        1 => talk.world.commits = flags & 1 == 0,
        2 => talk.world.commit(),
        3 => talk.world.fill_disk(flags > 200),
        what if what == 4 || is_gone => {
            let got;
            (*peer, got) = talk.hello(&hello(choice, flags));
            return got;
        }
        5 => talk.world.hang_up(*peer),
        6 => return talk.goodbye(*peer, ReasonCode::Success, &[]),
        7 | 8 => {
            let id = [Property::Variable(PropertyId::SubscriptionIdentifier, 7)];
            return talk.subscribe_with(*peer, &filter, flags % 3, &id[..usize::from(flags / 128)]);
        }
        9 => return talk.unsubscribe(*peer, &filter),
        10 => return talk.ack(*peer, Packet::PubAck, packet_id),
        11 => return talk.ack(*peer, Packet::PubRec, packet_id),
        12 => return talk.ack(*peer, Packet::PubRel, packet_id),
        13 => return talk.ack(*peer, Packet::PubComp, packet_id),
        14 => return talk.send(*peer, &[choice, flags % 4]),
        _ => return publish(talk, *peer, packet_id, (choice, flags)),
    }
    Vec::new()
}

fn hello(choice: u8, flags: u8) -> Hello {
    let client = pick(&CLIENTS, choice);
    let mut hello = if flags & 1 == 0 {
        v5(client)
    } else {
        v4(client)
    };
    hello.clean = flags & 6 == 0;
    hello.keep_alive_s = u16::from(choice / 128);
    let properties = [
        Property::Long(PropertyId::SessionExpiryInterval, 20),
        Property::Short(PropertyId::ReceiveMaximum, 1),
        Property::Short(PropertyId::TopicAliasMaximum, 2),
        Property::Long(PropertyId::MaximumPacketSize, 90),
    ];
    for (bit, property) in properties.into_iter().enumerate() {
        if flags & 8 << bit != 0 {
            hello.properties.push(property);
        }
    }
    if flags >= 128 {
        let delay = Property::Long(PropertyId::WillDelayInterval, u32::from(choice & 4));
        hello.will_properties.push(delay);
        hello.will = Some((pick(&TOPICS, choice), "gone", choice / 8 % 3));
    }
    hello
}

fn publish(talk: &mut Talk, peer: u64, packet_id: u16, (choice, flags): (u8, u8)) -> Vec<String> {
    let expiry = [Property::Long(PropertyId::MessageExpiryInterval, 2)];
    let properties = list(&expiry[..usize::from(flags & 1)]);
    let qos = Qos::new(flags % 3).unwrap();
    let publish = Publish {
        dup: false,
        qos,
        retain: flags & 2 != 0,
        topic: name(pick(&TOPICS, choice)),
        packet_id: PacketId::new(packet_id).filter(|_| qos > Qos::AtMostOnce),
        properties: properties.as_properties(),
        payload: &[b'p'; 105][..usize::from(flags / 32) * 15],
    };
    talk.packet(peer, &Packet::Publish(publish))
}

fn pick(among: &[&'static str], choice: u8) -> &'static str {
    among[usize::from(choice) % among.len()]
}
