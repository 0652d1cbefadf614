//! Schemas of connections, channels and consumers.

use utoipa::ToSchema;

use super::FieldTable;
use super::rates::{DataRates, MessageStats};
use crate::doctor::ConsumerState;

#[derive(ToSchema)]
pub(crate) struct Connection {
    #[serde(flatten)]
    details: ConnectionDetails,
    node: String,
    r#type: String,
    /// The `connection_name` or MQTT client identifier that the client chose.
    client_name: Option<String>,
    /// The container ID of an AMQP 1.0 client.
    container_id: Option<String>,
    /// The protocol and its version, such as `AMQP 0-9-1`.
    protocol: String,
    /// `running`, `flow`, `blocking` or `blocked`.
    state: String,
    vhost: String,
    user: String,
    host: String,
    port: u16,
    /// When the connection was opened, in milliseconds since 1970.
    connected_at: u64,
    /// Reads from the socket.
    recv_cnt: u64,
    /// Writes to the socket.
    send_cnt: u64,
    /// The heartbeat or keep-alive interval in seconds.
    timeout: u64,
    /// Includes `connection_name` if an AMQP client set one, and `client_id` for MQTT.
    client_properties: FieldTable,
    /// The SASL mechanism of an AMQP connection.
    auth_mechanism: Option<String>,
    /// The number of channels of an AMQP connection. In AMQP 1.0, each link counts as a channel.
    channels: Option<u64>,
    /// The negotiated channel limit of an AMQP connection.
    channel_max: Option<u64>,
    /// The negotiated frame size limit of an AMQP connection.
    frame_max: Option<u64>,
    #[serde(flatten)]
    data: DataRates,
    /// Bytes waiting to be sent.
    send_pend: u64,
    ssl: bool,
    ssl_protocol: Option<String>,
    ssl_key_exchange: Option<String>,
    ssl_cipher: Option<String>,
    ssl_hash: Option<String>,
    peer_cert_subject: Option<String>,
    peer_cert_issuer: Option<String>,
    peer_cert_validity: Option<String>,
}

/// Identifies a connection.
#[derive(ToSchema)]
pub(super) struct ConnectionDetails {
    name: String,
    peer_host: String,
    peer_port: u16,
}

#[derive(ToSchema)]
pub(crate) struct Channel {
    name: String,
    number: u16,
    node: String,
    state: String,
    vhost: String,
    user: String,
    /// The `connection_name` or MQTT client identifier that the client chose.
    client_name: Option<String>,
    connection_details: ConnectionDetails,
    confirm: bool,
    transactional: bool,
    consumer_count: u64,
    prefetch_count: u64,
    global_prefetch_count: u64,
    messages_unacknowledged: u64,
    messages_unconfirmed: u64,
    messages_uncommitted: u64,
    acks_uncommitted: u64,
    message_stats: Option<MessageStats>,
    /// The consumers on the channel. Lists of channels omit this field.
    consumer_details: Option<Vec<Consumer>>,
}

/// Identifies a channel. Empty if its connection has just closed.
#[derive(ToSchema)]
struct ChannelDetails {
    name: Option<String>,
    number: Option<u16>,
    node: Option<String>,
    user: Option<String>,
    connection_name: Option<String>,
    peer_host: Option<String>,
    peer_port: Option<u16>,
}

#[derive(ToSchema)]
pub(crate) struct Consumer {
    consumer_tag: String,
    queue: ConsumerQueue,
    channel_details: ChannelDetails,
    ack_required: bool,
    exclusive: bool,
    active: bool,
    /// `up`, `blocked`, `single_active` or `waiting`.
    activity_status: String,
    /// The consumer's prefetch limit, where 0 means unlimited.
    prefetch_count: u64,
    /// The acknowledgement timeout in milliseconds; 0 means none.
    consumer_timeout: u64,
    state: ConsumerState,
    messages_unacknowledged: u64,
    /// Seconds since it last acknowledged or rejected a message, or received one with automatic
    /// acknowledgement. Sampled every 5 seconds; null if it never has.
    seconds_since_ack: Option<u64>,
    /// The `connection_name` or MQTT client identifier that the client chose.
    client_name: Option<String>,
    arguments: FieldTable,
}

#[derive(ToSchema)]
struct ConsumerQueue {
    name: String,
    vhost: String,
}
