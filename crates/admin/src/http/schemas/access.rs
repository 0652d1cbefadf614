//! Schemas of users, permissions, virtual hosts, parameters and definitions.

use std::collections::BTreeMap;

use serde_json::Value;
use utoipa::ToSchema;

use super::FieldTable;
use super::rates::{MessageStats, QueueLengths};

#[derive(ToSchema)]
pub(crate) struct User {
    name: String,
    /// Empty if the user cannot log in with a password.
    password_hash: String,
    hashing_algorithm: String,
    tags: Vec<String>,
    limits: BTreeMap<String, i64>,
}

/// Regular expressions matched against queue and exchange names.
#[derive(ToSchema)]
pub(crate) struct Permission {
    user: String,
    vhost: String,
    configure: String,
    write: String,
    read: String,
}

/// Regular expressions matched against the routing keys and binding keys of one exchange.
#[derive(ToSchema)]
pub(crate) struct TopicPermission {
    user: String,
    vhost: String,
    exchange: String,
    write: String,
    read: String,
}

#[derive(ToSchema)]
pub(crate) struct VirtualHost {
    name: String,
    #[serde(flatten)]
    described: VirtualHostMetadata,
    metadata: VirtualHostMetadata,
    tracing: bool,
    cluster_state: BTreeMap<String, String>,
    /// The bytes that count against the limit `max-bytes`, if the virtual host has one.
    quota_used_bytes: Option<u64>,
    #[serde(flatten)]
    lengths: QueueLengths,
    message_stats: Option<MessageStats>,
}

#[derive(ToSchema)]
struct VirtualHostMetadata {
    description: String,
    tags: Vec<String>,
    default_queue_type: String,
    protected_from_deletion: bool,
}

#[derive(ToSchema)]
pub(crate) struct Parameter {
    vhost: String,
    component: String,
    name: String,
    value: Value,
    /// True for a shovel or a federation upstream that is paused.
    paused: Option<bool>,
    /// The user with whose permissions a shovel or federation link accesses this broker.
    created_by: Option<String>,
}

/// A definitions file in RabbitMQ's format, for the whole node or for one virtual host.
#[derive(ToSchema)]
pub(crate) struct Definitions {
    rabbit_version: String,
    rabbitmq_version: String,
    product_name: String,
    product_version: String,
    /// `cluster` or `single_virtual_host`.
    rabbitmq_definition_format: String,
    parameters: Vec<FieldTable>,
    policies: Vec<FieldTable>,
    exchanges: Vec<FieldTable>,
    queues: Vec<FieldTable>,
    bindings: Vec<FieldTable>,
    /// This field is present only in an export of the whole node.
    original_cluster_name: Option<String>,
    /// This field is present only in an export of the whole node.
    users: Option<Vec<User>>,
    /// This field is present only in an export of the whole node.
    vhosts: Option<Vec<FieldTable>>,
    /// This field is present only in an export of the whole node.
    permissions: Option<Vec<Permission>>,
    /// This field is present only in an export of the whole node.
    topic_permissions: Option<Vec<TopicPermission>>,
    /// This field is present only in an export of the whole node.
    global_parameters: Option<Vec<FieldTable>>,
    /// This field is present only in an export of one virtual host.
    original_vhost_name: Option<String>,
    /// This field is present only in an export of one virtual host.
    description: Option<String>,
    /// This field is present only in an export of one virtual host.
    metadata: Option<VirtualHostMetadata>,
    /// This field is present only in an export of one virtual host.
    limits: Option<BTreeMap<String, i64>>,
}
