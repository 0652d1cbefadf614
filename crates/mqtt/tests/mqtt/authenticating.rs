//! Tests of enhanced authentication and re-authentication.

use base64ct::{Base64, Encoding as _};
use hmac::{Hmac, KeyInit as _, Mac as _};
use menzil_mqtt::codec::{Packet, Property, PropertyId, ReasonCode};
use menzil_mqtt::{
    Admission, Login, MqttConfig, SCRAM_SHA_256, ScramCredentials, ScramExchange, ScramFirst,
};
use sha2::{Digest as _, Sha256};

use crate::broker::{anonymous, name};
use crate::client::{Clients, ConnectOptions, v4, v5};

/// A method of two rounds, whose second answer has to be `yes`.
fn two_step_method(login: &Login) -> Admission {
    let Some(step) = &login.step else {
        return anonymous(login);
    };
    let granted = Admission::Granted {
        user: name("ann"),
        data: Some(b"bye".to_vec()),
    };
    let reason = ReasonCode::BadCredentials;
    match (&*step.method, step.round, &*step.data) {
        (b"TWICE", 0, data) => Admission::Challenge {
            data: [b"why ", data].concat(),
        },
        (b"TWICE", 1, b"yes") => granted,
        (b"TWICE", ..) => Admission::Refused { reason },
        _ => anonymous(login),
    }
}

fn new_clients() -> Clients {
    let mut clients = Clients::with(MqttConfig {
        reason_strings: false,
        receive_max: u16::MAX,
        packet_bytes_max: u32::MAX,
        topic_alias_max: 0,
        ..MqttConfig::default()
    });
    clients.broker.admit = Box::new(two_step_method);
    clients
}

fn connect_options(method: &'static str) -> ConnectOptions {
    let data = PropertyId::AuthenticationData;
    v5("c")
        .with(Property::Text(
            PropertyId::AuthenticationMethod,
            method.as_bytes(),
        ))
        .with(Property::Binary(data, b"me"))
}

const CONTINUE: ReasonCode = ReasonCode::ContinueAuthentication;
const REAUTHENTICATE: ReasonCode = ReasonCode::Reauthenticate;

#[test]
fn authentication_may_take_several_steps() {
    let mut clients = new_clients();
    let (peer, received) = clients.send_connect(&connect_options("TWICE"));
    let expected = "AUTH 18, Authentication Method TWICE, Authentication Data why me";
    assert_eq!(received, [expected]);
    let received = clients.auth(peer, CONTINUE, "TWICE", "yes");
    assert_eq!(
        received,
        ["CONNACK 00, Authentication Method TWICE, Authentication Data bye"]
    );
    assert_eq!(clients.broker.inbound(peer).user(), &name("ann"));
    assert_eq!(clients.packet(peer, &Packet::PingReq), ["PINGRESP"]);

    let (peer, _) = clients.send_connect(&connect_options("TWICE"));
    let received = clients.auth(peer, CONTINUE, "TWICE", "no");
    assert_eq!(received, ["CONNACK 86", "closed"]);
    assert_eq!(
        clients.send_connect(&connect_options("ODD")).1,
        ["CONNACK 8C", "closed"]
    );
}

#[test]
fn only_auth_with_the_same_method_is_allowed_after_a_challenge() {
    let mut clients = new_clients();
    let (peer, _) = clients.send_connect(&connect_options("TWICE"));
    let received = clients.packet(peer, &Packet::PingReq);
    assert_eq!(received, ["CONNACK 82", "closed"]);
    let (peer, _) = clients.send_connect(&connect_options("TWICE"));
    let received = clients.auth(peer, CONTINUE, "OTHER", "yes");
    assert_eq!(received, ["CONNACK 82", "closed"]);
    let (peer, _) = clients.send_connect(&connect_options("TWICE"));
    let received = clients.auth(peer, REAUTHENTICATE, "TWICE", "yes");
    assert_eq!(received, ["CONNACK 82", "closed"]);
    let (peer, _) = clients.send_connect(&connect_options("TWICE"));
    let received = clients.disconnect(peer, ReasonCode::Success, &[]);
    assert_eq!(received, ["closed"]);
    // A client that does not answer the challenge times out.
    let (peer, _) = clients.send_connect(&connect_options("TWICE"));
    clients.broker.advance_clock(10_000);
    assert_eq!(clients.take_packets(peer), ["closed"]);
}

#[test]
fn publishing_continues_during_reauthentication() {
    let mut clients = new_clients();
    let (peer, _) = clients.send_connect(&connect_options("TWICE"));
    clients.auth(peer, CONTINUE, "TWICE", "yes");
    for _ in 0..2 {
        let received = clients.auth(peer, REAUTHENTICATE, "TWICE", "again");
        let expected = "AUTH 18, Authentication Method TWICE, Authentication Data why again";
        assert_eq!(received, [expected]);
        assert_eq!(clients.publish(peer, 1, 1, "t", ""), ["PUBACK 1 10"]);
        let received = clients.auth(peer, CONTINUE, "TWICE", "yes");
        let done = "AUTH 00, Authentication Method TWICE, Authentication Data bye";
        assert_eq!(received, [done]);
    }
    clients.auth(peer, REAUTHENTICATE, "TWICE", "again");
    let received = clients.auth(peer, CONTINUE, "TWICE", "no");
    assert_eq!(received, ["DISCONNECT 87", "closed"]);
}

#[test]
fn unexpected_auth_is_a_protocol_error() {
    let mut clients = new_clients();
    let refused = ["DISCONNECT 82", "closed"];
    let peer = clients.connect(&v5("c"));
    assert_eq!(
        clients.auth(peer, REAUTHENTICATE, "TWICE", ""),
        refused,
        "no method"
    );
    let start = |clients: &mut Clients| {
        let (peer, _) = clients.send_connect(&connect_options("TWICE"));
        clients.auth(peer, CONTINUE, "TWICE", "yes");
        peer
    };
    let peer = start(&mut clients);
    assert_eq!(clients.auth(peer, CONTINUE, "TWICE", ""), refused);
    let peer = start(&mut clients);
    assert_eq!(clients.auth(peer, REAUTHENTICATE, "OTHER", ""), refused);
    let peer = start(&mut clients);
    assert_eq!(
        clients.auth(peer, ReasonCode::Success, "TWICE", ""),
        refused
    );
    let older = clients.connect(&v4("d"));
    assert_eq!(clients.send(older, &[0xF0, 0]), ["closed"]);
}

/// Performs a SCRAM step as a driver would, keeping the state between steps in `exchange`.
fn scram(exchange: &mut Option<ScramExchange>, login: &Login) -> Admission {
    let reason = ReasonCode::BadCredentials;
    let Some(step) = login
        .step
        .as_ref()
        .filter(|step| step.method == SCRAM_SHA_256)
    else {
        return anonymous(login);
    };
    if step.round == 0 {
        let Ok(first) = ScramFirst::read(&step.data) else {
            return Admission::Refused { reason };
        };
        let credentials = ScramCredentials::derive(b"pencil", b"salt", 64);
        let (next, data) = first.answer(credentials, 5);
        *exchange = Some(next);
        return Admission::Challenge { data };
    }
    let exchange = exchange.take().unwrap();
    let user = name(str::from_utf8(exchange.user()).unwrap());
    match exchange.finish(&step.data) {
        Ok(data) => Admission::Granted {
            user,
            data: Some(data),
        },
        Err(_) => Admission::Refused { reason },
    }
}

/// Computes the client's final SCRAM message for a challenge.
fn proof(password: &str, first: &str, challenge: &str) -> String {
    let hmac = |key: &[u8], bytes: &[u8]| -> [u8; 32] {
        let mut mac = Hmac::<Sha256>::new_from_slice(key).unwrap();
        mac.update(bytes);
        mac.finalize().into_bytes().into()
    };
    let nonce = challenge.split(',').next().unwrap();
    let without_proof = format!("c=biws,{nonce}");
    let mut block = hmac(password.as_bytes(), b"salt\0\0\0\x01");
    let mut salted = block;
    for _ in 1..64 {
        block = hmac(password.as_bytes(), &block);
        salted.iter_mut().zip(block).for_each(|(a, b)| *a ^= b);
    }
    let mut key = hmac(&salted, b"Client Key");
    let auth_message = format!("{first},{challenge},{without_proof}");
    let signature = hmac(&Sha256::digest(key), auth_message.as_bytes());
    key.iter_mut().zip(signature).for_each(|(a, b)| *a ^= b);
    format!("{without_proof},p={}", Base64::encode_string(&key))
}

#[test]
fn scram_accepts_only_the_correct_password() {
    let mut clients = new_clients();
    let mut exchange = None;
    clients.broker.admit = Box::new(move |login| scram(&mut exchange, login));
    let first = "n=ann,r=nonce";
    let options = v5("c")
        .with(Property::Text(
            PropertyId::AuthenticationMethod,
            SCRAM_SHA_256,
        ))
        .with(Property::Binary(
            PropertyId::AuthenticationData,
            b"n,,n=ann,r=nonce",
        ));
    let challenge = |received: &[String]| {
        let (_, data) = received[0].split_once("Authentication Data ").unwrap();
        data.to_owned()
    };
    let (peer, received) = clients.send_connect(&options);
    let last = proof("pencil", first, &challenge(&received));
    let received = clients.auth(peer, CONTINUE, "SCRAM-SHA-256", &last);
    assert!(received[0].starts_with("CONNACK 00"), "{received:?}");
    assert!(
        received[0].contains("Authentication Data v="),
        "{received:?}"
    );
    assert_eq!(clients.broker.inbound(peer).user(), &name("ann"));
    let received = clients.auth(peer, REAUTHENTICATE, "SCRAM-SHA-256", "n,,n=ann,r=other");
    let last = proof("pencil", "n=ann,r=other", &challenge(&received));
    let received = clients.auth(peer, CONTINUE, "SCRAM-SHA-256", &last);
    assert!(received[0].starts_with("AUTH 00"), "{received:?}");

    let (peer, received) = clients.send_connect(&options);
    let last = proof("pencils", first, &challenge(&received));
    let received = clients.auth(peer, CONTINUE, "SCRAM-SHA-256", &last);
    assert_eq!(received, ["CONNACK 86", "closed"]);
}
