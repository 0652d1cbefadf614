//! The growth of one backlog while memory or disk space is near its limit (ADR 0022).

use super::backlog::Measurement;
use super::pressure::{PerResource, Resource, Stage, Weight};
use super::sharing::Sharing;
use super::tracked::Block;

/// Growth that is ignored: even if consumers keep up, a queue varies by a few socket reads.
pub(super) const IGNORED_GROWTH_BYTES: u64 = 1 << 20;
/// A backlog that is being drained may grow by half of the headroom, and any other by an eighth.
const DRAINED_GROWTH_FACTOR: u64 = 2;
pub(super) const ABANDONED_GROWTH_FACTOR: u64 = 8;
/// A backlog's earlier size counts once it has grown by a sixteenth, or by this much.
const VARIATION_BYTES_MAX: u64 = 32 << 20;
/// A sixteenth of the headroom replaces that, down to this size, if the measurement begins close to the disk alarm.
/// Repeated restarts or changes of leader would otherwise let the backlog grow without a limit.
const LATE_VARIATION_BYTES_MIN: u64 = 4 << 20;
/// A backlog at its own limit is level after this many reviews, about a second, without a new peak.
const LEVEL_REVIEWS: u8 = 10;
/// The largest burst for which a backlog that has recovered from similar ones is not throttled.
const BURST_BYTES_MAX: u64 = 16 << 20;
/// A full backlog may vary by half of its size, but at least by this much.
const VARIATION_BYTES_MIN: u64 = 4 << 10;

#[derive(Debug)]
pub(super) struct Growth {
    sizes: PerResource<Size>,
    removed_count_at_start: u64,
    pub(super) sharing: Sharing,
    /// Whether the backlog has a consumer or a reader, or messages have left it or soon will.
    pub(super) is_drained: bool,
    /// Whether a message was about to expire or become due at the last review.
    pub(super) is_draining_soon: bool,
    pub(super) is_at_limit: bool,
    room_percent: Option<u64>,
    /// The largest recent size at that limit, and the reviews since it was reached.
    peak_bytes: u64,
    reviews_since_peak: u8,
    /// The largest growth so far, and what that was when the backlog last had none.
    growth_bytes_max: u64,
    recovered_bytes: u64,
    /// The growth beyond which the earlier size counts in any case. The first review sets it.
    variation_bytes_max: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Size {
    bytes: u64,
    /// The smallest size so far, from which growth is measured.
    bytes_min: u64,
    /// The smallest size since the stage in which backlogs are blocked began.
    blocking_bytes_min: u64,
    /// Whether the backlog has filled up to its own limit in that stage.
    has_filled: bool,
    /// After a block has ended, the backlog may grow to this size before it is blamed again.
    allowed_bytes: u64,
}

impl Size {
    fn new(bytes: u64) -> Self {
        Self {
            bytes,
            bytes_min: bytes,
            blocking_bytes_min: bytes,
            has_filled: false,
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

    /// A backlog that was already full varies with the size of its messages.
    fn growth_at_limit(self) -> u64 {
        let bytes = self.bytes - self.blocking_bytes_min;
        let variation_bytes =
            (self.blocking_bytes_min / 2).clamp(VARIATION_BYTES_MIN, IGNORED_GROWTH_BYTES);
        if self.has_filled || bytes > variation_bytes {
            bytes
        } else {
            0
        }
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
            sharing: Sharing::default(),
            is_drained: measurement.is_consumed(),
            is_draining_soon: false,
            room_percent: measurement.room_percent,
            is_at_limit: measurement.is_at_limit,
            peak_bytes: 0,
            reviews_since_peak: 0,
            growth_bytes_max: 0,
            recovered_bytes: 0,
            variation_bytes_max: None,
        }
    }

    pub(super) fn update(&mut self, measurement: &Measurement) {
        self.sizes.disk.update(measurement.disk_bytes);
        self.sizes.memory.update(measurement.memory_bytes);
        self.is_drained = measurement.is_consumed()
            || self.is_draining_soon
            || measurement.removed_count > self.removed_count_at_start;
        if measurement.is_at_limit && !self.is_at_limit {
            self.sizes.disk.has_filled = true;
            self.sizes.memory.has_filled = true;
        }
        let bytes = measurement.disk_bytes + measurement.memory_bytes;
        self.peak_bytes = self.peak_bytes.min(bytes + bytes / 8);
        if bytes > self.peak_bytes || !self.is_at_limit {
            self.peak_bytes = bytes;
            self.reviews_since_peak = 0;
        }
        self.is_at_limit = measurement.is_at_limit;
        self.room_percent = measurement.room_percent;
        self.growth_bytes_max = self.growth_bytes_max.max(self.growth_bytes());
        if measurement.has_consumer && self.growth_bytes() <= IGNORED_GROWTH_BYTES {
            self.recovered_bytes = self.growth_bytes_max;
        }
    }

    pub(super) fn add_earlier_disk_bytes(&mut self, bytes: u64) {
        let size = &mut self.sizes.disk;
        size.bytes += bytes;
        size.bytes_min += bytes;
        size.blocking_bytes_min += bytes;
    }

    pub(super) fn count_review(&mut self, disk: Stage) {
        self.variation_bytes_max.get_or_insert_with(|| match disk {
            Stage::Blocking { headroom_bytes } => {
                (headroom_bytes / 16).clamp(LATE_VARIATION_BYTES_MIN, VARIATION_BYTES_MAX)
            }
            Stage::Normal | Stage::Throttling => VARIATION_BYTES_MAX,
        });
        self.reviews_since_peak = self.reviews_since_peak.saturating_add(1);
    }

    /// Blocking a backlog that its own limit keeps level would save no space.
    fn is_level(&self) -> bool {
        self.is_at_limit && self.reviews_since_peak >= LEVEL_REVIEWS
    }

    /// Returns what a level backlog took before it became level, for which those like it are blamed.
    pub(super) fn level_bytes(&self, resource: Resource) -> u64 {
        if self.is_level() {
            self.sizes.get(resource).growth_at_limit() / self.sharing_count(resource)
        } else {
            0
        }
    }

    pub(super) fn bytes(&self, resource: Resource) -> u64 {
        self.sizes.get(resource).bytes
    }

    /// Returns the backlog's part of the space that it shares with others.
    pub(super) fn own_bytes(&self, resource: Resource) -> u64 {
        self.bytes(resource) / self.sharing_count(resource)
    }

    /// Whether the backlog's publishers are throttled.
    pub(super) fn is_growing(&self) -> bool {
        let burst_bytes = if self.has_had_burst() {
            (2 * self.recovered_bytes).min(BURST_BYTES_MAX)
        } else {
            IGNORED_GROWTH_BYTES
        };
        !self.is_at_limit && self.growth_bytes() > burst_bytes
    }

    /// Whether its consumers have caught up with a burst, as when they acknowledge in batches.
    pub(super) fn has_had_burst(&self) -> bool {
        self.recovered_bytes > IGNORED_GROWTH_BYTES
    }

    fn growth_bytes(&self) -> u64 {
        self.sizes.disk.growth() + self.sizes.memory.growth()
    }

    pub(super) fn weight(&self, resource: Resource) -> Weight {
        let bytes = self.weight_bytes(resource);
        Weight {
            bytes,
            group_bytes: bytes.saturating_mul(self.sharing.count()),
        }
    }

    /// Returns the weight, which is 0 unless the backlog has grown. The earlier size counts too, so
    /// that a large backlog is found again without its history. A backlog at its own limit counts only
    /// with what it has taken since blocking became possible, as when its messages get larger.
    fn weight_bytes(&self, resource: Resource) -> u64 {
        let size = self.sizes.get(resource);
        let growth = if self.is_at_limit {
            size.growth_at_limit()
        } else {
            size.growth()
        };
        if growth == 0 || self.is_level() || size.bytes < size.allowed_bytes {
            return 0;
        }
        let variation_bytes_max = self.variation_bytes_max.unwrap_or(VARIATION_BYTES_MAX);
        let is_varying = growth <= (size.bytes_min / 16).min(variation_bytes_max)
            || (self.is_drained && growth <= IGNORED_GROWTH_BYTES);
        let earlier_bytes = if self.is_at_limit || is_varying {
            0
        } else {
            size.bytes_min
        };
        let factor = if self.is_drained {
            DRAINED_GROWTH_FACTOR
        } else {
            ABANDONED_GROWTH_FACTOR
        };
        let mut bytes = earlier_bytes + growth * factor;
        if let Some(percent) = self.room_percent {
            // The backlog will stop by itself, so it matters only if the rest does not fit. Its growth
            // counts too, because the room is underestimated if the messages get larger.
            let room_bytes = size.bytes.saturating_mul(percent) / 100;
            bytes = bytes.min(room_bytes.max(growth) * DRAINED_GROWTH_FACTOR);
        }
        bytes.div_ceil(self.sharing_count(resource))
    }

    pub(super) fn sharing_count(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Disk => self.sharing.divisor(),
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
        size.has_filled = false;
    }

    /// Returns whether a backlog that was blocked for its size may resume. If it has shrunk, it may
    /// grow again by a little less than that.
    pub(super) fn try_resume(&mut self, block: &Block) -> bool {
        let size = self.sizes.get_mut(block.resource);
        let has_shrunk = size.bytes <= block.bytes / 8 * 7;
        if has_shrunk {
            size.allowed_bytes = size.bytes + size.bytes / 8;
        }
        let has_new_limit = self.is_at_limit && !block.was_at_limit;
        if has_new_limit {
            self.reset_taken_bytes(block.resource);
        }
        has_shrunk || has_new_limit
    }
}
