//! Limits the memory of all of a node's relays together, by `assembling_bytes_per_node`. A relay is
//! the part of a tunnel that keeps a client's input, so that it can be sent again to the next
//! leader of the virtual host.
//!
//! Above half of that limit, or during a memory alarm, a client whose tunnel holds more than 64 KiB
//! is read slowly. It is not read at all while it waits for a leader. With a leader, reading must
//! continue, because an incomplete message is freed only after its rest has arrived. Above the
//! whole limit, a tunnel that grows beyond 1 MiB is closed.

use menzil_base::log;
use menzil_node::cluster::state::Registration;
use menzil_node::driver::Node;
use menzil_node::resources::alarms::Alarm;

use super::End;

/// Memory is rounded down to a multiple of this, so that most reads do not change the node's total.
const GRANULARITY_BYTES: u64 = 16 << 10;
/// Only a tunnel that holds more than this is throttled.
const THROTTLE_BYTES: u64 = 64 << 10;
/// Only a tunnel that holds more than this is closed.
const CLOSE_BYTES: u64 = 1 << 20;
/// A throttled client may send [`THROTTLE_BYTES`] in this time.
const THROTTLE_INTERVAL_MS: u64 = 100;

/// The memory that one tunnel holds, and the state of its throttle.
#[derive(Default)]
pub(super) struct MemoryUsage {
    bytes: u64,
    is_throttled: bool,
    /// Bytes that were read in the current interval.
    read_bytes: u64,
    interval_end_ms: u64,
}

impl MemoryUsage {
    /// Records the bytes that the tunnel holds. Fails if the tunnel must be closed.
    pub(super) fn set_buffered_bytes(
        &mut self,
        node: &Node,
        registration: &mut Registration,
        bytes: usize,
    ) -> Result<(), End> {
        let bytes = bytes as u64 / GRANULARITY_BYTES * GRANULARITY_BYTES;
        let node_bytes = registration.set_bytes(bytes);
        let limit = node.settings.assembling_bytes_per_node.0;
        let is_within_limit = self.update(
            bytes,
            node_bytes,
            limit,
            node.alarms.is_raised(Alarm::Memory),
        );
        if is_within_limit {
            return Ok(());
        }
        if node.alarms.log_limiter.try_acquire(node.clock.uptime_ms()) {
            log::warn(
                "connection closed: the messages that this node keeps for other leaders exceed \
                 assembling_bytes_per_node",
                &[("virtual_host", registration.vhost()), ("bytes", &bytes)],
            );
        }
        Err(End::Forced("not enough memory for its message".to_owned()))
    }

    /// Stores the tunnel's size and decides on throttling. Returns false if the tunnel must close.
    /// `bytes` is the size of this tunnel, and `node_bytes` that of all tunnels of the node.
    fn update(&mut self, bytes: u64, node_bytes: u64, limit: u64, has_alarm: bool) -> bool {
        let has_grown = bytes > self.bytes;
        self.bytes = bytes;
        self.is_throttled = bytes > THROTTLE_BYTES && (has_alarm || node_bytes > limit / 2);
        let is_too_large = bytes > CLOSE_BYTES && node_bytes > limit;
        !(has_grown && is_too_large)
    }

    /// Whether the client may be read now. This starts a new interval if the last has ended.
    pub(super) fn allows_read(&mut self, now_ms: u64, awaits_leader: bool) -> bool {
        if !self.is_throttled {
            return true;
        }
        if now_ms >= self.interval_end_ms {
            self.read_bytes = 0;
            self.interval_end_ms = now_ms + THROTTLE_INTERVAL_MS;
        }
        !awaits_leader && self.read_bytes < THROTTLE_BYTES
    }

    pub(super) fn record_read(&mut self, bytes: usize) {
        self.read_bytes += bytes as u64;
    }

    /// When a throttled client may be read again.
    pub(super) fn deadline_ms(&self, now_ms: u64) -> Option<u64> {
        let is_exhausted = self.read_bytes >= THROTTLE_BYTES && now_ms < self.interval_end_ms;
        is_exhausted.then_some(self.interval_end_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 100 << 20;

    #[test]
    fn large_holders_are_throttled_and_then_closed() {
        let mut memory = MemoryUsage::default();
        assert!(memory.update(THROTTLE_BYTES, 2 * LIMIT, LIMIT, true));
        assert!(memory.allows_read(0, true));
        assert!(memory.update(8 << 20, LIMIT / 2, LIMIT, false));
        assert!(memory.allows_read(0, true));

        assert!(memory.update(9 << 20, LIMIT, LIMIT, false));
        assert!(!memory.allows_read(1000, true));
        assert!(memory.allows_read(1000, false));
        memory.record_read(64 << 10);
        assert!(!memory.allows_read(1099, false));
        assert_eq!(memory.deadline_ms(1099), Some(1100));
        assert!(memory.allows_read(1100, false));

        assert!(memory.update(9 << 20, LIMIT + 1, LIMIT, false));
        assert!(!memory.update(10 << 20, LIMIT + 1, LIMIT, false));
    }
}
