//! The retained messages that a session gets after a crash.

use menzil_core::feature_level;
use menzil_core::resume::{Progress, Relay as _};
use proptest::prelude::*;

use super::{CLEAN, DURABLE, PUBLISHER, QOS_1, QOS_2, RETAIN, Scene, step};

const NO_LOCAL: u8 = 0x04;
const NO_EXISTING: u8 = 0x20;
const TOPICS: [&str; 10] = [
    "state/0", "state/1", "state/2", "state/3", "state/4", "state/5", "state/6", "state/7",
    "state/8", "state/9",
];

impl Scene {
    /// Publishes a retained message, whose deliveries stay at the leader.
    fn retain(&mut self, at: usize, topic: &'static str, payload: &str) {
        self.client(at).publish(QOS_2 | RETAIN, topic, payload);
        self.send(at, usize::MAX, usize::MAX);
    }

    fn subscribe(&mut self, filter: &str, options: u8) {
        self.client(CLEAN).subscribe_with(filter, options);
        self.send(CLEAN, usize::MAX, usize::MAX);
    }

    /// Checks what the clean session gets after two crashes in a row, and that a third adds nothing.
    #[track_caller]
    fn assert_after_crashes(&mut self, expected: &[&str]) {
        self.client(CLEAN).messages.clear();
        self.leader.uses_checkpoints = true;
        self.crash_and_resume();
        for _ in 0..2 {
            self.crash_and_resume();
            self.exchange(true);
            assert_eq!(self.client(CLEAN).payloads(), expected);
        }
    }
}

#[test]
fn only_missed_messages_are_sent() {
    for options in [0, 1, 2, 2 | NO_LOCAL, 2 | NO_EXISTING] {
        let mut scene = Scene::new();
        scene.retain(PUBLISHER, "state/existing", "existing");
        scene.subscribe("state/#", options);
        for topic in TOPICS {
            scene.retain(PUBLISHER, topic, "received");
        }
        scene.exchange(true);
        scene.assert_after_crashes(&[]);
        scene.retain(PUBLISHER, "state/9", "missed");
        scene.assert_after_crashes(&["missed"]);
    }
}

#[test]
fn a_durable_session_gets_each_missed_message_once() {
    for options in [0, 2, NO_LOCAL, NO_EXISTING] {
        let mut scene = Scene::new();
        scene.leader.uses_checkpoints = true;
        scene.retain(PUBLISHER, "state/0", "existing");
        scene.client(DURABLE).subscribe_with("state/#", options);
        scene.exchange(true);
        scene.retain(PUBLISHER, "state/1", "received");
        scene.exchange(true);
        scene.client(DURABLE).messages.clear();
        scene.retain(PUBLISHER, "state/2", "missed");
        if options == NO_LOCAL {
            scene.retain(DURABLE, "state/3", "own");
        }
        for _ in 0..2 {
            scene.crash_and_resume();
            scene.exchange(true);
            assert_eq!(scene.client(DURABLE).payloads(), ["missed"]);
        }
    }
}

#[test]
fn only_an_unfinished_subscription_starts_again() {
    for options in [1, 1 | NO_LOCAL] {
        let mut scene = Scene::new();
        scene.retain(PUBLISHER, "t/clean", "received");
        scene.retain(PUBLISHER, "t/declined", "declined");
        for topic in TOPICS {
            scene.retain(PUBLISHER, topic, topic);
        }
        scene.exchange(true);
        scene.subscribe("state/#", options);
        scene.subscribe("t/declined", options | NO_EXISTING);
        scene.exchange(false);
        scene.assert_after_crashes(&TOPICS);
    }
}

#[test]
fn a_session_that_stays_behind_gets_no_earlier_message_again() {
    let mut scene = Scene::new();
    for number in 0..12 {
        let retain = if number == 4 { RETAIN } else { 0 };
        scene
            .client(PUBLISHER)
            .publish(QOS_1 | retain, "t/clean", &number.to_string());
    }
    scene.exchange(false);
    scene.client(CLEAN).acknowledge();
    scene.exchange(false);
    assert_eq!(scene.client(CLEAN).payloads(), ["0", "1", "2", "3", "4"]);
    scene.assert_after_crashes(&[]);
}

#[test]
fn a_message_that_is_retained_before_the_session_resumes_arrives_once() {
    for qos in 0..=2 {
        let mut scene = Scene::new();
        scene.subscribe("state/#", qos);
        scene.exchange(true);
        scene.crash(usize::MAX);
        scene.resume(PUBLISHER);
        scene.retain(PUBLISHER, "state/0", "new");
        scene.resume(CLEAN);
        scene.exchange(true);
        assert_eq!(scene.client(CLEAN).payloads(), ["new"]);
    }
}

#[test]
fn no_local_excludes_own_messages_or_refuses_the_client() {
    let mut scene = Scene::new();
    scene.subscribe("state/#", 1 | NO_LOCAL);
    for _ in 0..200 {
        scene.retain(CLEAN, "state/0", "own");
    }
    scene.exchange(true);
    scene.retain(PUBLISHER, "state/1", "other");
    scene.retain(CLEAN, "state/2", "own");
    scene.assert_after_crashes(&["other"]);

    for _ in 0..200 {
        scene.retain(CLEAN, "state/0", "own");
    }
    scene.crash(usize::MAX);
    let state =
        scene.tunnels[CLEAN].with_relay(|relay, out| relay.resume(0, &Progress::default(), out));
    let refusal = scene.leader.resume(CLEAN as u64, &state.unwrap());
    assert!(refusal.unwrap_err().contains("No Local"));
}

#[test]
fn a_session_that_is_behind_when_it_gets_its_record_is_refused_until_it_catches_up() {
    const DIRECT: usize = 3;
    for options in [1 | NO_LOCAL, 1 | NO_EXISTING] {
        for catches_up in [false, true] {
            let mut scene = Scene::new();
            scene.leader.accepts_directly = true;
            scene.connect("direct", 0);
            scene.client(DIRECT).subscribe_with("state/#", options);
            scene.exchange(true);
            for topic in TOPICS {
                scene.retain(PUBLISHER, topic, topic);
            }
            scene.leader.register(DIRECT as u64);
            scene.retain(PUBLISHER, "state/0", "later");
            scene.exchange(catches_up);
            scene.crash(usize::MAX);
            let state = scene.tunnels[DIRECT]
                .with_relay(|relay, out| relay.resume(0, &Progress::default(), out));
            let result = scene.leader.resume(DIRECT as u64, &state.unwrap());
            assert_eq!(result.is_ok(), catches_up);
        }
    }
}

#[test]
fn a_later_connection_without_a_relay_gets_no_mark() {
    let mut scene = Scene::new();
    scene.client(DURABLE).subscribe_with("state/#", 1);
    scene.exchange(true);
    scene.crash(usize::MAX);
    scene.resume(PUBLISHER);
    scene.retain(PUBLISHER, "state/0", "payload");
    scene.leader.accepts_directly = true;
    scene.connect("durable", 60);
    scene.send(3, usize::MAX, usize::MAX);
    scene.leader.commit(usize::MAX);
    let output = scene.leader.take_output(3);
    // The will of the earlier connection can follow the message.
    assert!(output.ends_with(b"payload") || output.ends_with(b"durable"));
}

#[test]
fn no_mark_is_sent_while_a_relay_could_pass_it_on() {
    let mut scene = Scene::new();
    scene
        .leader
        .shard
        .set_feature_level(feature_level::RELEASE_0_3);
    scene.retain(PUBLISHER, "t/clean", "payload");
    scene.leader.commit(usize::MAX);
    assert!(scene.leader.take_output(CLEAN as u64).ends_with(b"payload"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_subscriber_ends_with_the_retained_values(
        steps in prop::collection::vec(any::<[u8; 4]>(), 400),
        subscribe_at in 0..400_usize,
        qos in 0..3_u8,
    ) {
        let mut scene = Scene::new();
        let mut values = std::collections::BTreeMap::new();
        for (number, one) in steps.into_iter().enumerate() {
            if number == subscribe_at {
                scene.client(CLEAN).subscribe_with("state/#", qos);
            }
            if one[0] % 32 < 4 {
                let topic = TOPICS[usize::from(one[1]) % TOPICS.len()];
                scene.client(PUBLISHER).publish(QOS_1 | RETAIN, topic, &number.to_string());
                values.insert(topic, number.to_string());
            } else {
                step(&mut scene, number, one, &mut Vec::new());
            }
        }
        (0..3).for_each(|at| scene.resume(at));
        scene.exchange(true);
        for (topic, value) in values {
            let last = scene.client(CLEAN).messages.iter().rfind(|one| one.topic == topic);
            prop_assert_eq!(last.map(|one| &one.payload), Some(&value));
        }
        scene.assert_after_crashes(&[]);
    }
}
