//! Who publishes to queues that grow, while memory or disk run short (ADR 0022).

use menzil_model::{Map, QueueId};

use super::Shard;

impl Shard {
    /// Says whether memory or disk run short. Growth counts from when they began to.
    pub fn set_tight(&mut self, is_tight: bool) {
        if self.watch.is_tight != is_tight {
            self.watch.is_tight = is_tight;
            self.watch.floors = Map::default();
            self.watch.retained_floor = self.sessions.retained_bytes;
        }
    }

    /// What was published to growing queues since this was last asked.
    pub fn take_growth_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.watch.growth_bytes)
    }

    pub(super) fn weigh(&mut self, targets: impl Iterator<Item = QueueId>, bytes: u64) {
        let mut growing = 0;
        for id in targets {
            let Some(queue) = self.queues.get(&id) else {
                continue;
            };
            let held = queue.index.ready_bytes()
                + queue.index.unsettled_bytes()
                + queue.index.len() * ENTRY_BYTES;
            let floor = self.watch.floors.entry(id).or_insert(held);
            growing += u64::from(grows(held, floor));
        }
        if growing > 0 {
            self.watch.growth_bytes += bytes + growing * ENTRY_BYTES;
        }
    }

    /// All retained messages are as one queue.
    pub(super) fn weigh_retained(&mut self, bytes: u64) {
        if grows(self.sessions.retained_bytes, &mut self.watch.retained_floor) {
            self.watch.growth_bytes += bytes;
        }
    }
}

/// Lowers the floor to what is held, and says whether that is well above it.
fn grows(held: u64, floor: &mut u64) -> bool {
    *floor = held.min(*floor);
    held - *floor > SLACK_BYTES
}

/// What an entry counts as beside its body.
const ENTRY_BYTES: u64 = 128;

/// The queue of a consumer that keeps up still swings by some reads of a socket.
const SLACK_BYTES: u64 = 1 << 20;
