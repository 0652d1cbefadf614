//! A client that sends faster than its listener allows waits, packet by packet: what was read is
//! kept, and no more is read.

use super::Inbound;
use crate::session::config::MqttConfig;
use crate::session::rate::Rate;

/// See the module.
#[derive(Debug)]
pub(super) struct Throttle {
    publishes: Rate,
    bytes: Rate,
    /// When input that is kept goes on.
    until_ms: Option<u64>,
}

impl Throttle {
    /// `None` without limits.
    pub(super) fn of(config: &MqttConfig) -> Option<Box<Self>> {
        let throttle = Self {
            publishes: Rate::new(config.publishes_per_second),
            bytes: Rate::new(config.bytes_per_second),
            until_ms: None,
        };
        (config.publishes_per_second > 0 || config.bytes_per_second > 0).then(|| Box::new(throttle))
    }

    /// Whether what comes next has to wait.
    pub(super) fn holds(&mut self, now_ms: u64, is_publish: bool) -> bool {
        let of_publish = is_publish.then(|| self.publishes.ready_at_ms());
        self.until_ms = of_publish
            .max(Some(self.bytes.ready_at_ms()))
            .filter(|at| *at > now_ms);
        self.until_ms.is_some()
    }

    /// So many bytes of it were handled.
    pub(super) fn count(&mut self, now_ms: u64, is_publish: bool, bytes: usize) {
        self.publishes.take(now_ms, is_publish.into());
        self.bytes.take(now_ms, bytes as u64);
    }
}

impl Inbound {
    /// Until then the driver is not to read; then it calls [`Inbound::receive`] without bytes.
    pub fn throttled_until_ms(&self) -> Option<u64> {
        self.throttle.as_ref()?.until_ms
    }
}
