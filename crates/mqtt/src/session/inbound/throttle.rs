//! Per-connection rate limits. When a client exceeds one, processing pauses between packets, input
//! stays buffered, and the driver stops reading.
//!
//! The *driver* is the task that owns the socket and performs the actions that the protocol code
//! requests.

use super::Inbound;
use crate::session::config::MqttConfig;
use crate::session::rate::Rate;
use crate::session::resume::RateDebts;

#[derive(Debug)]
pub(super) struct Throttle {
    publishes: Rate,
    bytes: Rate,
    /// The time at which processing may resume.
    until_ms: Option<u64>,
}

impl Throttle {
    /// Creates a connection's rate limits. Returns `None` if the configuration sets none.
    pub(super) fn from_config(config: &MqttConfig) -> Option<Box<Self>> {
        if config.publishes_per_second == 0 && config.bytes_per_second == 0 {
            return None;
        }
        Some(Box::new(Self {
            publishes: Rate::new(config.publishes_per_second),
            bytes: Rate::new(config.bytes_per_second),
            until_ms: None,
        }))
    }

    /// Whether the next packet must wait for a rate limit.
    pub(super) fn must_wait(&mut self, now_ms: u64, is_publish: bool) -> bool {
        let mut ready_at_ms = self.bytes.ready_at_ms();
        if is_publish {
            ready_at_ms = ready_at_ms.max(self.publishes.ready_at_ms());
        }
        self.until_ms = (ready_at_ms > now_ms).then_some(ready_at_ms);
        self.until_ms.is_some()
    }

    /// Returns, for each limit, the time that the configured rate needs to cover the input so far.
    /// These *debts* carry the limits over when the connection moves to another leader.
    pub(super) fn debts(&self, now_ms: u64) -> RateDebts {
        RateDebts {
            publishes_ns: self.publishes.debt_ns(now_ms),
            bytes_ns: self.bytes.debt_ns(now_ms),
        }
    }

    pub(super) fn set_debts(&mut self, now_ms: u64, debts: RateDebts) {
        self.publishes.set_debt_ns(now_ms, debts.publishes_ns);
        self.bytes.set_debt_ns(now_ms, debts.bytes_ns);
    }

    /// Charges processed input to the rate limits.
    pub(super) fn charge(&mut self, now_ms: u64, is_publish: bool, bytes: usize) {
        self.publishes.take(now_ms, is_publish.into());
        self.bytes.take(now_ms, bytes as u64);
    }
}

impl Inbound {
    /// Removes the rate limits, so that a closing connection can finish its input.
    #[doc(hidden)]
    pub fn remove_rate_limits(&mut self) {
        self.throttle = None;
    }

    /// Returns the time until which the driver must not read. It then calls [`Inbound::receive`]
    /// with an empty slice.
    pub fn throttled_until_ms(&self) -> Option<u64> {
        self.throttle.as_ref()?.until_ms
    }
}
