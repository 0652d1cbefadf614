//! Message sizes, publish outcomes and latencies of a virtual host, and their totals for the node.
//!
//! Outcomes and latencies are measured once per socket read, not once per message.

pub mod histogram;

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use menzil_core::{Counters, RoutingCost, Traffic, add_by_field};
use menzil_mqtt::Reasons;
use parking_lot::Mutex;

use crate::monitoring::meters::histogram::{Histogram, MICROSECONDS};

/// All counters of a virtual host, or their sum over virtual hosts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub counters: Counters,
    pub meters: Meters,
    pub latencies: LatencyHistograms,
    pub routing: RoutingCost,
    pub pages_out: u64,
    pub pages_in: u64,
    pub traffic: Traffic,
}

impl Totals {
    /// Outcomes of MQTT publishes, including wills.
    pub fn mqtt(&self) -> PublishCounters {
        let mut outcomes = PublishCounters::from_wills(&self.counters);
        outcomes += self.meters.mqtt;
        outcomes
    }

    /// Returns the outcomes of AMQP 0-9-1 publishes, by subtracting all other protocols from the
    /// total.
    pub fn amqp(&self) -> PublishCounters {
        PublishCounters::from_counters(&self.counters)
            .minus(self.meters.mqtt)
            .minus(self.meters.stream)
            .minus(self.meters.amqp1)
            .minus(self.meters.stomp)
    }
}

/// Message sizes and publish outcomes by protocol, kept under the shard's mutex.
#[derive(Clone, Copy, Debug, Default)]
pub struct Meters {
    pub amqp_sizes: Histogram,
    pub amqp1_sizes: Histogram,
    pub mqtt_sizes: Histogram,
    pub stomp_sizes: Histogram,
    /// MQTT's part of the shard's counters, without wills.
    pub mqtt: PublishCounters,
    /// The outcomes of stream protocol publishes.
    pub stream: PublishCounters,
    /// The outcomes of AMQP 1.0 publishes.
    pub amqp1: PublishCounters,
    /// The outcomes of STOMP publishes.
    pub stomp: PublishCounters,
}

/// Counters of publish outcomes.
#[derive(Clone, Copy, Debug, Default)]
pub struct PublishCounters {
    pub published: u64,
    pub routed: u64,
    pub dropped: u64,
    pub confirmed: u64,
    pub nacked: u64,
}

impl PublishCounters {
    /// Returns the outcomes of all publishes except MQTT wills. A will can be published while any
    /// connection is served, so it must not be attributed to that connection's protocol.
    pub fn from_counters(counters: &Counters) -> Self {
        Self {
            published: counters.published - counters.wills,
            routed: counters.routed - counters.wills_routed,
            dropped: counters.unroutable_dropped - counters.wills_dropped,
            confirmed: counters.confirmed,
            nacked: counters.nacked,
        }
    }

    fn from_wills(counters: &Counters) -> Self {
        Self {
            published: counters.wills,
            routed: counters.wills_routed,
            dropped: counters.wills_dropped,
            ..Self::default()
        }
    }

    /// The number of publishes that were confirmed or nacked.
    pub fn confirmed_or_nacked(self) -> u64 {
        self.confirmed + self.nacked
    }

    /// Subtracts field by field.
    pub(crate) fn minus(self, other: Self) -> Self {
        Self {
            published: self.published.saturating_sub(other.published),
            routed: self.routed.saturating_sub(other.routed),
            dropped: self.dropped.saturating_sub(other.dropped),
            confirmed: self.confirmed.saturating_sub(other.confirmed),
            nacked: self.nacked.saturating_sub(other.nacked),
        }
    }
}

add_by_field!(Totals: counters meters latencies routing pages_out pages_in traffic);
add_by_field!(Meters: amqp_sizes amqp1_sizes mqtt_sizes stomp_sizes mqtt stream amqp1 stomp);
add_by_field!(PublishCounters: published routed dropped confirmed nacked);
add_by_field!(LatencyHistograms: amqp_confirm amqp1_confirm mqtt_confirm stomp_confirm stream_confirm declare bind);

/// The kind of reply whose latency is measured.
#[derive(Clone, Copy, Debug)]
pub enum ReplyKind {
    AmqpConfirm,
    Amqp1Confirm,
    MqttConfirm,
    StompConfirm,
    StreamConfirm,
    Declare,
    Bind,
}

/// A latency measurement for the replies to one socket read: from before the shard is locked until
/// the batch's records are committed.
#[derive(Debug)]
pub(crate) struct PendingLatency {
    pub(crate) kind: ReplyKind,
    /// The number of replies that this measurement stands for.
    pub(crate) count: u64,
    pub(crate) started_at: Instant,
    /// The journal index whose commit ends the measurement.
    pub(crate) index: u64,
}

/// The reply latencies of a virtual host.
#[derive(Debug, Default)]
pub struct Latencies {
    /// Measurements that wait for a commit, in index order.
    pending: VecDeque<PendingLatency>,
    pub histograms: LatencyHistograms,
    /// The shortest time for which a reply has waited for a commit.
    pub(crate) fastest_commit: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct LatencyHistograms {
    pub amqp_confirm: Histogram,
    pub amqp1_confirm: Histogram,
    pub mqtt_confirm: Histogram,
    pub stomp_confirm: Histogram,
    pub stream_confirm: Histogram,
    pub declare: Histogram,
    pub bind: Histogram,
}

impl Latencies {
    /// Starts a measurement, or records it at once if its index is already committed.
    pub(crate) fn begin(&mut self, measurement: PendingLatency, committed: u64) {
        if measurement.index <= committed {
            self.record(&measurement, Instant::now());
        } else if self.pending.len() < PENDING_MEASUREMENTS_MAX {
            self.pending.push_back(measurement);
        }
    }

    /// Records the measurements that waited for the commit of `index`.
    pub(crate) fn on_commit(&mut self, index: u64, now: Instant) {
        while let Some(measurement) = self
            .pending
            .pop_front_if(|measurement| measurement.index <= index)
        {
            if let Some(latency) = now.checked_duration_since(measurement.started_at) {
                self.fastest_commit = Some(
                    self.fastest_commit
                        .map_or(latency, |fastest| fastest.min(latency)),
                );
            }
            self.record(&measurement, now);
        }
    }

    fn record(&mut self, measurement: &PendingLatency, now: Instant) {
        let latency = u64::try_from(now.duration_since(measurement.started_at).as_micros())
            .unwrap_or(u64::MAX);
        let histogram = match measurement.kind {
            ReplyKind::AmqpConfirm => &mut self.histograms.amqp_confirm,
            ReplyKind::Amqp1Confirm => &mut self.histograms.amqp1_confirm,
            ReplyKind::MqttConfirm => &mut self.histograms.mqtt_confirm,
            ReplyKind::StompConfirm => &mut self.histograms.stomp_confirm,
            ReplyKind::StreamConfirm => &mut self.histograms.stream_confirm,
            ReplyKind::Declare => &mut self.histograms.declare,
            ReplyKind::Bind => &mut self.histograms.bind,
        };
        histogram.observe(&MICROSECONDS, latency, measurement.count);
    }
}

/// The most measurements that may wait for a commit.
const PENDING_MEASUREMENTS_MAX: usize = 16_384;

/// Node-wide counters that belong to no virtual host.
#[derive(Default)]
pub struct Metrics {
    /// Connections that completed their login.
    pub connections_opened: AtomicU64,
    /// Logged-in connections that have ended.
    pub connections_closed: AtomicU64,
    /// Connections that ended while an alarm blocked them.
    pub closed_while_blocked: AtomicU64,
    pub mqtt_reasons: Mutex<Reasons>,
}

impl Metrics {
    /// Adds one connection's counts of MQTT reason codes to the node's.
    pub(crate) fn count_mqtt_reasons(&self, reasons: &mut Reasons) {
        if !reasons.counts().is_empty() {
            self.mqtt_reasons.lock().absorb(reasons);
        }
    }
}
