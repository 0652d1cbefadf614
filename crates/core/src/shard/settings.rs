//! The configuration of a shard, and the limits and defaults that the server sets on it.
//!
//! `server` has the rules for every virtual host, `vhost` the options of one virtual host, and
//! `object_limits` the limits that all virtual hosts share.

pub(crate) mod object_limits;
pub(crate) mod server;
pub(crate) mod vhost;

use std::sync::Arc;

use menzil_model::Name;

use super::{SessionSettings, ShardRules};
use crate::memory::Scratch;

/// The configuration of a shard.
#[derive(Clone, Debug)]
pub struct ShardSettings {
    /// The maximum bytes of queued messages in memory. Other messages are read from the journal or
    /// the [`crate::Pager`] when they are needed.
    pub content_bytes_max: u64,
    /// The number of queue entries per index page. A long queue keeps this many decoded at each
    /// end, and compactly encodes the entries in between.
    pub index_page_entries: usize,
    /// The most bytes of encoded queue entries in memory. The excess moves to temporary disk space.
    pub index_bytes_max: u64,
    /// Temporary disk space for the index pages of queues. With `None`, all pages stay in memory.
    pub scratch: Option<Arc<dyn Scratch>>,
    /// Bytes of deliveries that may wait in one connection's send buffer.
    pub credit_bytes: u64,
    /// Bytes of messages that one transaction may hold.
    pub transaction_bytes_max: u64,
    /// Bodies up to this size share a buffer and a journal record with their properties. Larger
    /// bodies are split into chunks of this size.
    pub chunk_bytes: usize,
    /// Bytes of direct replies that may wait in one connection's send buffer in addition to
    /// deliveries. Further replies are dropped.
    pub reply_bytes_max: u64,
    /// The virtual host that has `amq.rabbitmq.event`. With `None`, no events are generated.
    pub event_virtual_host: Option<Name>,
    /// A nanosecond clock, used only to measure the time spent on routing ([`super::RoutingCost`]).
    pub nanoseconds: Option<fn() -> u64>,
    /// How many milliseconds the shard's clock is ahead of the wall clock that clients use.
    pub clock_lead_ms: u64,
    /// The maximum number of consumers on one channel.
    pub consumers_per_channel_max: usize,
    /// Whether counts in client-supplied `x-death` headers are continued, as before RabbitMQ 4.
    pub dead_letter_counts_client_headers: bool,
    /// The settings and limits of MQTT sessions.
    pub sessions: SessionSettings,
    /// Defaults and restrictions from the server's settings.
    #[doc(hidden)]
    pub rules: ShardRules,
}

impl Default for ShardSettings {
    fn default() -> Self {
        Self {
            content_bytes_max: 64 << 20,
            index_page_entries: 256,
            index_bytes_max: 32 << 20,
            scratch: None,
            credit_bytes: 1 << 20,
            transaction_bytes_max: 64 << 20,
            chunk_bytes: 1 << 20,
            reply_bytes_max: 64 << 20,
            event_virtual_host: None,
            nanoseconds: None,
            clock_lead_ms: 0,
            consumers_per_channel_max: 65_535,
            dead_letter_counts_client_headers: false,
            sessions: SessionSettings::default(),
            rules: ShardRules::default(),
        }
    }
}
