//! Schemas of queues and exchanges.

use utoipa::ToSchema;

use super::FieldTable;
use super::clients::{ConnectionDetails, Consumer};
use super::rates::{MessageStats, QueueLengths};

#[derive(ToSchema)]
pub(crate) struct Queue {
    name: String,
    vhost: String,
    node: String,
    /// The node that leads its virtual host. Only for quorum queues, streams, and durable queues in
    /// a cluster, as are the following two fields.
    leader: Option<String>,
    /// The nodes with a voting replica.
    members: Option<Vec<String>>,
    /// The members that are reachable and have caught up.
    online: Option<Vec<String>>,
    /// `running` or `paused`.
    state: String,
    /// `classic`, `quorum` or `stream`.
    r#type: String,
    durable: bool,
    auto_delete: bool,
    exclusive: bool,
    /// Always false.
    internal: bool,
    /// Always false.
    internal_owner: bool,
    /// Whether the queue's expiry and automatic deletion are suspended, because of a lost
    /// permission or a shovel or federation link.
    on_hold: Option<bool>,
    arguments: FieldTable,
    policy: Option<String>,
    operator_policy: Option<String>,
    effective_policy_definition: FieldTable,
    /// The delivery limit in force: a number, or `unlimited`. Only for quorum queues, and for
    /// classic queues that have a limit.
    delivery_limit: Option<serde_json::Value>,
    /// The `delivery-rate` in force, such as `50/s`.
    delivery_rate: Option<String>,
    /// The `max-unacked` limit in force.
    max_unacked: Option<u64>,
    /// The control that keeps ready messages waiting: `pause`, `delivery-rate`, `max-unacked` or `waiting-retries`.
    limited_by: Option<String>,
    /// What removes or refuses messages during a pause. Lists of queues omit this field.
    pause_warnings: Option<Vec<String>>,
    consumers: u64,
    /// The fraction of time during which consumers could accept a message, from 0 to 1.
    consumer_capacity: f64,
    /// Same as `consumer_capacity`.
    consumer_utilisation: f64,
    #[serde(flatten)]
    lengths: QueueLengths,
    /// The change of `messages` per second over the last 30 seconds. Null if rates are off.
    growth_rate: Option<f64>,
    #[serde(flatten)]
    ages: crate::ages::MessageAges,
    message_bytes: u64,
    message_bytes_ready: u64,
    message_bytes_unacknowledged: u64,
    /// Messages that survive a restart. Absent if unknown, as are the following seven fields.
    messages_persistent: Option<u64>,
    message_bytes_persistent: Option<u64>,
    /// Messages whose bodies the queue holds in memory.
    messages_ram: Option<u64>,
    messages_ready_ram: Option<u64>,
    messages_unacknowledged_ram: Option<u64>,
    message_bytes_ram: Option<u64>,
    /// Messages whose bodies are only on disk.
    messages_paged_out: Option<u64>,
    message_bytes_paged_out: Option<u64>,
    /// Messages that wait for their dead-letter target. Only for quorum queues.
    messages_dlx: Option<u64>,
    /// The `timestamp` property of the first message. A list has it for at most 1,000 queues.
    head_message_timestamp: Option<u64>,
    /// The memory that the queue uses, in bytes.
    memory: u64,
    /// The offset of the oldest message. Only for streams.
    first_offset: Option<u64>,
    /// The offset that the next message gets. Only for streams.
    next_offset: Option<u64>,
    /// Messages that the slowest reader has not been sent yet. Only for streams.
    offset_lag: Option<u64>,
    message_stats: Option<MessageStats>,
    /// The consumers of the queue. Lists of queues omit this field.
    consumer_details: Option<Vec<Consumer>>,
    /// The tag of the exclusive consumer. Lists of queues omit this field.
    exclusive_consumer_tag: Option<String>,
    /// The tag of the single active consumer. Lists of queues omit this field.
    single_active_consumer_tag: Option<String>,
    /// The connection that owns an exclusive queue. Lists of queues omit this field.
    owner_pid_details: Option<ConnectionDetails>,
}

#[derive(ToSchema)]
pub(crate) struct Exchange {
    /// The name of the exchange. It is empty for the default exchange, which is `amq.default` in
    /// paths.
    name: String,
    vhost: String,
    r#type: String,
    durable: bool,
    auto_delete: bool,
    internal: bool,
    arguments: FieldTable,
    policy: Option<String>,
    operator_policy: Option<String>,
    message_stats: Option<MessageStats>,
}
