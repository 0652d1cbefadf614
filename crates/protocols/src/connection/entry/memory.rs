//! Limits the memory of all of a node's relays together, by `assembling_bytes_per_node`. A relay is
//! the part of a tunnel that keeps a client's input, so that it can be sent again to the next
//! leader of the virtual host.
//!
//! Above half of that limit, or during a memory alarm, a client whose tunnel holds more than 64 KiB
//! is read slowly. It is not read at all while it waits for a leader. With a leader, reading must
//! continue, because an incomplete message is freed only after its rest has arrived. Above the
//! whole limit, a tunnel that grows beyond 1 MiB is closed.
//!
//! Clients are not read during a wait either if the relays take over a tenth of the memory watermark.
//! Each change of leader would otherwise add megabytes for each busy or blocked publisher.
//!
//! The input of a blocked client stays in its tunnel for as long as the block lasts. While memory is
//! short, such tunnels are closed until all relays together fit in a tenth of the watermark.

use std::sync::atomic::Ordering;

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
/// Near the watermark, the relays may keep this fraction of it for clients that make no progress.
const WATERMARK_DIVISOR: u64 = 10;
/// A node that becomes the leader adds up to this multiple of the input: one copy to send, and one that it has read.
const LEADER_COPIES: u64 = 2;
/// A tunnel is stuck after its leader has read nothing for this long.
const UNREAD_MS_MAX: u64 = 2000;
/// Near the watermark, a tunnel is also closed if its size has not changed for this long. Unused buffers are freed sooner.
const UNCHANGED_MS_MAX: u64 = 12_000;
const STUCK_CHECK_INTERVAL_MS: u64 = 1000;

/// Whether the leader takes a tunnel's input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Forwarding {
    AwaitsLeader,
    HasUnsentInput,
    Complete,
}

/// What one tunnel holds in each direction.
#[derive(Clone, Copy)]
pub(super) struct BufferedBytes {
    pub(super) input: usize,
    pub(super) output: usize,
}

/// The memory that one tunnel holds, and the state of its throttle.
#[derive(Default)]
pub(super) struct MemoryUsage {
    bytes: u64,
    is_throttled: bool,
    /// Bytes that were read in the current interval.
    read_bytes: u64,
    interval_end_ms: u64,
    /// When the size last changed, the client was last read, or the tunnel last lacked a leader.
    progressed_at_ms: u64,
    /// Whether the tunnel holds input, and all relays together are too large to read more for the next leader.
    is_full: bool,
}

impl MemoryUsage {
    /// Records the bytes that the tunnel holds. Fails if the tunnel must be closed.
    pub(super) fn set_buffered_bytes(
        &mut self,
        node: &Node,
        registration: &mut Registration,
        buffered: BufferedBytes,
        forwarding: Forwarding,
        now_ms: u64,
    ) -> Result<(), End> {
        let bytes =
            (buffered.input + buffered.output) as u64 / GRANULARITY_BYTES * GRANULARITY_BYTES;
        let node_bytes = registration.set_bytes(bytes);
        let stalled_ms = self.measure_stall(bytes, forwarding, now_ms);
        // Output that waits for a slow consumer is no sign of a block.
        let input_bytes = buffered.input as u64;
        self.is_full = input_bytes >= GRANULARITY_BYTES && are_relays_large(node, node_bytes);
        if self.is_full && stalled_ms >= UNREAD_MS_MAX {
            let is_unread = forwarding == Forwarding::HasUnsentInput;
            let is_stuck = is_unread && input_bytes > THROTTLE_BYTES;
            // The leader limits the input that it has taken, but it may have more memory than this node.
            let is_last_resort =
                node.alarms.is_memory_near_limit() && (is_unread || stalled_ms >= UNCHANGED_MS_MAX);
            if is_last_resort || (is_stuck && lacks_room_to_lead(node, node_bytes)) {
                return Err(end_stuck_tunnel(node, registration, bytes));
            }
        }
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

    /// Returns for how long the tunnel has made no progress. `bytes` is its present size.
    fn measure_stall(&mut self, bytes: u64, forwarding: Forwarding, now_ms: u64) -> u64 {
        if bytes != self.bytes || forwarding == Forwarding::AwaitsLeader {
            self.progressed_at_ms = now_ms;
        }
        now_ms.saturating_sub(self.progressed_at_ms)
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
        if awaits_leader && self.is_full {
            return false;
        }
        if !self.is_throttled {
            return true;
        }
        if now_ms >= self.interval_end_ms {
            self.read_bytes = 0;
            self.interval_end_ms = now_ms + THROTTLE_INTERVAL_MS;
        }
        !awaits_leader && self.read_bytes < THROTTLE_BYTES
    }

    pub(super) fn record_read(&mut self, bytes: usize, now_ms: u64) {
        self.progressed_at_ms = now_ms;
        self.read_bytes += bytes as u64;
    }

    /// When a throttled client may be read again, or a large tunnel must be checked for progress.
    pub(super) fn deadline_ms(&self, now_ms: u64) -> Option<u64> {
        if self.read_bytes >= THROTTLE_BYTES && now_ms < self.interval_end_ms {
            return Some(self.interval_end_ms);
        }
        (self.bytes > 0).then(|| (now_ms + 1).next_multiple_of(STUCK_CHECK_INTERVAL_MS))
    }
}

/// `node_bytes` is the size of all tunnels of the node.
fn are_relays_large(node: &Node, node_bytes: u64) -> bool {
    let watermark = node.alarms.usage().memory_limit;
    // A watermark of 0 is a way to block publishers.
    watermark > 0 && node_bytes > watermark / WATERMARK_DIVISOR
}

/// Whether memory would be short if this node became the leader of its relays' clients.
fn lacks_room_to_lead(node: &Node, node_bytes: u64) -> bool {
    let usage = node.alarms.usage();
    usage.memory_used + LEADER_COPIES * node_bytes > usage.memory_limit
}

fn end_stuck_tunnel(node: &Node, registration: &Registration, bytes: u64) -> End {
    node.metrics
        .closed_while_blocked
        .fetch_add(1, Ordering::Relaxed);
    if node.alarms.log_limiter.try_acquire(node.clock.uptime_ms()) {
        log::warn(
            "connection closed: memory is short, and this node cannot keep the input that its leader \
             does not accept; none of that input was acknowledged",
            &[("virtual_host", registration.vhost()), ("bytes", &bytes)],
        );
    }
    End::Forced("not enough memory for the input of a blocked connection".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 100 << 20;

    #[test]
    fn a_stall_begins_again_with_each_sign_of_progress() {
        const BYTES: u64 = 1 << 20;
        let mut memory = MemoryUsage::default();
        assert_eq!(
            memory.measure_stall(BYTES, Forwarding::HasUnsentInput, 60_000),
            0
        );
        memory.update(BYTES, BYTES, LIMIT, false);
        assert_eq!(memory.deadline_ms(60_000), Some(61_000));
        assert_eq!(
            memory.measure_stall(BYTES, Forwarding::AwaitsLeader, 90_000),
            0
        );
        assert_eq!(
            memory.measure_stall(BYTES, Forwarding::HasUnsentInput, 92_000),
            2000
        );
        memory.record_read(1, 102_000);
        assert_eq!(
            memory.measure_stall(BYTES, Forwarding::HasUnsentInput, 103_000),
            1000
        );
    }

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
        memory.record_read(64 << 10, 1000);
        assert!(!memory.allows_read(1099, false));
        assert_eq!(memory.deadline_ms(1099), Some(1100));
        assert!(memory.allows_read(1100, false));

        assert!(memory.update(9 << 20, LIMIT + 1, LIMIT, false));
        assert!(!memory.update(10 << 20, LIMIT + 1, LIMIT, false));
    }
}
