//! Schemas of counters and their rates.

use utoipa::ToSchema;

/// The rate of a counter or length. Omitted with `disable_stats=true` or when history is disabled.
#[derive(ToSchema)]
pub(super) struct Rate {
    /// Change per second.
    rate: f64,
    /// The mean of `samples`.
    avg: Option<f64>,
    /// Change per second between the oldest and the newest sample.
    avg_rate: Option<f64>,
    /// The samples, newest first. They are present if requested with a pair of options such as
    /// `lengths_age` and `lengths_incr`.
    samples: Option<Vec<Sample>>,
}

#[derive(ToSchema)]
struct Sample {
    sample: u64,
    /// The time of the sample, in milliseconds since 1970.
    timestamp: u64,
}

/// Message counters. Each kind of object has a subset; none has any before its first message.
#[derive(ToSchema)]
pub(super) struct MessageStats {
    publish: Option<u64>,
    publish_details: Option<Rate>,
    publish_in: Option<u64>,
    publish_in_details: Option<Rate>,
    publish_out: Option<u64>,
    publish_out_details: Option<Rate>,
    confirm: Option<u64>,
    confirm_details: Option<Rate>,
    drop_unroutable: Option<u64>,
    drop_unroutable_details: Option<Rate>,
    return_unroutable: Option<u64>,
    return_unroutable_details: Option<Rate>,
    deliver_get: Option<u64>,
    deliver_get_details: Option<Rate>,
    deliver: Option<u64>,
    deliver_details: Option<Rate>,
    deliver_no_ack: Option<u64>,
    deliver_no_ack_details: Option<Rate>,
    get: Option<u64>,
    get_details: Option<Rate>,
    get_no_ack: Option<u64>,
    get_no_ack_details: Option<Rate>,
    get_empty: Option<u64>,
    get_empty_details: Option<Rate>,
    redeliver: Option<u64>,
    redeliver_details: Option<Rate>,
    ack: Option<u64>,
    ack_details: Option<Rate>,
    disk_reads: Option<u64>,
    disk_reads_details: Option<Rate>,
}

/// Numbers of messages in one or more queues.
#[derive(ToSchema)]
pub(super) struct QueueLengths {
    messages: u64,
    messages_details: Option<Rate>,
    messages_ready: u64,
    messages_ready_details: Option<Rate>,
    messages_unacknowledged: u64,
    messages_unacknowledged_details: Option<Rate>,
    /// The part of `messages` and `messages_ready` that streams retain, read or not. Only for virtual hosts.
    messages_in_streams: Option<u64>,
    messages_in_streams_details: Option<Rate>,
}

/// Numbers of messages in all visible queues. Empty if the user sees no virtual host.
#[derive(ToSchema)]
pub(super) struct QueueTotals {
    messages: Option<u64>,
    messages_details: Option<Rate>,
    messages_ready: Option<u64>,
    messages_ready_details: Option<Rate>,
    messages_unacknowledged: Option<u64>,
    messages_unacknowledged_details: Option<Rate>,
    /// The part of `messages` and `messages_ready` that streams retain, read or not.
    messages_in_streams: Option<u64>,
    messages_in_streams_details: Option<Rate>,
}

/// Counters of created and deleted objects.
#[derive(ToSchema)]
pub(super) struct ChurnRates {
    connection_created: u64,
    connection_created_details: Option<Rate>,
    connection_closed: u64,
    connection_closed_details: Option<Rate>,
    channel_created: Option<u64>,
    channel_created_details: Option<Rate>,
    channel_closed: Option<u64>,
    channel_closed_details: Option<Rate>,
    queue_declared: Option<u64>,
    queue_declared_details: Option<Rate>,
    queue_created: Option<u64>,
    queue_created_details: Option<Rate>,
    queue_deleted: Option<u64>,
    queue_deleted_details: Option<Rate>,
}

/// Bytes received from and sent to a client.
#[derive(ToSchema)]
pub(super) struct DataRates {
    recv_oct: u64,
    recv_oct_details: Option<Rate>,
    send_oct: u64,
    send_oct_details: Option<Rate>,
}

/// Resource use of a node.
#[derive(ToSchema)]
pub(super) struct NodeResources {
    sockets_used: u64,
    sockets_used_details: Option<Rate>,
    mem_used: u64,
    mem_used_details: Option<Rate>,
    disk_free: u64,
    disk_free_details: Option<Rate>,
    io_write_count: u64,
    io_write_count_details: Option<Rate>,
    io_write_bytes: u64,
    io_write_bytes_details: Option<Rate>,
    io_sync_count: u64,
    io_sync_count_details: Option<Rate>,
}
