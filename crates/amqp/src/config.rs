//! Settings of the protocol session.

use crate::sasl::Mechanism;

/// Settings shared by all AMQP connections. Defaults match RabbitMQ's where it has the setting.
#[derive(Clone, Debug)]
pub struct SessionConfig {
    /// Server property `product`.
    pub product: String,
    /// Server property `version`. `product_version` is always that of this crate.
    pub version: String,
    /// Server property `platform`.
    pub platform: String,
    /// Server property `copyright`.
    pub copyright: String,
    /// Server property `information`.
    pub information: String,
    /// Server property `cluster_name`.
    pub cluster_name: String,
    /// The SASL mechanisms offered to clients.
    pub mechanisms: Vec<Mechanism>,
    /// The maximum number of channels per connection; must not be 0.
    pub channel_max: u16,
    /// The maximum frame size; at least [`crate::frame::FRAME_BYTES_MIN`].
    pub frame_bytes_max: u32,
    /// The maximum frame size before `connection.tune-ok`.
    pub frame_bytes_max_before_tune: u32,
    /// The proposed heartbeat interval; the client's choice takes precedence.
    pub heartbeat_seconds: u16,
    /// The maximum size of a message body.
    pub message_bytes_max: u64,
    /// The maximum total size of a connection's partially received messages. The effective limit is
    /// at least `message_bytes_max`.
    pub assembling_bytes_max: u64,
    /// Larger bodies are passed to the core in chunks of this size.
    pub chunk_bytes: usize,
    /// The handshake timeout, which runs until the connection is open.
    pub handshake_ms: u64,
    /// The delay between a failed handshake and closing the socket.
    pub refusal_delay_ms: u64,
    /// The maximum time between `connection.close` and closing the socket.
    pub close_wait_ms: u64,
}

impl Default for SessionConfig {
    fn default() -> Self {
        Self {
            product: "Menzil".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            platform: "Rust".to_owned(),
            copyright: "The Menzil authors".to_owned(),
            information: "Licensed under MIT or Apache-2.0".to_owned(),
            cluster_name: "menzil".to_owned(),
            mechanisms: vec![Mechanism::AmqPlain, Mechanism::Plain],
            channel_max: 2047,
            frame_bytes_max: 131_072,
            frame_bytes_max_before_tune: 8192,
            heartbeat_seconds: 60,
            message_bytes_max: 16 * MIB,
            assembling_bytes_max: 64 * MIB,
            chunk_bytes: 1 << 20,
            handshake_ms: 10_000,
            refusal_delay_ms: 3000,
            close_wait_ms: 30_000,
        }
    }
}

const MIB: u64 = 1 << 20;
