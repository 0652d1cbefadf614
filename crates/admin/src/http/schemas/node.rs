//! Schemas of the overview, nodes and health checks.
//!
//! The *catalog* is the store of users, permissions, virtual hosts and parameters. In a cluster,
//! the catalog and each virtual host are replicated by separate Raft groups.

use serde_json::Value;
use utoipa::ToSchema;

use super::rates::{ChurnRates, MessageStats, NodeResources, QueueTotals};

#[derive(ToSchema)]
pub(crate) struct Overview {
    #[serde(flatten)]
    product: Product,
    cluster_name: String,
    #[schema(value_type = Object)]
    cluster_tags: Value,
    #[schema(value_type = Object)]
    node_tags: Value,
    management_version: String,
    erlang_version: String,
    erlang_full_version: String,
    default_queue_type: String,
    is_op_policy_updating_enabled: bool,
    disable_stats: bool,
    statistics_db_event_queue: u64,
    message_stats: MessageStats,
    queue_totals: QueueTotals,
    churn_rates: ChurnRates,
    object_totals: ObjectTotals,
    /// The oldest queued message, or null if all queues are empty.
    oldest_message: Option<crate::ages::OldestMessage>,
    /// The name of the answering node. Only users with the `monitoring` tag get this field.
    node: Option<String>,
    /// The listeners of all reachable nodes. Only users with the `monitoring` tag get this field.
    listeners: Option<Vec<Listener>>,
    /// The HTTP endpoints of those nodes. Only users with the `monitoring` tag get this field.
    contexts: Option<Vec<WebContext>>,
}

#[derive(ToSchema)]
struct Product {
    product_name: String,
    product_version: String,
    /// The RabbitMQ version whose API is implemented.
    rabbitmq_version: String,
    /// `basic`, or `none` if history is disabled.
    rates_mode: String,
    exchange_types: Vec<ExchangeType>,
}

#[derive(ToSchema)]
struct ExchangeType {
    name: String,
    enabled: bool,
}

#[derive(ToSchema)]
struct ObjectTotals {
    connections: u64,
    channels: u64,
    consumers: u64,
    exchanges: u64,
    queues: u64,
}

#[derive(ToSchema)]
struct Listener {
    node: String,
    protocol: String,
    ip_address: String,
    port: u16,
    tls: bool,
}

#[derive(ToSchema)]
struct WebContext {
    node: String,
    description: String,
    path: String,
    port: String,
}

#[derive(ToSchema)]
#[serde(untagged)]
pub(crate) enum AnyNode {
    Answering(Box<Node>),
    Unreachable(UnreachableNode),
}

/// A member of the cluster that is down or did not answer in time.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct UnreachableNode {
    name: String,
    r#type: String,
    running: bool,
}

#[derive(ToSchema)]
pub(crate) struct Node {
    #[serde(flatten)]
    product: Product,
    #[serde(flatten)]
    resources: NodeResources,
    name: String,
    r#type: String,
    running: bool,
    being_drained: bool,
    os_pid: String,
    /// The time since the node started, in milliseconds.
    uptime: u64,
    processors: Option<u64>,
    db_dir: String,
    fd_used: Option<u64>,
    fd_total: Option<u64>,
    /// The `connections_max` setting.
    sockets_total: u64,
    mem_limit: u64,
    mem_alarm: bool,
    disk_free_limit: u64,
    disk_free_alarm: bool,
    run_queue: u64,
    proc_total: u64,
    partitions: Vec<String>,
    cluster_links: Vec<Value>,
    enabled_plugins: Vec<String>,
    /// `error`, `warn`, `info` or `debug`.
    log_level: String,
    /// The server's certificate chain, and the authorities of client certificates.
    certificates: Vec<NodeCertificate>,
    /// The state of the continuous backup. It is absent if the node runs release 0.2.0.
    backup: Option<crate::backup_status::BackupStatus>,
}

#[derive(ToSchema)]
struct NodeCertificate {
    subject: String,
    issuer: String,
    /// When the certificate expires, in milliseconds since 1970.
    expires_at: u64,
}

#[derive(ToSchema)]
pub(crate) struct NodeMemory {
    memory: MemoryUse,
}

/// The memory use of a node, in bytes.
#[derive(ToSchema)]
struct MemoryUse {
    /// Cached messages.
    binary: u64,
    /// Queue indexes.
    msg_index: u64,
    strategy: String,
    total: MemoryTotal,
}

#[derive(ToSchema)]
struct MemoryTotal {
    rss: u64,
}

/// The result of a health check. The fields other than `status` depend on the check.
#[derive(ToSchema)]
pub(crate) struct HealthCheck {
    /// `ok` or `failed`.
    status: String,
    reason: Option<String>,
    alarms: Option<Vec<ResourceAlarm>>,
    port: Option<u16>,
    ports: Option<Vec<u16>>,
    protocols: Option<Vec<String>>,
    /// The port, or the list of protocols, without a listener.
    missing: Option<Value>,
    expired: Option<Vec<ExpiringCertificate>>,
    connections: Option<u64>,
    /// The number of members that the cluster has.
    online: Option<u64>,
    /// The number of members that the cluster must have.
    target: Option<u64>,
    queues: Option<Vec<AffectedQueues>>,
    #[schema(rename = "virtual-hosts")]
    virtual_hosts: Option<Vec<String>>,
}

/// All queues of a virtual host (`*`), or the catalog.
#[derive(ToSchema)]
struct AffectedQueues {
    name: String,
    readable_name: String,
    virtual_host: String,
    r#type: String,
}

/// The Raft state of one replica. The indexes and the term are absent if its node did not answer.
#[derive(ToSchema)]
pub(crate) struct Replica {
    #[schema(rename = "Node Name")]
    node: String,
    /// `leader`, `follower`, or `noproc` if the node did not answer.
    #[schema(rename = "Raft State")]
    state: String,
    /// `voter` or `non_voter`.
    #[schema(rename = "Membership")]
    membership: String,
    #[schema(rename = "Last Log Index")]
    last: Option<u64>,
    #[schema(rename = "Last Applied")]
    applied: Option<u64>,
    #[schema(rename = "Commit Index")]
    committed: Option<u64>,
    #[schema(rename = "Term")]
    term: Option<u64>,
}

#[derive(ToSchema)]
struct ResourceAlarm {
    node: String,
    resource: String,
}

#[derive(ToSchema)]
struct ExpiringCertificate {
    node: String,
    subject: String,
    certfile_expires_on: Vec<String>,
}
