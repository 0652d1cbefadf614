//! A resuming MQTT 5.0 client, which publishes and subscribes with QoS 1 and 2. It checks every
//! packet against what it has in flight.
//!
//! A resuming client keeps its connection when the leader changes. The ledger records what clients
//! know about each message.

mod session;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use menzil_cluster::GroupId;
use menzil_model::wire::Writer as _;
use menzil_mqtt::codec::{Decoded, Packet, Peer, Publish, ReasonCode, Rules, Version, decode};

pub(super) use self::session::LeaderSession;
use super::ledger::{Ledger, PublishOutcome, Route};
use super::protocol::Application;
use crate::body::{self, MessageNumber};
use crate::cluster::world::Env;
use crate::cluster::{CheckResult, ensure};

const RECEIVE_MAX: u8 = 20;
const UNFINISHED_PUBLISHES_MAX: usize = 20;
const NO_PROPERTIES: &[u8] = &[0];
/// The identifiers of CONNECT properties.
const SESSION_EXPIRY_INTERVAL: u8 = 0x11;
const RECEIVE_MAXIMUM: u8 = 0x21;
/// The first bytes of packets.
const CONNECT: u8 = 0x10;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBLISH_QOS_2: u8 = 0x34;
const SUBSCRIBE: u8 = 0x82;
const PUBACK: u8 = 0x40;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;

pub(super) struct MqttApplication {
    group: GroupId,
    number: u64,
    /// Whether the session is stored. A clean one loses its messages in a crash.
    is_persistent: bool,
    outgoing_packets: Vec<Vec<u8>>,
    last_packet_id: u16,
    /// The publishes without an answer, oldest first.
    unanswered: VecDeque<(u16, MessageNumber)>,
    /// The packet identifiers that await PUBCOMP or SUBACK.
    awaited_ids: BTreeSet<u16>,
    /// The deliveries in flight by packet identifier.
    deliveries: BTreeMap<u16, DeliveryState>,
    /// Each received message, with the number of leader crashes that preceded its last delivery.
    received: BTreeMap<MessageNumber, u64>,
    /// The number of the first message that the subscription covers. The client must receive every
    /// stored message from this one on.
    first_expected: Option<MessageNumber>,
    crashes: u64,
    is_closed: bool,
}

#[derive(Clone, Copy)]
enum DeliveryState {
    /// The client sends the packet with this first byte next.
    MustSend(u8),
    AwaitingPubRel,
}

impl MqttApplication {
    /// Connects with a will that holds the client's number, and subscribes to everything.
    pub(super) fn new(group: GroupId, number: u64, env: &mut Env) -> Self {
        let mut client = Self {
            group,
            number,
            is_persistent: env.prng.one_in(2),
            outgoing_packets: Vec::new(),
            last_packet_id: 0,
            unanswered: VecDeque::new(),
            awaited_ids: BTreeSet::new(),
            deliveries: BTreeMap::new(),
            received: BTreeMap::new(),
            first_expected: None,
            crashes: 0,
            is_closed: false,
        };
        client.connect();
        client.subscribe();
        client
    }

    fn connect(&mut self) {
        let number = self.number;
        let expiry_s = u8::from(self.is_persistent);
        // The properties begin with their length in bytes.
        let properties = [
            8,
            SESSION_EXPIRY_INTERVAL,
            0,
            0,
            0,
            expiry_s,
            RECEIVE_MAXIMUM,
            0,
            RECEIVE_MAX,
        ];
        let will = [
            NO_PROPERTIES,
            &length_prefixed(b"will"),
            &length_prefixed(&body::body(number, 8)),
        ]
        .concat();
        let id = length_prefixed(number.to_string().as_bytes());
        self.write(
            CONNECT,
            // Version 5, with Clean Start, a will of QoS 1 and no keep-alive.
            &[b"\0\x04MQTT\x05\x0E\0\0", &properties, &id, &will],
        );
    }

    fn subscribe(&mut self) {
        let packet_id = self.next_packet_id();
        self.awaited_ids.insert(packet_id);
        self.write(
            SUBSCRIBE,
            // The packet subscribes to `+` with QoS 2.
            &[
                &packet_id.to_be_bytes(),
                NO_PROPERTIES,
                &length_prefixed(b"+"),
                &[2],
            ],
        );
    }

    fn write(&mut self, first: u8, parts: &[&[u8]]) {
        let mut packet = vec![first];
        let rest = parts.concat();
        packet.put_varint(rest.len() as u64);
        packet.extend(rest);
        self.outgoing_packets.push(packet);
    }

    fn next_packet_id(&mut self) -> u16 {
        self.last_packet_id = self.last_packet_id % 1000 + 1;
        self.last_packet_id
    }

    fn publish(&mut self, env: &mut Env) {
        let number = env
            .ledger
            .record_publish(self.group, self.number, Route::Topic);
        let packet_id = self.next_packet_id();
        let first = env.prng.pick(&[PUBLISH_QOS_1, PUBLISH_QOS_2]);
        let payload = body::body(number, env.prng.pick(&[8, 20, 20, 40, 40, 300]));
        self.write(
            first,
            &[
                &length_prefixed(b"data"),
                &packet_id.to_be_bytes(),
                NO_PROPERTIES,
                &payload,
            ],
        );
        self.unanswered.push_back((packet_id, number));
        env.operations += 1;
    }

    fn on_packet(&mut self, packet: &Packet<'_>, env: &mut Env) -> CheckResult {
        let has_had_full_disk = env.ledger.has_had_full_disk;
        let is_expected = match packet {
            Packet::Publish(publish) => return self.on_publish(publish, env),
            Packet::ConnAck(_) => true,
            Packet::PubAck(ack) | Packet::PubRec(ack) => {
                let id = ack.packet_id.number();
                let (_, number) = self
                    .unanswered
                    .pop_front_if(|(oldest, _)| *oldest == id)
                    .ok_or_else(|| format!("{packet:?} is out of order"))?;
                if ack.reason == ReasonCode::Success {
                    env.ledger.set_outcome(number, PublishOutcome::Stored)?;
                    env.report.increment("MQTT messages acknowledged", 1);
                }
                if matches!(packet, Packet::PubRec(_)) && !ack.reason.is_error() {
                    self.awaited_ids.insert(id);
                    self.write(PUBREL, &[&id.to_be_bytes()]);
                }
                ack.reason == ReasonCode::Success || has_had_full_disk
            }
            Packet::PubRel(ack) => {
                // The delivery must be in flight, with its PUBREC already sent.
                let previous = self
                    .deliveries
                    .insert(ack.packet_id.number(), DeliveryState::MustSend(PUBCOMP));
                matches!(previous, Some(DeliveryState::AwaitingPubRel))
            }
            Packet::PubComp(ack) => {
                self.awaited_ids.remove(&ack.packet_id.number())
                    && ack.reason == ReasonCode::Success
            }
            Packet::SubAck(ack) => {
                let is_granted = matches!(ack.codes, [2]);
                self.first_expected = is_granted.then(|| env.ledger.next_number());
                self.awaited_ids.remove(&ack.packet_id.number()) && self.first_expected.is_some()
            }
            _ => false,
        };
        // While its disk is full, the broker may refuse wills and subscriptions.
        let is_refusal = matches!(packet, Packet::SubAck(_) | Packet::Disconnect(_));
        self.is_closed =
            !is_expected || matches!(packet, Packet::ConnAck(connack) if connack.code != 0);
        ensure(is_expected || (is_refusal && has_had_full_disk), || {
            format!("unexpected {packet:?}")
        })
    }

    fn on_publish(&mut self, publish: &Publish<'_>, env: &mut Env) -> CheckResult {
        let is_exactly_once = publish.qos.number() == 2;
        if let Some(id) = publish.packet_id {
            let next = if is_exactly_once { PUBREC } else { PUBACK };
            let previous = self
                .deliveries
                .insert(id.number(), DeliveryState::MustSend(next));
            ensure(previous.is_none(), || format!("{id:?} is in flight"))?;
        }
        ensure(self.deliveries.len() <= RECEIVE_MAX.into(), || {
            "the Receive Maximum is exceeded".into()
        })?;
        let (number, _) = body::verify_body(&[Bytes::from(publish.payload.to_vec())])?;
        if publish.topic.as_bytes() == b"will" {
            env.report.increment("wills", 1);
            return ensure(
                !env.ledger.resumable_clients.contains(&number) || self.may_lack_records(env),
                || format!("the will of client {number} is published while it is connected"),
            );
        }
        // A message may arrive again only after a crash, with the DUP flag, and never with QoS 2.
        match self.received.insert(number, self.crashes) {
            Some(crashes) if is_exactly_once || !publish.dup || crashes == self.crashes => {
                let qos = publish.qos.number();
                let dup = publish.dup;
                Err(format!(
                    "message {number} with QoS {qos} comes again; DUP: {dup}"
                ))
            }
            _ => Ok(()),
        }
    }

    /// Whether the leader may have dropped the records from which it resumes clients. It then
    /// treats those clients as disconnected, and publishes their wills before they learn that their
    /// connections are closed.
    fn may_lack_records(&self, env: &Env) -> bool {
        let ledger = &env.ledger;
        let group = &self.group;
        ledger.has_had_full_disk || ledger.terms.get(group) == ledger.restart_terms.get(group)
    }
}

impl Application for MqttApplication {
    fn act(&mut self, env: &mut Env) -> CheckResult<Vec<Vec<u8>>> {
        for (id, state) in self.deliveries.clone() {
            if !env.is_recovering && env.prng.one_in(4) {
                break;
            }
            let DeliveryState::MustSend(next) = state else {
                continue;
            };
            self.write(next, &[&id.to_be_bytes()]);
            if next == PUBREC {
                self.deliveries.insert(id, DeliveryState::AwaitingPubRel);
            } else {
                self.deliveries.remove(&id);
            }
        }
        let is_subscribed = self.first_expected.is_some();
        let is_set_up = is_subscribed && env.ledger.bound_groups.contains(&self.group);
        let unfinished = self.unanswered.len() + self.awaited_ids.len();
        let can_publish = is_set_up && unfinished < UNFINISHED_PUBLISHES_MAX;
        if can_publish && !env.is_recovering {
            for _ in 0..env.prng.pick(&[0, 0, 0, 0, 1, 2]) {
                self.publish(env);
            }
        }
        Ok(std::mem::take(&mut self.outgoing_packets))
    }

    fn read(&mut self, mut bytes: &[u8], env: &mut Env) -> CheckResult {
        let rules = Rules {
            peer: Peer::Server,
            ..Rules::default()
        };
        while !bytes.is_empty() && !self.is_closed {
            let Ok(Decoded::Packet(packet, length)) = decode(bytes, Version::V5, &rules) else {
                return Err(format!("not a whole packet: {bytes:?}"));
            };
            self.on_packet(&packet, env)?;
            bytes = &bytes[length..];
        }
        Ok(())
    }

    fn on_leader_crash(&mut self, ledger: &Ledger) {
        self.crashes += 1;
        if !self.is_persistent {
            self.first_expected = self.first_expected.map(|_| ledger.next_number());
        }
    }

    fn is_closed(&self) -> bool {
        self.is_closed
    }

    fn check_done(&self, ledger: &Ledger) -> CheckResult {
        let counts = [
            self.unanswered.len(),
            self.awaited_ids.len(),
            self.deliveries.len(),
        ];
        ensure(counts == [0; 3], || {
            format!("{counts:?} unanswered, awaited, held")
        })?;
        let first = self.first_expected.ok_or("it has no subscription")?;
        let mut expected = ledger.stored_topic_messages(self.group, first);
        let missing = expected.find(|number| !self.received.contains_key(number));
        ensure(missing.is_none(), || {
            format!("a subscriber lacks message {missing:?}")
        })
    }
}

fn length_prefixed(bytes: &[u8]) -> Vec<u8> {
    let length = u16::try_from(bytes.len()).expect("a short field");
    [&length.to_be_bytes(), bytes].concat()
}
