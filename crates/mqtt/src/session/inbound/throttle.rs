//! Per-connection rate limits. When a client exceeds one, processing pauses between packets, input
//! stays buffered, and the driver stops reading.

use super::Inbound;
use crate::session::config::MqttConfig;
use crate::session::rate::Rate;

#[derive(Debug)]
pub(super) struct Throttle {
    publishes: Rate,
    bytes: Rate,
    /// The time at which processing may resume.
    until_ms: Option<u64>,
}

impl Throttle {
    /// Returns `None` if the configuration sets no rate limit.
    pub(super) fn of(config: &MqttConfig) -> Option<Box<Self>> {
        let throttle = Self {
            publishes: Rate::new(config.publishes_per_second),
            bytes: Rate::new(config.bytes_per_second),
            until_ms: None,
        };
        (config.publishes_per_second > 0 || config.bytes_per_second > 0).then(|| Box::new(throttle))
    }

    /// Whether the next packet must wait for a rate limit.
    pub(super) fn must_wait(&mut self, now_ms: u64, is_publish: bool) -> bool {
        let of_publish = is_publish.then(|| self.publishes.ready_at_ms());
        self.until_ms = of_publish
            .max(Some(self.bytes.ready_at_ms()))
            .filter(|at| *at > now_ms);
        self.until_ms.is_some()
    }

    /// See [`Rate::debt_ns`].
    pub(super) fn debts_ns(&self, now_ms: u64) -> [u64; 2] {
        [self.publishes.debt_ns(now_ms), self.bytes.debt_ns(now_ms)]
    }

    pub(super) fn set_debts_ns(&mut self, now_ms: u64, [publishes, bytes]: [u64; 2]) {
        self.publishes.set_debt_ns(now_ms, publishes);
        self.bytes.set_debt_ns(now_ms, bytes);
    }

    /// Charges processed input to the rate limits.
    pub(super) fn count(&mut self, now_ms: u64, is_publish: bool, bytes: usize) {
        self.publishes.take(now_ms, is_publish.into());
        self.bytes.take(now_ms, bytes as u64);
    }
}

impl Inbound {
    /// Removes the rate limits, so that a closing connection can finish its input.
    #[doc(hidden)]
    pub fn lift_rate_limits(&mut self) {
        self.throttle = None;
    }

    /// Returns the time until which the driver must not read. It then calls [`Inbound::receive`]
    /// with an empty slice.
    pub fn throttled_until_ms(&self) -> Option<u64> {
        self.throttle.as_ref()?.until_ms
    }
}
