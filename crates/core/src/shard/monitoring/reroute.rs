//! Decides when queues that are blocked for their dead letters are released, because their route may have changed.
//!
//! The route of a dead letter depends on its message, so only the next one shows whether the block is still needed.
//! Each release lets some messages in, so the pause between releases doubles while the topology keeps changing.

/// The pauses are counted in reviews, of which there are about ten in a second.
const PAUSE_MIN: u32 = 20;
const PAUSE_MAX: u32 = 1800;

#[derive(Debug, Default)]
pub(super) struct RouteWatch {
    /// The generation of the topology at the last release, or at the first review with a block.
    generation: Option<u64>,
    review_count: u32,
    pause: u32,
}

impl RouteWatch {
    /// Call it once for each review. Returns whether the sources should be released.
    pub(super) fn review(&mut self, generation: u64, has_blocks: bool) -> bool {
        if !has_blocks {
            *self = Self::default();
            return false;
        }
        self.review_count = self.review_count.saturating_add(1);
        let pause = self.pause.max(PAUSE_MIN);
        let is_due =
            generation != *self.generation.get_or_insert(generation) && self.review_count >= pause;
        if is_due {
            *self = Self {
                generation: Some(generation),
                review_count: 0,
                pause: (2 * pause).min(PAUSE_MAX),
            };
        }
        is_due
    }
}
