//! Connections that continue on a new leader: clients, their relays and a shard that crashes.

mod client;
mod leader;
mod retained;

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_core::resume::{Relay, RelayOutput};
use menzil_mqtt::{MqttConfig, MqttRelay};
use proptest::prelude::*;

use self::client::Client;
use self::leader::{Leader, client_id};

/// A client with its relay, and the bytes between that and the leader.
struct Tunnel {
    client: Client,
    relay: MqttRelay,
    to_leader: Vec<u8>,
    from_leader: Vec<u8>,
    is_waiting: bool,
}

struct Scene {
    leader: Leader,
    tunnels: Vec<Tunnel>,
}

const PUBLISHER: usize = 0;
const DURABLE: usize = 1;
const CLEAN: usize = 2;
const QOS_1: u8 = 2;
const QOS_2: u8 = 4;
const RETAIN: u8 = 1;

fn take_prefix(bytes: &mut Vec<u8>, count: usize) -> Vec<u8> {
    bytes.drain(..count.min(bytes.len())).collect()
}

impl Tunnel {
    fn with_relay<T>(&mut self, work: impl FnOnce(&mut MqttRelay, &mut RelayOutput) -> T) -> T {
        let mut out = RelayOutput::default();
        let result = work(&mut self.relay, &mut out);
        self.to_leader.append(&mut out.to_leader);
        self.client.read(&out.to_client);
        result
    }
}

impl Scene {
    /// Both subscribers get `t/both` and the wills. Only the clean one gets `t/clean`.
    fn new() -> Self {
        // Payloads are assembled in chunks.
        let leader = Leader::new(MqttConfig {
            chunk_bytes: 16,
            ..MqttConfig::default()
        });
        let tunnels = Vec::new();
        let mut scene = Self { leader, tunnels };
        for (name, expiry) in [("publisher", 0), ("durable", 60), ("clean", 0)] {
            scene.connect(name, expiry);
        }
        for filter in ["t/both", "t/will"] {
            scene.client(DURABLE).subscribe(filter);
            scene.client(CLEAN).subscribe(filter);
        }
        scene.client(CLEAN).subscribe("t/clean");
        scene.exchange(true);
        scene
    }

    fn connect(&mut self, name: &str, expiry: u8) {
        self.leader.accept(self.tunnels.len() as u64);
        self.tunnels.push(Tunnel {
            client: Client::connect(name, expiry),
            relay: MqttRelay::new(Arc::clone(&self.leader.config)),
            to_leader: Vec::new(),
            from_leader: Vec::new(),
            is_waiting: false,
        });
    }

    fn client(&mut self, at: usize) -> &mut Client {
        &mut self.tunnels[at].client
    }

    /// Moves input from the client to its relay, and from that to the leader.
    fn send(&mut self, at: usize, to_relay: usize, to_leader: usize) {
        let tunnel = &mut self.tunnels[at];
        let bytes = take_prefix(&mut tunnel.client.written, to_relay);
        tunnel.with_relay(|relay, out| relay.on_client_input(0, &bytes, out));
        let bytes = take_prefix(&mut tunnel.to_leader, to_leader);
        if !tunnel.is_waiting && !bytes.is_empty() {
            self.leader.receive(at as u64, &bytes);
        }
    }

    fn receive(&mut self, at: usize, count: usize) {
        let tunnel = &mut self.tunnels[at];
        if !tunnel.is_waiting {
            tunnel
                .from_leader
                .extend(self.leader.take_output(at as u64));
        }
        let bytes = take_prefix(&mut tunnel.from_leader, count);
        tunnel.with_relay(|relay, out| relay.on_leader_output(0, &bytes, out));
    }

    fn report_progress(&mut self, at: usize) {
        if !self.tunnels[at].is_waiting {
            for progress in self.leader.take_progress(at as u64) {
                self.tunnels[at].relay.on_progress(&progress);
            }
        }
    }

    fn crash(&mut self, batches: usize) {
        self.leader.crash(batches);
        self.wait_for_leader();
    }

    fn move_without_connections(&mut self) {
        self.leader.move_without_connections();
        self.wait_for_leader();
    }

    fn wait_for_leader(&mut self) {
        for tunnel in &mut self.tunnels {
            tunnel.is_waiting = true;
            tunnel.with_relay(|relay, out| relay.set_waiting(0, true, out));
        }
    }

    fn resume(&mut self, at: usize) {
        let tunnel = &mut self.tunnels[at];
        if !std::mem::take(&mut tunnel.is_waiting) {
            return;
        }
        let (_, progress) = self
            .leader
            .shard
            .pending_clients()
            .into_iter()
            .find(|(id, _)| *id == client_id(at as u64))
            .unwrap();
        tunnel.to_leader.clear();
        tunnel.from_leader.clear();
        let state = tunnel.with_relay(|relay, out| relay.resume(0, &progress, out));
        self.leader.resume(at as u64, &state.unwrap()).unwrap();
    }

    fn crash_and_resume(&mut self) {
        self.crash(usize::MAX);
        (0..self.tunnels.len()).for_each(|at| self.resume(at));
    }

    /// Exchanges packets between the connected clients and the leader until nothing changes.
    fn exchange(&mut self, acknowledges: bool) {
        let mut quiet_rounds = 0;
        while quiet_rounds < 3 {
            quiet_rounds += 1;
            for at in 0..self.tunnels.len() {
                while acknowledges && self.client(at).acknowledge() {}
                if !self.client(at).written.is_empty() {
                    quiet_rounds = 0;
                }
                self.send(at, usize::MAX, usize::MAX);
                self.leader.commit(usize::MAX);
                self.receive(at, usize::MAX);
                self.report_progress(at);
            }
        }
    }
}

/// Runs one step of a random schedule. Payloads are "TOPIC QOS NUMBER", and go to `stored` if the
/// durable session must get them.
fn step(scene: &mut Scene, number: usize, [kind, who, a, b]: [u8; 4], stored: &mut Vec<String>) {
    let at = usize::from(who % 3);
    let size = |byte: u8| usize::from(byte).pow(2) / 64;
    match kind % 32 {
        0..6 => {
            let topic = ["t/both", "t/both", "t/clean", "t/none", "t/denied"][usize::from(a % 5)];
            let qos = b % 3;
            let padding = " ".repeat(usize::from(who % 16));
            let payload = format!("{topic} {qos} {number}{padding}");
            scene.client(PUBLISHER).publish(qos << 1, topic, &payload);
            stored.extend((topic == "t/both" && qos > 0).then_some(payload));
        }
        6..13 => scene.send(at, size(a), size(b)),
        13..18 => scene.receive(at, size(a)),
        18..21 => scene.leader.commit(usize::from(a % 8)),
        21..25 => drop(scene.client(at).acknowledge()),
        25 => scene.report_progress(at),
        26 if a % 2 == 0 => scene.client(at).ping(),
        26 => {
            scene.client(at).subscribe("t/other");
            scene.client(at).unsubscribe("t/other");
        }
        27 if a % 8 == 0 => scene.move_without_connections(),
        27 if a % 2 == 0 => scene.crash(usize::from(b % 4)),
        27 if !scene.tunnels[at].is_waiting => {
            let output = scene.leader.suspend_and_restore(at as u64);
            scene.tunnels[at].from_leader.extend(output);
        }
        _ => scene.resume(at),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The clients check the answers, packet identifiers, topic aliases and Receive Maximum.
    #[test]
    fn crashes_and_moves_at_any_point_keep_the_guarantees_of_each_qos(
        steps in prop::collection::vec(any::<[u8; 4]>(), 600),
    ) {
        let (mut scene, mut stored) = (Scene::new(), Vec::new());
        for (number, one) in steps.into_iter().enumerate() {
            step(&mut scene, number, one, &mut stored);
        }
        (0..3).for_each(|at| scene.resume(at));
        scene.exchange(true);
        for (at, tunnel) in scene.tunnels.iter().enumerate() {
            prop_assert!(tunnel.client.awaits_nothing(), "client {}", at);
            prop_assert_eq!(tunnel.relay.buffered_bytes(), 0);
            let (mut seen, mut first) = (BTreeSet::new(), Vec::new());
            for one in &tunnel.client.messages {
                prop_assert!(one.payload.starts_with(&one.topic), "{:?}", one);
                if !seen.insert(&one.payload) {
                    let may_repeat = one.payload.starts_with(&format!("{} 1", one.topic));
                    prop_assert!(may_repeat && one.is_duplicate, "{:?}", one);
                } else if !one.payload.starts_with("t/both 0") {
                    first.push(one.payload.clone());
                }
            }
            prop_assert!(at != DURABLE || first == stored, "{:?} {:?}", first, stored);
        }
        let sessions = scene.leader.shard.sessions();
        prop_assert!(sessions.iter().all(|session| session.ready + session.in_flight == 0));
    }
}

#[test]
fn a_held_packet_identifier_neither_delays_nor_settles_another_message() {
    let mut scene = Scene::new();
    scene.client(PUBLISHER).publish(QOS_1, "t/clean", "lost");
    scene.exchange(false);
    // The new leader queues this one as a possible duplicate, before its subscriber resumes.
    scene.client(PUBLISHER).publish(QOS_1, "t/clean", "new");
    scene.send(PUBLISHER, usize::MAX, 0);
    scene.crash(usize::MAX);
    scene.resume(PUBLISHER);
    scene.exchange(false);
    scene.resume(CLEAN);
    scene.exchange(false);
    assert_eq!(scene.client(CLEAN).payloads(), ["lost", "new"]);
    scene.client(CLEAN).acknowledge();
    scene.exchange(false);
    assert_eq!(
        scene.leader.shard.view_session(b"clean").unwrap().in_flight,
        1
    );
}

#[test]
fn a_lost_acknowledgement_repeats_no_message_after_a_newer_one() {
    let mut scene = Scene::new();
    for payload in ["old", "new"] {
        scene.client(PUBLISHER).publish(QOS_1, "t/both", payload);
    }
    scene.exchange(false);
    scene.client(PUBLISHER).publish(QOS_1, "t/both", "unsent");
    scene.send(PUBLISHER, usize::MAX, usize::MAX);
    scene.client(DURABLE).acknowledge();
    scene.send(DURABLE, usize::MAX, 0);
    scene.crash_and_resume();
    scene.exchange(true);
    assert_eq!(scene.client(DURABLE).payloads(), ["old", "new", "unsent"]);
}

#[test]
fn an_acknowledgement_during_the_election_settles_its_message() {
    let mut scene = Scene::new();
    scene.client(PUBLISHER).publish(QOS_1, "t/both", "once");
    scene.exchange(false);
    scene.crash(usize::MAX);
    scene.exchange(true);
    scene.resume(DURABLE);
    scene.exchange(true);
    assert_eq!(scene.client(DURABLE).payloads(), ["once"]);
    let session = scene.leader.shard.view_session(b"durable").unwrap();
    assert_eq!(session.ready + session.in_flight, 0);
}

#[test]
fn a_subscription_without_its_answer_gets_retained_messages_once() {
    for (at, batches) in [(DURABLE, 0), (DURABLE, 1), (CLEAN, 0), (CLEAN, 1)] {
        let mut scene = Scene::new();
        scene
            .client(PUBLISHER)
            .publish(QOS_2 | RETAIN, "t/state", "on");
        scene.exchange(true);
        scene.client(at).subscribe("t/state");
        scene.send(at, usize::MAX, usize::MAX);
        scene.crash(batches);
        scene.resume(at);
        scene.exchange(true);
        assert_eq!(scene.client(at).payloads(), ["on"], "{at} {batches}");
        scene.crash_and_resume();
        scene.exchange(true);
        assert_eq!(scene.client(at).payloads(), ["on"], "{at} {batches}");
        assert!(scene.client(at).awaits_nothing());
    }
}

#[test]
fn a_qos_0_publish_is_sent_again_only_if_it_is_stored() {
    let mut scene = Scene::new();
    scene.client(PUBLISHER).publish(0, "t/clean", "plain");
    scene
        .client(PUBLISHER)
        .publish(RETAIN, "t/clean", "retained");
    scene.send(PUBLISHER, usize::MAX, usize::MAX);
    scene.receive(CLEAN, usize::MAX);
    scene.crash(0);
    (0..3).for_each(|at| scene.resume(at));
    scene.exchange(true);
    assert_eq!(scene.client(CLEAN).payloads(), ["plain", "retained"]);
    assert_eq!(scene.leader.shard.retained_count(), 1);
}

#[test]
fn a_transient_message_that_is_sent_again_is_a_duplicate_only_with_qos_1() {
    for (qos, expected) in [(QOS_1, &[false, true][..]), (QOS_2, &[false])] {
        let mut scene = Scene::new();
        scene.client(PUBLISHER).publish(qos, "t/clean", "body");
        scene.send(PUBLISHER, usize::MAX, usize::MAX);
        scene.receive(CLEAN, usize::MAX);
        scene.crash(0);
        (0..3).for_each(|at| scene.resume(at));
        scene.exchange(false);
        let messages = &scene.client(CLEAN).messages;
        let flags: Vec<_> = messages
            .iter()
            .map(|message| message.is_duplicate)
            .collect();
        assert_eq!(flags, expected);
        assert!(messages.iter().all(|message| message.payload == "body"));
    }
}

#[test]
fn a_client_that_is_left_out_of_moves_gets_no_held_message_again() {
    for moves in 1..=2 {
        let mut scene = Scene::new();
        scene.client(PUBLISHER).publish(QOS_2, "t/clean", "once");
        scene.exchange(false);
        (0..moves).for_each(|_| scene.move_without_connections());
        (0..3).for_each(|at| scene.resume(at));
        scene.exchange(true);
        assert_eq!(scene.client(CLEAN).payloads(), ["once"]);
        let session = scene.leader.shard.view_session(b"clean").unwrap();
        assert_eq!(session.ready + session.in_flight, 0);
    }
}

#[test]
fn a_will_waits_until_its_client_is_abandoned() {
    let mut scene = Scene::new();
    scene.crash(usize::MAX);
    scene.resume(DURABLE);
    scene.exchange(true);
    assert!(scene.client(DURABLE).messages.is_empty());
    scene.leader.abandon(CLEAN as u64);
    scene.resume(PUBLISHER);
    scene.exchange(true);
    assert_eq!(scene.client(DURABLE).payloads(), ["clean"]);
    assert_eq!(scene.leader.shard.session_count(), 2);
}

#[test]
fn a_new_connection_takes_over_a_pending_session() {
    let mut scene = Scene::new();
    scene.crash(usize::MAX);
    scene.resume(CLEAN);
    scene.connect("durable", 60);
    scene.exchange(true);
    assert_eq!(scene.client(CLEAN).payloads(), ["durable"]);
    let state = menzil_mqtt::SuspendedState::default().encode();
    assert!(scene.leader.resume(DURABLE as u64, &state).is_err());
    scene.leader.abandon(DURABLE as u64);
    scene.exchange(true);
    assert_eq!(scene.client(CLEAN).payloads(), ["durable"]);
    let session = scene.leader.shard.view_session(b"durable").unwrap();
    assert!(session.connection.is_some() && session.has_will);
}
