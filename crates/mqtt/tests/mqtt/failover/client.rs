//! An MQTT 5.0 client that checks every packet against what it has in flight.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use menzil_mqtt::codec::{
    Decoded, Packet, Peer, PropertyId, Publish, ReasonCode, Rules, Version, decode,
};

pub(super) const RECEIVE_MAX: u8 = 4;

#[derive(Default)]
pub(super) struct Client {
    /// What the client has written, and the relay has not read.
    pub(super) written: Vec<u8>,
    pub(super) messages: Vec<Message>,
    /// The deliveries in flight, each with the first byte of the packet that the client sends next.
    held: BTreeMap<u16, Option<u8>>,
    /// The packet identifier and expected reason code of each publish without an answer.
    unanswered: VecDeque<(u16, ReasonCode)>,
    /// The packet identifiers that await PUBCOMP, SUBACK or UNSUBACK.
    awaited: BTreeSet<u16>,
    pings: u64,
    last_packet_id: u16,
    own_alias: &'static str,
    aliases: BTreeMap<u32, Vec<u8>>,
    is_connected: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) topic: String,
    pub(super) payload: String,
    pub(super) is_duplicate: bool,
}

fn field(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

impl Client {
    /// Connects with a will, which is its identifier on `t/will`.
    pub(super) fn connect(client_id: &str, expiry: u8) -> Self {
        let properties = [11, 0x11, 0, 0, 0, expiry, 0x21, 0, RECEIVE_MAX, 0x22, 0, 1];
        let head = b"\0\x04MQTT\x05\x0C\0\x3C";
        let id = field(client_id);
        let mut client = Self::default();
        client.write(0x10, &[head, &properties, &id, &[0], &field("t/will"), &id]);
        client
    }

    fn write(&mut self, first: u8, parts: &[&[u8]]) {
        let body = parts.concat();
        self.written
            .extend([first, u8::try_from(body.len()).unwrap()]);
        self.written.extend(body);
    }

    fn next_packet_id(&mut self) -> [u8; 2] {
        self.last_packet_id += 1;
        self.last_packet_id.to_be_bytes()
    }

    pub(super) fn subscribe(&mut self, filter: &str) {
        self.subscribe_with(filter, 2);
    }

    pub(super) fn subscribe_with(&mut self, filter: &str, options: u8) {
        let id = self.next_packet_id();
        self.awaited.insert(self.last_packet_id);
        self.write(0x82, &[&id, &[0], &field(filter), &[options]]);
    }

    pub(super) fn unsubscribe(&mut self, filter: &str) {
        let id = self.next_packet_id();
        self.awaited.insert(self.last_packet_id);
        self.write(0xA2, &[&id, &[0], &field(filter)]);
    }

    /// Publishes with one topic alias for all topics. `flags` are the low bits of the first byte.
    pub(super) fn publish(&mut self, flags: u8, topic: &'static str, payload: &str) {
        let is_known = std::mem::replace(&mut self.own_alias, topic) == topic;
        let mut head = field(if is_known { "" } else { topic });
        if flags > 1 {
            head.extend(self.next_packet_id());
            let reason = match topic {
                "t/denied" => ReasonCode::NotAuthorized,
                "t/none" => ReasonCode::NoMatchingSubscribers,
                _ => ReasonCode::Success,
            };
            self.unanswered.push_back((self.last_packet_id, reason));
        }
        self.write(0x30 | flags, &[&head, &[3, 0x23, 0, 1], payload.as_bytes()]);
    }

    pub(super) fn ping(&mut self) {
        self.pings += 1;
        self.write(0xC0, &[]);
    }

    /// Sends the next packet of the oldest delivery that needs one. Returns whether there was any.
    pub(super) fn acknowledge(&mut self) -> bool {
        let next = self
            .held
            .iter()
            .find_map(|(id, next)| Some((*id, (*next)?)));
        let Some((id, first)) = next else {
            return false;
        };
        if first == 0x50 {
            self.held.insert(id, None);
        } else {
            self.held.remove(&id);
        }
        self.write(first, &[&id.to_be_bytes()]);
        true
    }

    pub(super) fn awaits_nothing(&self) -> bool {
        self.held.is_empty()
            && self.unanswered.is_empty()
            && self.awaited.is_empty()
            && self.pings == 0
    }

    pub(super) fn payloads(&self) -> Vec<&str> {
        self.messages
            .iter()
            .map(|message| &*message.payload)
            .collect()
    }

    /// Takes whole packets.
    pub(super) fn read(&mut self, mut bytes: &[u8]) {
        let rules = Rules {
            peer: Peer::Server,
            ..Rules::default()
        };
        while !bytes.is_empty() {
            let Ok(Decoded::Packet(packet, length)) = decode(bytes, Version::V5, &rules) else {
                panic!("not a whole packet: {bytes:?}");
            };
            self.on_packet(&packet);
            bytes = &bytes[length..];
        }
    }

    fn on_packet(&mut self, packet: &Packet<'_>) {
        match packet {
            Packet::ConnAck(_) => assert!(!std::mem::replace(&mut self.is_connected, true)),
            Packet::Publish(publish) => self.on_publish(publish),
            Packet::PubAck(ack) | Packet::PubRec(ack) => {
                let id = ack.packet_id.number();
                assert_eq!(self.unanswered.pop_front(), Some((id, ack.reason)));
                if matches!(packet, Packet::PubRec(_)) && !ack.reason.is_error() {
                    self.awaited.insert(id);
                    self.write(0x62, &[&id.to_be_bytes()]);
                }
            }
            Packet::PubRel(ack) => {
                assert_eq!(ack.reason, ReasonCode::Success);
                assert_eq!(
                    self.held.insert(ack.packet_id.number(), Some(0x70)),
                    Some(None)
                );
            }
            Packet::PubComp(ack) => {
                assert_eq!(ack.reason, ReasonCode::Success);
                assert!(self.awaited.remove(&ack.packet_id.number()));
            }
            Packet::SubAck(ack) | Packet::UnsubAck(ack) => {
                assert!(matches!(ack.codes, [0..=2]));
                assert!(self.awaited.remove(&ack.packet_id.number()));
            }
            Packet::PingResp => self.pings = self.pings.checked_sub(1).unwrap(),
            Packet::Subscribe(_)
            | Packet::Unsubscribe(_)
            | Packet::PingReq
            | Packet::Disconnect(_)
            | Packet::Auth(_) => panic!("unexpected {packet:?}"),
        }
    }

    fn on_publish(&mut self, publish: &Publish<'_>) {
        let alias = publish.properties.number(PropertyId::TopicAlias).unwrap();
        if !publish.topic.is_aliased() {
            self.aliases
                .insert(alias, publish.topic.as_bytes().to_vec());
        }
        if let Some(id) = publish.packet_id {
            let next = Some(0x30 + 0x10 * publish.qos.number());
            assert_eq!(
                self.held.insert(id.number(), next),
                None,
                "{id:?} is in flight"
            );
            assert!(self.held.len() <= usize::from(RECEIVE_MAX));
        }
        self.messages.push(Message {
            topic: String::from_utf8(self.aliases[&alias].clone()).unwrap(),
            payload: String::from_utf8(publish.payload.to_vec()).unwrap(),
            is_duplicate: publish.dup,
        });
    }
}
