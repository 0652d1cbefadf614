//! The growth of one backlog while memory or disk space is near its limit (ADR 0022).

use super::backlog::Measurement;
use super::pressure::{PerResource, Resource};

/// Growth that is ignored: even if consumers keep up, a queue varies by a few socket reads.
pub(super) const IGNORED_GROWTH_BYTES: u64 = 1 << 20;
/// A backlog that is being drained may grow by half of the headroom, and any other by an eighth.
const DRAINED_GROWTH_FACTOR: u64 = 2;
const ABANDONED_GROWTH_FACTOR: u64 = 8;
/// Each entry takes some space of its own, however many backlogs share its message.
const SHARING_COUNT_MAX: u64 = 16;
/// A backlog at its own limit may vary by a sixteenth of its size, up to this much.
const VARIATION_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug)]
pub(super) struct Growth {
    sizes: PerResource<Size>,
    removed_count_at_start: u64,
    /// The number of accumulating backlogs that received the last message, which is stored once.
    sharing_count: u64,
    /// Whether the backlog has a consumer, or messages have left it.
    pub(super) is_drained: bool,
    /// The smallest size since the backlog reached its own limit, if it is at that limit.
    limited_bytes_min: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Size {
    bytes: u64,
    /// The smallest size so far, from which growth is measured.
    bytes_min: u64,
    /// The smallest size since the stage in which backlogs are blocked began.
    blocking_bytes_min: u64,
    /// After a block has ended, the backlog may grow to this size before it is blamed again.
    allowed_bytes: u64,
}

impl Size {
    fn new(bytes: u64) -> Self {
        Self {
            bytes,
            bytes_min: bytes,
            blocking_bytes_min: bytes,
            allowed_bytes: 0,
        }
    }

    fn update(&mut self, bytes: u64) {
        self.bytes = bytes;
        self.bytes_min = self.bytes_min.min(bytes);
        self.blocking_bytes_min = self.blocking_bytes_min.min(bytes);
        self.allowed_bytes = self.allowed_bytes.min(bytes + bytes / 8);
    }

    fn growth(self) -> u64 {
        self.bytes - self.bytes_min
    }
}

impl Growth {
    pub(super) fn new(measurement: &Measurement) -> Self {
        Self {
            sizes: PerResource {
                disk: Size::new(measurement.disk_bytes),
                memory: Size::new(measurement.memory_bytes),
            },
            removed_count_at_start: measurement.removed_count,
            sharing_count: 1,
            is_drained: measurement.has_consumer,
            limited_bytes_min: measurement.is_at_limit.then(|| measurement.total_bytes()),
        }
    }

    pub(super) fn update(&mut self, measurement: &Measurement) {
        self.sizes.disk.update(measurement.disk_bytes);
        self.sizes.memory.update(measurement.memory_bytes);
        self.is_drained =
            measurement.has_consumer || measurement.removed_count > self.removed_count_at_start;
        let bytes = measurement.total_bytes();
        let bytes_min = self.limited_bytes_min.map_or(bytes, |min| min.min(bytes));
        self.limited_bytes_min = measurement.is_at_limit.then_some(bytes_min);
    }

    /// Whether the backlog's own limit keeps its size level. It does not if the messages get larger.
    fn is_level(&self) -> bool {
        self.limited_bytes_min.is_some_and(|bytes_min| {
            let variation_bytes = IGNORED_GROWTH_BYTES + (bytes_min / 16).min(VARIATION_BYTES_MAX);
            self.sizes.disk.bytes + self.sizes.memory.bytes <= bytes_min + variation_bytes
        })
    }

    pub(super) fn set_sharing_count(&mut self, count: u64) {
        self.sharing_count = count.clamp(1, SHARING_COUNT_MAX);
    }

    pub(super) fn bytes(&self, resource: Resource) -> u64 {
        self.sizes.get(resource).bytes
    }

    /// Whether the backlog's publishers are throttled.
    pub(super) fn is_growing(&self) -> bool {
        !self.is_level()
            && self.sizes.disk.growth() + self.sizes.memory.growth() > IGNORED_GROWTH_BYTES
    }

    /// Returns the weight, which is 0 unless the backlog has grown. The earlier size counts too, so
    /// that a large backlog is found again without its history.
    pub(super) fn weight(&self, resource: Resource) -> u64 {
        let size = self.sizes.get(resource);
        let growth = size.growth();
        if growth == 0 || self.is_level() || size.bytes < size.allowed_bytes {
            return 0;
        }
        if self.is_drained {
            let earlier_bytes = if growth > IGNORED_GROWTH_BYTES {
                size.bytes_min
            } else {
                0
            };
            return earlier_bytes + growth * DRAINED_GROWTH_FACTOR;
        }
        (size.bytes_min + growth * ABANDONED_GROWTH_FACTOR) / self.sharing_count(resource)
    }

    pub(super) fn sharing_count(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Disk => self.sharing_count,
            Resource::Memory => 1,
        }
    }

    /// Returns the space that the backlog has taken since [`Self::reset_taken_bytes`].
    pub(super) fn taken_bytes(&self, resource: Resource) -> u64 {
        let size = self.sizes.get(resource);
        (size.bytes - size.blocking_bytes_min) / self.sharing_count(resource)
    }

    pub(super) fn reset_taken_bytes(&mut self, resource: Resource) {
        let size = self.sizes.get_mut(resource);
        size.blocking_bytes_min = size.bytes;
    }

    /// Returns whether a backlog that was blocked at `blocked_bytes` may resume. If so, it may grow
    /// again by a little less than it has shrunk.
    pub(super) fn try_resume(&mut self, resource: Resource, blocked_bytes: u64) -> bool {
        let size = self.sizes.get_mut(resource);
        let has_shrunk = size.bytes <= blocked_bytes / 8 * 7;
        if has_shrunk {
            size.allowed_bytes = size.bytes + size.bytes / 8;
        }
        has_shrunk || self.is_level()
    }
}
