//! Traffic counters.

/// The traffic of a connection in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Packets of any type.
    pub packets: u64,
    /// The total size of those packets.
    pub bytes: u64,
    /// CONNECT packets.
    pub connects: u64,
    /// PUBLISH packets.
    pub publishes: u64,
    /// The total size of PUBLISH payloads.
    pub payload_bytes: u64,
    /// Messages dropped for exceeding the client's Maximum Packet Size (MQTT-3.1.2-25).
    pub oversized: u64,
}

impl Traffic {
    #[inline]
    pub(super) fn count_publish(&mut self, payload_bytes: usize) {
        self.packets += 1;
        self.publishes += 1;
        self.payload_bytes += payload_bytes as u64;
    }
}

impl std::ops::AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.packets += other.packets;
        self.bytes += other.bytes;
        self.connects += other.connects;
        self.publishes += other.publishes;
        self.payload_bytes += other.payload_bytes;
        self.oversized += other.oversized;
    }
}
