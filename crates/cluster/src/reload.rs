//! Rebuilds the state of a former leader from its checkpoint and its committed log.
//!
//! A leader applies facts before they are committed, and nothing is ever undone.

use menzil_core::ShardSettings;
use menzil_journal::{Disk, Journal};
use menzil_model::ShardId;

use crate::entry::facts;
use crate::group::GroupId;
use crate::log::{Slot, read};
use crate::offsets::Offsets;
use crate::state::State;

/// Bytes of entries that are read at once.
const READ_BYTES: u64 = 4 << 20;

pub struct Reload {
    pub(crate) group: GroupId,
    pub(crate) shard: ShardId,
    pub(crate) settings: ShardSettings,
    /// The fact index at which the checkpoint stands, and the applied entries after it.
    pub(crate) checkpoint_fact: u64,
    pub(crate) slots: Vec<Slot>,
    pub(crate) offsets: Offsets,
}

/// For [`crate::Engine::finish_reload`].
pub struct Reloaded {
    pub(crate) group: GroupId,
    pub(crate) shard: ShardId,
    pub(crate) state: State,
}

impl Reload {
    /// Reads the state and recounts its references. An error means that the replica is damaged.
    pub fn run<D: Disk>(self, journal: &Journal<D>) -> Result<Reloaded, String> {
        let group = self.group;
        let shard = self.shard;
        let mut state = State::new(group, &self.settings);
        let stored = journal
            .read_checkpoint(shard)
            .map_err(|error| error.to_string())?;
        let (covered, payload) = stored.unwrap_or_default();
        state.load(self.checkpoint_fact, crate::checkpoint::split(&payload)?.1)?;
        drop(payload);
        let slots = self.slots.iter().filter(|slot| slot.record > covered);
        let mut slots = slots.peekable();
        while slots.peek().is_some() {
            let mut bytes = 0;
            let some: Vec<&Slot> = std::iter::from_fn(|| {
                let slot = slots.next_if(|_| bytes < READ_BYTES)?;
                bytes += slot.bytes;
                Some(slot)
            })
            .collect();
            for (slot, data) in some.iter().zip(read(journal, shard, &some)?) {
                state.set_time(slot.summary.time_ms);
                let mut facts = (slot.summary.first_fact..).zip(facts(&data));
                facts.try_for_each(|(index, fact)| state.apply(index, fact))?;
            }
        }
        journal.recount(shard, || {
            state.start_following(journal, (shard, &self.offsets))
        });
        Ok(Reloaded {
            group,
            shard,
            state,
        })
    }
}
