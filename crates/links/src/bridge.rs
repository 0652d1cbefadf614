//! The definition of an MQTT bridge, with mosquitto's keys.
//!
//! A bridge is an MQTT client of another broker. It has a session there and a *local session* on
//! this broker, and forwards the messages that its `topic` lines select.

mod address;
mod backpressure;
mod handshake;
mod local;
mod outgoing;
mod overflow;
mod packets;
mod relay;
mod subscriptions;
mod task;
mod topic;
mod waiting;

use std::time::Duration;

use menzil_base::tls::{BridgeTls, CaTracker};
use menzil_mqtt::codec::{TextPolicy, TopicName, Version};
use serde_json::Value;

use self::address::Address;
use self::topic::{Direction, Route};
use crate::endpoints::Endpoint;
use crate::keys::{DefinitionReader, levels};

pub(crate) use task::run;

/// The payloads of the messages on a [`StateTopic`].
const STATE_CONNECTED: &[u8] = b"1";
const STATE_DISCONNECTED: &[u8] = b"0";
/// MQTT reason codes from this value on are failures.
const FAILURE_CODE_MIN: u8 = 0x80;

const KEEPALIVE_SECONDS_MIN: u32 = 5;
const DEFAULT_PAUSE_RANGE_SECONDS: [u64; 2] = [0, 30];

const VERSIONS: [(&str, Version); 3] = [
    ("mqttv31", Version::V3_1),
    ("mqttv311", Version::V3_1_1),
    ("mqttv50", Version::V5),
];
/// The values of `bridge_tls_version`, which is a minimum, each with whether it requires TLS 1.3.
const TLS_VERSIONS: [(&str, bool); 3] = [("tlsv1.1", false), ("tlsv1.2", false), ("tlsv1.3", true)];
/// The values of `start_type`, each with whether the bridge reconnects after a failure.
const START_TYPES: [(&str, bool); 2] = [("automatic", true), ("once", false)];

#[derive(Clone, PartialEq)]
pub(crate) struct Bridge {
    addresses: Vec<Address>,
    /// Whether the addresses have equal priority. If not, the bridge returns to the first when it
    /// is reachable again.
    is_round_robin: bool,
    bind_address: Option<String>,
    tls: Option<BridgeTls>,
    routes: Vec<Route>,
    version: Version,
    client_id: String,
    local_client_id: String,
    user: Option<String>,
    password: Option<String>,
    /// Whether each connection starts a clean session on the other broker.
    is_clean: bool,
    /// Whether each connection starts a clean local session.
    is_locally_clean: bool,
    session_expiry_seconds: u32,
    keepalive_seconds: u16,
    receive_max: Option<u16>,
    /// The size limit of the packets that the bridge sends.
    packet_bytes_max: u32,
    /// Whether the bridge identifies itself as one, so that its messages are not echoed back.
    identifies_as_bridge: bool,
    /// Whether outgoing messages keep their retain flag.
    keeps_retain: bool,
    /// Whether the bridge removes old remote subscriptions for lines that are now `out`.
    unsubscribes: bool,
    /// Whether one refused subscription makes the connection fail.
    needs_all_subscriptions: bool,
    state_topic: Option<StateTopic>,
    reconnects: bool,
    /// The shortest and longest pause between attempts to connect.
    pause_min: Duration,
    pause_max: Duration,
    /// The limit in messages per second for each direction, if there is one.
    rate_limit: Option<u32>,
}

/// The topic on which a bridge publishes its state as a retained message.
#[derive(Clone, PartialEq)]
struct StateTopic {
    name: String,
    /// Whether the state is published on the other broker as well as on this one.
    is_published_remotely: bool,
}

impl Bridge {
    /// Parses a definition, whose keys are mosquitto's with `-` in place of `_`. The bridge's
    /// `name` and this machine's `host` name form the default client identifier.
    pub(crate) fn parse(value: &Value, name: &str, host: &str) -> Result<Self, String> {
        let mut definition = DefinitionReader::from_json(value)?;
        let keys = &mut definition;
        let client_id =
            take_string(keys, "remote-clientid")?.unwrap_or_else(|| format!("{host}.{name}"));
        let local_client_id =
            take_string(keys, "local-clientid")?.unwrap_or_else(|| format!("local.{client_id}"));
        if client_id.is_empty() || local_client_id.is_empty() {
            return Err("remote-clientid: a client identifier must not be empty".to_owned());
        }

        let tls = take_tls(keys)?;
        let addresses = keys.take("address", |value| parse_addresses(value, tls.is_some()))?;
        let routes_by_line = keys.take("topic", parse_topic_lines)?;
        let addresses = addresses
            .ok_or_else(|| keys.missing_key_error("address", "it is required, as HOST:PORT"))?;
        let routes_by_line = routes_by_line.ok_or_else(|| {
            keys.missing_key_error("topic", "it is required, such as \"sensors/# out 1\"")
        })?;

        let pauses = keys.take("restart-timeout", parse_pauses)?;
        let [pause_min, pause_max] = pauses
            .unwrap_or(DEFAULT_PAUSE_RANGE_SECONDS)
            .map(Duration::from_secs);
        let is_clean = keys.take_bool_or("cleansession", false)?;
        let expiry = keys.take_number("bridge-session-expiry-interval", 0, u32::MAX)?;
        let packet_bytes_max = keys.take_number("bridge-max-packet-size", 0, u32::MAX)?;

        let bridge = Self {
            addresses,
            is_round_robin: keys.take_bool_or("round-robin", false)?,
            bind_address: take_string(keys, "bridge-bind-address")?,
            tls,
            routes: routes_by_line.concat(),
            version: keys
                .take_choice("bridge-protocol-version", &VERSIONS)?
                .unwrap_or(Version::V3_1_1),
            state_topic: take_state_topic(keys, &client_id)?,
            client_id,
            local_client_id,
            user: take_string(keys, "remote-username")?,
            password: take_string(keys, "remote-password")?,
            is_clean,
            is_locally_clean: keys.take_bool_or("local-cleansession", is_clean)?,
            session_expiry_seconds: expiry.unwrap_or(if is_clean { 0 } else { u32::MAX }),
            keepalive_seconds: take_u16(keys, "keepalive-interval", KEEPALIVE_SECONDS_MIN)?
                .unwrap_or(60),
            receive_max: take_u16(keys, "bridge-receive-maximum", 1)?,
            packet_bytes_max: packet_bytes_max.filter(|max| *max > 0).unwrap_or(u32::MAX),
            identifies_as_bridge: keys.take_bool_or("try-private", true)?,
            keeps_retain: keys.take_bool_or("bridge-outgoing-retain", true)?,
            unsubscribes: keys.take_bool_or("bridge-attempt-unsubscribe", true)?,
            needs_all_subscriptions: keys.take_bool_or("bridge-fatal-sub-errors", false)?,
            reconnects: keys
                .take_choice("start-type", &START_TYPES)?
                .unwrap_or(true),
            pause_min,
            pause_max,
            rate_limit: keys.take_number("rate-limit", 1, u32::MAX)?,
        };
        definition.finish("a bridge")?;
        levels::check_declared(value)?;
        Ok(bridge)
    }

    /// Describes the local end and the remote end, in that order, for the HTTP API.
    pub(crate) fn endpoints(&self) -> [Endpoint; 2] {
        let filters = |direction| {
            self.routes(direction)
                .map(|route| route.filter.clone())
                .collect()
        };
        let local = Endpoint {
            topics: filters(Direction::Out),
            ..Endpoint::default()
        };
        let remote = Endpoint {
            uri: self
                .addresses
                .first()
                .map_or_default(|address| address.display_uri.clone()),
            topics: filters(Direction::In),
            ..Endpoint::default()
        };
        [local, remote]
    }

    pub(crate) fn remote_topic(&self, topic: &[u8]) -> Option<Vec<u8>> {
        self.map_topic(Direction::Out, topic)
    }

    fn routes(&self, direction: Direction) -> impl Iterator<Item = &Route> {
        self.routes
            .iter()
            .filter(move |route| route.direction == direction)
    }

    /// Returns the topic under which a message is forwarded, or `None` if no `topic` line matches.
    fn map_topic(&self, direction: Direction, topic: &[u8]) -> Option<Vec<u8>> {
        topic::map_topic(self.routes(direction), topic)
    }

    fn is_state_topic(&self, topic: &[u8]) -> bool {
        self.state_topic
            .as_ref()
            .is_some_and(|state_topic| state_topic.name.as_bytes() == topic)
    }
}

/// Reads the TLS options. As in mosquitto, TLS is on only if a key names certificates or selects
/// those of the system. Otherwise this returns `None`.
fn take_tls(keys: &mut DefinitionReader) -> Result<Option<BridgeTls>, String> {
    let files = ["cafile", "capath", "certfile", "keyfile"];
    let has_file = files
        .iter()
        .any(|key| keys.contains(&format!("bridge-{key}")));
    if keys.contains("bridge-keyfile") && !keys.contains("bridge-certfile") {
        return Err("bridge-keyfile: it needs bridge_certfile".to_owned());
    }
    let tls = BridgeTls {
        ca_file: take_string(keys, "bridge-cafile")?
            .unwrap_or_default()
            .into(),
        ca_directory: take_string(keys, "bridge-capath")?
            .unwrap_or_default()
            .into(),
        trusts_system_cas: keys.take_bool_or("bridge-tls-use-os-certs", false)?,
        certificate: take_string(keys, "bridge-certfile")?
            .unwrap_or_default()
            .into(),
        key: take_string(keys, "bridge-keyfile")?
            .unwrap_or_default()
            .into(),
        key_password: take_string(keys, "bridge-key-password")?.unwrap_or_default(),
        verifies_host_name: !keys.take_bool_or("bridge-insecure", false)?,
        requires_tls_1_3: keys.take_choice("bridge-tls-version", &TLS_VERSIONS)? == Some(true),
        alpn: take_string(keys, "bridge-alpn")?.unwrap_or_default(),
        ca_tracker: CaTracker::default(),
    };
    if tls.alpn.len() > u8::MAX.into() {
        return Err("bridge-alpn: it must have at most 255 bytes".to_owned());
    }
    Ok((has_file || tls.trusts_system_cas).then_some(tls))
}

/// Reads the notification keys. Returns `None` if notifications are off.
fn take_state_topic(
    keys: &mut DefinitionReader,
    client_id: &str,
) -> Result<Option<StateTopic>, String> {
    let topic = take_string(keys, "notification-topic")?
        .unwrap_or_else(|| format!("$SYS/broker/connection/{client_id}/state"));
    let is_published_remotely = !keys.take_bool_or("notifications-local-only", false)?;
    if !keys.take_bool_or("notifications", true)? {
        return Ok(None);
    }
    TopicName::parse(topic.as_bytes(), TextPolicy::default(), u16::MAX)
        .map_err(|_| "notification-topic: it must be a topic without wildcards")?;
    Ok(Some(StateTopic {
        name: topic,
        is_published_remotely,
    }))
}

fn parse_addresses(value: &Value, is_tls: bool) -> Result<Vec<Address>, String> {
    parse_strings(value)?
        .into_iter()
        .map(|address| Address::parse(address, is_tls))
        .collect()
}

fn parse_topic_lines(value: &Value) -> Result<Vec<Vec<Route>>, String> {
    parse_strings(value)?
        .into_iter()
        .map(Route::parse)
        .collect()
}

/// Parses `restart_timeout` into the shortest and the longest pause between attempts, in seconds.
fn parse_pauses(value: &Value) -> Result<[u64; 2], String> {
    let seconds = |value: &Value| {
        value
            .as_u64()
            .filter(|seconds| u32::try_from(*seconds).is_ok())
    };
    let bounds = match value.as_array().map(Vec::as_slice) {
        Some([min, max]) => (seconds(min), seconds(max)),
        _ => (Some(0), seconds(value)),
    };
    match bounds {
        (Some(min), Some(max)) if min <= max && max > 0 => Ok([min, max]),
        _ => Err("write the longest pause in seconds, or the shortest and the longest".to_owned()),
    }
}

fn take_string(keys: &mut DefinitionReader, key: &str) -> Result<Option<String>, String> {
    keys.take(key, |value| {
        value
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| "it must be a string".to_owned())
    })
}

fn take_u16(keys: &mut DefinitionReader, key: &str, min: u32) -> Result<Option<u16>, String> {
    let number = keys.take_number(key, min, u16::MAX.into())?;
    Ok(number.and_then(|number| number.try_into().ok()))
}

/// Parses a string, or a list of strings that is not empty.
fn parse_strings(value: &Value) -> Result<Vec<&str>, &'static str> {
    let values = value
        .as_array()
        .map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
    let strings: Option<Vec<_>> = values.iter().map(Value::as_str).collect();
    strings
        .filter(|strings| !strings.is_empty())
        .ok_or("it must be a string, or a list of them")
}
