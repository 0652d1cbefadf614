//! Runs Eclipse Mosquitto's packet sequences against the protocol session, checking the replies and
//! whether the connection stays open. The files belong to that project and are not in this
//! repository: `MENZIL_TEST_SEQUENCES` names their directory (see `sequence_files`).

use std::sync::Arc;

use menzil_mqtt::MqttConfig;
use serde_json::Value;

use super::sequence_files::{self, missing_byte};
use crate::broker::Broker;

fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(|byte| *byte != b' ').collect();
    let pairs = digits.chunks(2);
    pairs
        .map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect()
}

fn field(bytes: &[u8]) -> Vec<u8> {
    let mut out = (bytes.len() as u16).to_be_bytes().to_vec();
    out.extend_from_slice(bytes);
    out
}

fn packet(first: u8, body: &[u8]) -> Vec<u8> {
    assert!(body.len() < 0x4000);
    let mut out = vec![first];
    if body.len() < 0x80 {
        out.push(body.len() as u8);
    } else {
        out.extend([body.len() as u8 | 0x80, (body.len() >> 7) as u8]);
    }
    out.extend_from_slice(body);
    out
}

fn connect_packet(client_id: &str, level: u8) -> Vec<u8> {
    let mut body = field(if level == 3 { b"MQIsdp" } else { b"MQTT" });
    body.extend([level, 2, 0, 60]);
    if level == 5 {
        body.push(0);
    }
    body.extend(field(client_id.as_bytes()));
    packet(0x10, &body)
}

/// Compares packets. For CONNACK, only the flags and the code must match.
fn packets_match(received: &[u8], expected_bytes: &[u8]) -> bool {
    if expected_bytes.first() == Some(&0x20) && received.first() == Some(&0x20) {
        let flags_and_code = |packet: &[u8]| {
            let at = packet.iter().skip(1).position(|byte| *byte < 0x80).unwrap() + 2;
            packet.get(at..at + 2).map(<[u8]>::to_vec)
        };
        return flags_and_code(received) == flags_and_code(expected_bytes);
    }
    received == expected_bytes
}

/// Removes the first packet from the buffer and returns it.
fn first_packet(received: &mut Vec<u8>) -> Vec<u8> {
    let mut length = 0;
    let mut at = 1;
    loop {
        let Some(digit) = received.get(at) else {
            return std::mem::take(received);
        };
        length |= usize::from(digit & 0x7F) << (7 * (at - 1));
        at += 1;
        if digit & 0x80 == 0 {
            break;
        }
    }
    let end = (at + length).min(received.len());
    received.drain(..end).collect()
}

struct Player {
    broker: Broker,
    config: Arc<MqttConfig>,
    peer: u64,
    received: Vec<u8>,
}

impl Player {
    fn send(&mut self, bytes: &[u8], size: usize) {
        for piece in bytes.chunks(size) {
            self.broker.send(self.peer, piece);
        }
    }

    fn expect(&mut self, expected_bytes: &[u8], label: &str) -> Result<(), String> {
        self.received.extend(self.broker.take(self.peer));
        // A step may expect several packets.
        let mut rest = expected_bytes.to_vec();
        while !rest.is_empty() {
            let expected_bytes = first_packet(&mut rest);
            let received = first_packet(&mut self.received);
            if !packets_match(&received, &expected_bytes) {
                return Err(format!(
                    "{label}: got {received:02X?}, wanted {expected_bytes:02X?}"
                ));
            }
        }
        Ok(())
    }

    fn helper_publish(&mut self, step: &Value) {
        let qos = step["qos"].as_u64().unwrap() as u8;
        let helper = self.broker.accept(&self.config);
        self.broker.send(helper, &connect_packet("helper", 4));
        let mut body = field(step["topic"].as_str().unwrap().as_bytes());
        if qos > 0 {
            body.extend([0, 1]);
        }
        body.extend(step["payload"].as_str().unwrap().bytes());
        self.broker.send(helper, &packet(0x30 | qos << 1, &body));
        if qos == 2 {
            self.broker.send(helper, &[0x62, 2, 0, 1]);
        }
        let expected: &[u8] = match qos {
            0 => &[],
            1 => &[0x40, 2, 0, 1],
            _ => &[0x50, 2, 0, 1, 0x70, 2, 0, 1],
        };
        let received = self.broker.take(helper);
        assert_eq!(
            received,
            [&[0x20, 2, 0, 0], expected].concat(),
            "the helper"
        );
        self.broker.drop_socket(helper);
    }
}

/// Runs one sequence, sending the client's bytes in chunks of `size`.
fn play(name: &str, test: &Value, size: usize) -> Result<(), String> {
    let level = test["ver"].as_u64().unwrap_or(4) as u8;
    // The settings that the sequences assume; see docs/guides/migrating-from-mosquitto.md.
    let config = Arc::new(MqttConfig {
        reason_strings: false,
        optional_codes: false,
        lets_subscription_ids_pass: true,
        ..MqttConfig::default()
    });
    let mut broker = Broker::new();
    let peer = broker.accept(&config);
    let mut player = Player {
        broker,
        config,
        peer,
        received: Vec::new(),
    };
    if test["connect"].as_bool().unwrap_or(true) {
        player.send(&connect_packet(name, level), size);
        player.expect(&[0x20, 2, 0, 0], "CONNACK")?;
    }
    for step in test["msgs"].as_array().unwrap() {
        let payload = || hex(step["payload"].as_str().unwrap());
        match step["type"].as_str().unwrap() {
            "publish" => player.helper_publish(step),
            "send" => player.send(&[&payload(), missing_byte(name).as_slice()].concat(), size),
            _ => player.expect(&payload(), step["comment"].as_str().unwrap_or("reply"))?,
        }
    }
    let should_close = test["expect_disconnect"].as_bool().unwrap_or(true);
    if should_close {
        player.received.extend(player.broker.take(peer));
        if !player.received.is_empty() {
            return Err(format!("unexpected output: {:02X?}", player.received));
        }
        if !player.broker.is_closed(peer) {
            return Err("still open".to_owned());
        }
        return Ok(());
    }
    player.send(&[0xC0, 0], size);
    player.expect(&[0xD0, 0], "PINGRESP")
}

#[test]
#[ignore = "needs Mosquitto's packet sequences; `make test-all` runs it"]
fn session_matches_mosquitto_on_all_sequences() {
    let mut played = 0;
    let mut wrong = Vec::new();
    for file in sequence_files::all() {
        let groups: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        for group in groups.as_array().unwrap() {
            if group["disable"].as_bool().unwrap_or(false) {
                continue;
            }
            for test in group["tests"].as_array().unwrap() {
                let name = |of: &Value, label: &str| of[label].as_str().unwrap().to_owned();
                let name = format!("{} {}", name(group, "group"), name(test, "name"));
                for size in [usize::MAX, 1] {
                    if let Err(label) = play(&name, test, size) {
                        wrong.push(format!("{} | {name} | {label}", file.display()));
                        break;
                    }
                }
                played += 1;
            }
        }
    }
    assert!(played > 1000, "{played} played");
    let list = wrong.join("\n");
    assert!(wrong.is_empty(), "{} of {played}:\n{list}", wrong.len());
}
