//! The demo's MQTT clients: sensors, a dashboard, and a tablet that is offline.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use super::{now, wave};
use crate::BenchError;
use crate::engine::RunStats;
use crate::mqtt::link::Link;
use crate::mqtt::wire::{Connect, Publish, Session, Version};

/// Where a sensor is, and its usual temperature in °C.
pub(super) struct Room {
    place: &'static str,
    usual_celsius: f64,
}

pub(super) const ROOMS: &[Room] = &[
    Room {
        place: "warehouse/freezer",
        usual_celsius: -18.0,
    },
    Room {
        place: "warehouse/dock",
        usual_celsius: 12.0,
    },
    Room {
        place: "office/lobby",
        usual_celsius: 21.0,
    },
];

const VERSION: Version = Version::V5;
const INTERVAL: Duration = Duration::from_secs(2);
/// The probability that a sensor publishes an alert in one interval.
const ALERT_PERCENT: u8 = 15;

#[derive(Clone, Copy)]
pub(super) enum Retention {
    Retained,
    NotRetained,
}

/// Publishes retained readings, and an occasional alert, until the connection fails.
pub(super) fn publish_readings(address: SocketAddr, room: &Room) -> Result<Infallible, BenchError> {
    let place = room.place;
    let client_id = format!("sensor-{}", place.replace('/', "-"));
    let link = connect(address, &client_id, Session::Clean)?;
    let mut packet_id = 0;
    send_periodically(link, |out| {
        let mut send = |name: &str, retention, payload: Value| {
            // Packet identifiers run from 1 to 65,535.
            packet_id = packet_id % u16::MAX + 1;
            let topic = format!("sensors/{place}/{name}");
            put_publish(out, &topic, packet_id, retention, &payload);
        };
        let time = now().as_secs();
        let temperature = noisy_reading(room.usual_celsius + wave(600.0), "°C", time);
        send("temperature", Retention::Retained, temperature);
        let humidity = noisy_reading(45.0 + 5.0 * wave(900.0), "%", time);
        send("humidity", Retention::Retained, humidity);
        if fastrand::u8(..100) < ALERT_PERCENT {
            let alert = json!({"alert": "door open", "time": time});
            send("alerts", Retention::NotRetained, alert);
        }
    })
}

/// Builds a reading with random noise, rounded to one decimal place.
fn noisy_reading(value: f64, unit: &str, time: u64) -> Value {
    let noise = fastrand::f64() * 0.4;
    let value = ((value + noise) * 10.0).round() / 10.0;
    json!({"value": value, "unit": unit, "time": time})
}

/// Receives all readings until the connection fails.
pub(super) fn receive_readings(address: SocketAddr) -> Result<Infallible, BenchError> {
    let mut link = connect(address, "dashboard", Session::Clean)?;
    link.subscribe(&["sensors/#".to_owned()], 0)?;
    send_periodically(link, |_| ())
}

/// Leaves a persistent session in which alerts accumulate, up to the broker's session limit.
pub(super) fn create_offline_session(address: SocketAddr) -> Result<(), BenchError> {
    let mut link = connect(address, "maintenance-tablet", Session::Durable)?;
    link.subscribe(&["sensors/+/+/alerts".to_owned()], 1)?;
    link.close();
    Ok(())
}

pub(super) fn connect(
    address: SocketAddr,
    client_id: &str,
    session: Session,
) -> Result<Link, BenchError> {
    let connect = Connect {
        version: VERSION,
        client_id,
        session,
        user: Some("guest"),
        password: Some("guest"),
    };
    Link::connect(address, None, connect).map(|(link, _)| link)
}

/// Sends what `produce` appends, once per interval, and discards the input.
pub(super) fn send_periodically(
    mut link: Link,
    mut produce: impl FnMut(&mut Vec<u8>),
) -> Result<Infallible, BenchError> {
    link.set_nonblocking()?;
    let mut input = Vec::new();
    // Reading requires counters and a time, but the demo measures nothing.
    let mut stats = RunStats::new();
    loop {
        link.read(&mut input, 0, &mut stats)?;
        if !link.has_output() {
            produce(link.output());
        }
        link.flush()?;
        thread::sleep(INTERVAL);
    }
}

/// Appends a PUBLISH with QoS 1.
pub(super) fn put_publish(
    out: &mut Vec<u8>,
    topic: &str,
    packet_id: u16,
    retention: Retention,
    payload: &Value,
) {
    let payload = payload.to_string();
    let publish = Publish {
        version: VERSION,
        topic,
        qos: 1,
        retain: matches!(retention, Retention::Retained),
        payload_bytes: payload.len(),
    };
    publish.encode(out);
    // `encode` writes placeholders for the packet identifier and the payload. Replace both, and
    // rewrite the property length of 0 that lies between them.
    out.truncate(out.len() - publish.offsets_from_end().id);
    out.extend_from_slice(&packet_id.to_be_bytes());
    out.push(0);
    out.extend_from_slice(payload.as_bytes());
}
