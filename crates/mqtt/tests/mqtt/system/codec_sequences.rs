//! Runs Eclipse Mosquitto's packet sequences against the codec alone. The files belong to that
//! project and are not in this repository: `MENZIL_TEST_SEQUENCES` names their directory, which
//! defaults to where `tests/interop/install.py mqtt-sequences` installs them.
//!
//! If a sequence leaves the connection open, all its packets must decode. Otherwise the codec must
//! reject a packet with the expected reason code, unless the sequence is listed below as needing
//! the protocol session.

use menzil_mqtt::codec::{Decoded, ReasonCode, Rules, Version, Violation, decode, decode_connect};
use serde_json::Value;

use super::sequence_files;

/// The result of decoding the client's bytes in one sequence.
#[derive(Debug, PartialEq)]
enum Outcome {
    AllDecoded,
    Refused(Violation),
    Unfinished,
}

struct Sequence {
    name: String,
    /// `None` until CONNECT.
    version: Option<Version>,
    sent: Vec<Vec<u8>>,
    /// The expected reason code of DISCONNECT or of a failing CONNACK, or 0.
    expected: u8,
    is_closed: bool,
}

fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(|byte| *byte != b' ').collect();
    digits
        .chunks(2)
        .map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect()
}

fn sequence(group: &Value, test: &Value) -> Sequence {
    let version = match test["ver"].as_u64().unwrap_or(4) {
        3 => Version::V3_1,
        4 => Version::V3_1_1,
        _ => Version::V5,
    };
    let mut sent = Vec::new();
    let mut expected = 0;
    for step in test["msgs"].as_array().unwrap() {
        let payload = || hex(step["payload"].as_str().unwrap());
        match step["type"].as_str().unwrap() {
            "send" => sent.push(payload()),
            "recv" => match payload().as_slice() {
                [0xE0, 1, code] => expected = *code,
                [0x20, _, _, code, ..] if *code > 0 => expected = *code,
                _ => {}
            },
            _ => {}
        }
    }
    Sequence {
        name: format!(
            "{} {}",
            group["group"].as_str().unwrap().trim(),
            test["name"].as_str().unwrap()
        ),
        version: test["connect"].as_bool().unwrap_or(true).then_some(version),
        sent,
        expected,
        is_closed: test["expect_disconnect"].as_bool().unwrap_or(true),
    }
}

/// Decodes the client's bytes in chunks of `size`.
fn play(sequence: &Sequence, size: usize) -> Outcome {
    let rules = Rules::default();
    let mut bytes: Vec<u8> = sequence.sent.concat();
    bytes.extend(sequence_files::missing_byte(&sequence.name));
    let mut version = sequence.version;
    let mut buffered = Vec::new();
    for piece in bytes.chunks(size) {
        buffered.extend_from_slice(piece);
        loop {
            let (taken, now) = match version {
                None => match decode_connect(&buffered, &rules) {
                    Ok(Decoded::Packet(connect, taken)) => (taken, Some(connect.version)),
                    Ok(Decoded::Incomplete(needed)) => {
                        assert!(needed > buffered.len());
                        break;
                    }
                    Err(violation) => return Outcome::Refused(violation),
                },
                Some(of) => match decode(&buffered, of, &rules) {
                    Ok(Decoded::Packet(_, taken)) => (taken, version),
                    Ok(Decoded::Incomplete(needed)) => {
                        assert!(needed > buffered.len());
                        break;
                    }
                    Err(violation) => return Outcome::Refused(violation),
                },
            };
            version = now;
            buffered.drain(..taken);
        }
    }
    if buffered.is_empty() {
        Outcome::AllDecoded
    } else {
        Outcome::Unfinished
    }
}

/// Checks the outcome. Returns `Ok(false)` if only the session can close the connection.
fn check_outcome(sequence: &Sequence, outcome: &Outcome) -> Result<bool, String> {
    match outcome {
        Outcome::AllDecoded if !sequence.is_closed => Ok(true),
        Outcome::AllDecoded => Ok(false),
        Outcome::Unfinished => Err("unfinished".to_owned()),
        Outcome::Refused(violation) if !sequence.is_closed => Err(format!("refused: {violation}")),
        Outcome::Refused(violation) => {
            let is_before_connect = violation.version.is_none() || sequence.version.is_none();
            let reported = violation.reason();
            let is_expected = match (violation.version, sequence.expected) {
                (_, 0) if is_before_connect => true,
                (None, 1) => reported == ReasonCode::UnsupportedVersion,
                (Some(Version::V5), 0) => !violation.wants_answer(),
                (Some(Version::V5), code) => violation.wants_answer() && reported.number() == code,
                (_, code) => code == 0,
            };
            if is_expected {
                Ok(true)
            } else {
                Err(format!(
                    "expected 0x{:02X}, got 0x{:02X}: {violation}",
                    sequence.expected,
                    reported.number()
                ))
            }
        }
    }
}

/// Parts of the names of sequences that depend on connection state or server policy.
const NEEDS_SESSION: &[&str] = &[
    " FLOW QoS ",
    "topic alias > max topic alias",
    " DISCONNECT E0 long",
    " DISCONNECT E0 valid",
    " DISCONNECT E0 RC=0x",
    " DISCONNECT E0 non-zero session expiry",
    " DISCONNECT ALLOWED PROPERTIES E0 with ",
    " CONNECT 10 empty client ID",
    " CONNECT tiny max packet",
    " unsupported authentication method",
];

#[test]
#[ignore = "needs Mosquitto's packet sequences; `make test-all` runs it"]
fn codec_accepts_or_rejects_each_sequence_as_expected() {
    let mut count = 0;
    let mut refused = 0;
    let mut rest = Vec::new();
    let mut wrong = Vec::new();
    for file in sequence_files::all() {
        let text = std::fs::read(file).unwrap();
        let groups: Value = serde_json::from_slice(&text).unwrap();
        for group in groups.as_array().unwrap() {
            if group["disable"].as_bool().unwrap_or(false) {
                continue;
            }
            for test in group["tests"].as_array().unwrap() {
                let sequence = sequence(group, test);
                let outcome = play(&sequence, usize::MAX);
                count += 1;
                refused += usize::from(matches!(outcome, Outcome::Refused(_)));
                for size in [1, 2, 5] {
                    assert_eq!(
                        outcome,
                        play(&sequence, size),
                        "{} by {size}",
                        sequence.name
                    );
                }
                match check_outcome(&sequence, &outcome) {
                    Ok(true) => {}
                    Ok(false) => rest.push(sequence.name),
                    Err(why) => wrong.push(format!("{}: {why}", sequence.name)),
                }
            }
        }
    }
    eprintln!(
        "{count} sequences, {refused} refused, {} for the session",
        rest.len()
    );
    assert!(
        wrong.is_empty(),
        "{} have the wrong outcome:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
    rest.retain(|name| !NEEDS_SESSION.iter().any(|part| name.contains(part)));
    assert!(
        rest.is_empty(),
        "{} are left to the session:\n{}",
        rest.len(),
        rest.join("\n")
    );
}
