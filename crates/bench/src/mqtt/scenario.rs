//! The MQTT scenarios. Each is a kind of run with default options, which the user can override.

use crate::scenario::Scenario;

/// The procedure that a scenario runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Publishes for a set time or number of messages. With `--offline`, the subscribers are
    /// disconnected meanwhile, and receive the messages afterwards.
    Flow,
    /// Stores retained messages, and can read them with one wildcard subscription.
    Retained(AfterStore),
    /// Opens idle connections.
    IdleConnections,
    /// Creates persistent sessions and disconnects them.
    IdleSessions,
    /// Reconnects many persistent sessions.
    Storm,
    /// Publishes single messages, without and with an offline session that stores them.
    Puback,
}

/// Whether the stored retained messages are only cleared, or are read back first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterStore {
    Clear,
    Read,
}

pub(crate) const SCENARIOS: &[Scenario<Kind>] = &[
    Scenario::new(
        "qos0",
        Kind::Flow,
        "--qos 0",
        "One publisher and one subscriber",
    ),
    Scenario::new(
        "qos1",
        Kind::Flow,
        "--qos 1 --window 100",
        "The same at QoS 1",
    ),
    Scenario::new(
        "qos2",
        Kind::Flow,
        "--qos 2 --window 20",
        "The same at QoS 2",
    ),
    Scenario::new(
        "fanout0",
        Kind::Flow,
        "--qos 0 --subscribers 100 --backlog 100k",
        "Each message goes to 100 subscribers",
    ),
    Scenario::new(
        "fanout1",
        Kind::Flow,
        "--qos 1 --window 20 --subscribers 100 --backlog 100k",
        "The same at QoS 1",
    ),
    Scenario::new(
        "fanin",
        Kind::Flow,
        "--qos 0 --publishers 100 --topics 100",
        "100 publishers and topics, one subscriber",
    ),
    Scenario::new(
        "shared",
        Kind::Flow,
        "--version 5 --qos 1 --window 100 --subscribers 10 --shared 1",
        "One shared subscription with 10 members",
    ),
    Scenario::new(
        "latency",
        Kind::Flow,
        "--qos 1 --window 100 --rate 1000 --stamp",
        "Publish-to-delivery latency at a low rate",
    ),
    Scenario::new(
        "offline",
        Kind::Flow,
        "--offline --qos 1 --window 100",
        "Publish to an offline persistent session, then drain it",
    ),
    Scenario::new(
        "drain",
        Kind::Flow,
        "--offline --qos 1 --window 100 --messages 500k",
        "The same with 500,000 messages",
    ),
    Scenario::new(
        "puback",
        Kind::Puback,
        "--qos 1 --messages 500",
        "PUBACK latency without and with an offline session",
    ),
    Scenario::new(
        "retained-load",
        Kind::Retained(AfterStore::Clear),
        "--retained 1M --qos 1 --window 100",
        "Store a million retained messages and measure memory",
    ),
    Scenario::new(
        "retained-read",
        Kind::Retained(AfterStore::Read),
        "--retained 1M --qos 1 --window 100",
        "The same, then a subscriber to # receives them all",
    ),
    Scenario::new(
        "idle-connections",
        Kind::IdleConnections,
        "--connections 1000",
        "Memory of idle connections",
    ),
    Scenario::new(
        "idle-sessions",
        Kind::IdleSessions,
        "--sessions 10k --qos 1",
        "Memory of offline sessions with one subscription each",
    ),
    Scenario::new(
        "storm",
        Kind::Storm,
        "--connections 5000 --ramp 500 --qos 1",
        "5,000 persistent sessions reconnect within 10 s",
    ),
];
