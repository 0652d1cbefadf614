//! The relay's limits and refusals. `tests/mqtt/failover.rs` runs it with a shard.

use menzil_core::resume::{ChannelProgress, Outcome};
use proptest::prelude::*;

use super::*;
use crate::session::Denied;

const PING: &[u8] = b"\xC0\0";
const PONG: &[u8] = b"\xD0\0";

/// The relay of a connected MQTT 3.1.1 client.
fn open(config: MqttConfig) -> MqttRelay {
    let mut relay = MqttRelay::new(config.into());
    let out = &mut RelayOutput::default();
    relay.on_client_input(0, b"\x10\x0D\0\x04MQTT\x04\x02\0\x0A\0\x01c", out);
    relay.on_leader_output(0, b"\x20\x02\0\0", out);
    assert!(relay.is_open() && relay.buffered_bytes() == 0);
    assert_eq!(relay.idle_timeout_ms(), Some(15_000));
    relay
}

fn publish(packet_id: u8) -> [u8; 7] {
    [0x32, 5, 0, 1, b't', 0, packet_id]
}

fn progress(publishes: u64, forgotten: u64, refused: Option<u64>) -> Progress {
    let outcome = |number| Outcome {
        first: number,
        last: number,
        code: 0x97,
    };
    let channels = vec![ChannelProgress {
        publishes,
        outcomes_dropped_through: forgotten,
        outcomes: refused.map(outcome).into_iter().collect(),
        ..ChannelProgress::default()
    }];
    Progress { channels }
}

fn resume_after_three_publishes(config: MqttConfig, progress: &Progress) -> Option<RelayOutput> {
    let mut relay = open(config);
    let mut out = RelayOutput::default();
    relay.on_client_input(0, &[1, 2, 3].map(publish).concat(), &mut out);
    relay.resume(0, progress, &mut out).ok().map(|_| out)
}

#[test]
fn a_refusal_before_5_follows_the_listeners_setting() {
    let resume = |refused_before_5| {
        let config = MqttConfig {
            refused_before_5,
            ..MqttConfig::default()
        };
        resume_after_three_publishes(config, &progress(2, 0, Some(1)))
    };
    let out = resume(Denied::Silent).unwrap();
    assert_eq!(out.to_client, b"\x40\x02\0\x02");
    assert_eq!(out.to_leader, publish(3));
    assert!(resume(Denied::Close).is_none());
}

#[test]
fn an_unknown_result_or_impossible_progress_closes_the_connection() {
    let resumes =
        |progress| resume_after_three_publishes(MqttConfig::default(), &progress).is_some();
    assert!(resumes(progress(3, 0, None)));
    assert!(!resumes(progress(3, 1, None)));
    assert!(!resumes(progress(4, 0, None)));
}

#[test]
fn a_re_authentication_is_not_kept_or_resumed() {
    for is_complete in [false, true] {
        let mut relay = open(MqttConfig::default());
        let out = &mut RelayOutput::default();
        relay.on_client_input(0, b"\xF0\x02\x19\0", out);
        assert_eq!(relay.buffered_bytes(), 0);
        relay.on_leader_output(0, &[0xF0, 2, if is_complete { 0 } else { 0x18 }, 0], out);
        assert_eq!(
            relay.resume(0, &Progress::default(), out).is_ok(),
            is_complete
        );
    }
}

#[test]
fn each_ping_gets_one_answer_if_the_leader_returns() {
    let mut relay = open(MqttConfig::default());
    let mut out = RelayOutput::default();
    relay.on_client_input(0, PING, &mut out);
    relay.set_waiting(0, true, &mut out);
    relay.on_client_input(0, PING, &mut out);
    assert_eq!((&*out.to_leader, &*out.to_client), (PING, &*PONG.repeat(2)));
    relay.set_waiting(0, false, &mut out);
    relay.on_client_input(0, PING, &mut out);
    relay.on_leader_output(0, &PONG.repeat(3), &mut out);
    assert_eq!(
        (out.to_leader, out.to_client),
        (PING.repeat(3), PONG.repeat(3))
    );
}

#[test]
fn kept_input_is_limited_but_one_large_packet_is_completed() {
    let mut relay = open(MqttConfig::default());
    let out = &mut RelayOutput::default();
    relay.on_client_input(0, b"\x30\x80\x80\x80\x04\0\x01t", out);
    relay.on_client_input(0, &vec![0; (8 << 20) - 4], out);
    assert!(relay.wants_input());
    relay.set_waiting(0, true, out);
    assert!(!relay.wants_input());
    relay.set_waiting(0, false, out);
    relay.on_client_input(0, &[0], out);
    assert!(!relay.wants_input());
    relay.on_progress(&progress(1, 0, None));
    assert!(relay.wants_input() && relay.buffered_bytes() == 0);
}

proptest! {
    #[test]
    fn any_input_reaches_the_leader_unchanged(
        parts in prop::collection::vec(
            (prop::collection::vec(any::<u8>(), 0..9), any::<bool>()),
            0..40,
        ),
    ) {
        let mut relay = open(MqttConfig::default());
        let mut out = RelayOutput::default();
        for (bytes, is_waiting) in &parts {
            relay.set_waiting(0, *is_waiting, &mut out);
            relay.on_client_input(0, bytes, &mut out);
        }
        relay.set_waiting(0, false, &mut out);
        let input: Vec<u8> = parts.into_iter().flat_map(|(bytes, _)| bytes).collect();
        prop_assert_eq!(out.to_leader, input);
    }
}
