//! Starts an engine on a journal that was just opened, before anything else writes to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use menzil_journal::{Disk, Journal};
use menzil_model::ShardId;
use parking_lot::Mutex;

use super::{Counters, Engine, Event, Options, Vacant};
use crate::entry::Point;
use crate::error::ReplicaError;
use crate::group::{GroupId, Members};
use crate::leadership::Signal;
use crate::nodes::Nodes;
use crate::offsets::Offsets;
use crate::record::{Start, Vote};
use crate::recovery::Recovered;
use crate::replica::{Shared, Stored};
use crate::state::State;

impl<D: Disk> Engine<D> {
    /// Starts an engine with the recovered replicas. The engine calls `wake`, from any thread, to
    /// ask for a call of [`Engine::turn`].
    ///
    /// The shards of a single node become groups with this node as their only voter. Each group has
    /// the number of its shard.
    pub fn new(
        journal: Arc<Journal<D>>,
        recovered: Recovered,
        options: Options,
        now_ms: u64,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Result<Self, ReplicaError> {
        let Recovered {
            mut replicas,
            singles,
            vacant,
            ..
        } = recovered;
        let last_shard = replicas
            .iter()
            .map(|(stored, _)| stored.shard)
            .chain(singles.iter().map(|(shard, _)| *shard))
            .chain(vacant.keys().copied())
            .max();
        let mut engine = Self::empty(journal, options, now_ms, Box::new(wake));
        engine.next_shard = last_shard.map_or(1, |last| last.0 + 1);

        for (shard, tombstone) in vacant {
            let vacant = Vacant {
                tombstone,
                is_released: true,
            };
            engine.vacant.insert(shard, vacant);
        }
        for (shard, state) in singles {
            // `true` says that the adopted replica needs a checkpoint.
            replicas.push((engine.adopt(shard, state), true));
        }

        // A crash during the switch to a snapshot leaves two replicas, and either is valid.
        replicas.sort_by_key(|(stored, _)| std::cmp::Reverse(stored.applied.point.index));
        let mut unsaved = Vec::new();
        for (stored, needs_checkpoint) in replicas {
            if engine.replicas.contains_key(&stored.group) {
                engine.vacate(stored.shard, None);
                continue;
            }
            if needs_checkpoint {
                unsaved.push(stored.group);
            }
            engine.resume(stored)?;
        }

        // All replicas have registered their references, so the journal now knows which records are
        // unused.
        engine.shared.journal.needs_known();
        engine.save(unsaved)?;
        Ok(engine)
    }

    fn empty(
        journal: Arc<Journal<D>>,
        options: Options,
        now_ms: u64,
        wake: Box<dyn Fn() + Send + Sync>,
    ) -> Self {
        let signal = Signal {
            groups: Mutex::default(),
            uncommitted_bytes: AtomicU64::new(0),
            buffered_bytes: AtomicU64::new(0),
            entry_bytes: options.entry_bytes,
            wake,
        };
        Self {
            shared: Shared {
                journal,
                nodes: Nodes::new(options.node),
                options,
                signal: Arc::new(signal),
                events: Vec::new(),
                counters: Counters::default(),
                now_ms,
                ticks: 0,
                written: 0,
                alarm_ticks: 0,
                has_new_claims: false,
                needs_approval: false,
                prepares_transfers: false,
                may_wait: true,
            },
            replicas: BTreeMap::new(),
            placements: BTreeMap::new(),
            next_group: GroupId::CATALOG,
            vacant: BTreeMap::new(),
            next_shard: 1,
            dirty: BTreeSet::new(),
            awake: BTreeSet::new(),
            syncing: BTreeSet::new(),
            own_claims: Vec::new(),
            has_view_changed: false,
            start: super::Start::WithoutCatalog,
        }
    }

    /// Turns the shard of a single node into a replica.
    fn adopt(&self, shard: ShardId, state: State) -> Stored {
        let shared = &self.shared;
        let members = Members::voting(vec![shared.nodes.me]);
        let start = Start {
            group: GroupId(shard.0.into()),
            vote: Vote::default().at_least(1),
            point: Point::first(shared.journal.appended(shard), shared.now_ms, members),
            offsets: Offsets::default(),
        };
        self.write_start(shard, start, state)
    }

    /// Starts a recovered replica as a follower.
    fn resume(&mut self, mut stored: Stored) -> Result<(), ReplicaError> {
        let missing =
            stored
                .state
                .start_following(&self.shared.journal, stored.shard, &stored.slots.offsets);
        self.shared.counters.records_missing += missing;
        // The replica carries this node's vote, so the tombstones that kept it are obsolete.
        for vacant in self.vacant.values_mut() {
            vacant
                .tombstone
                .take_if(|tombstone| tombstone.group == stored.group);
        }
        if let State::Catalog(table) = &stored.state {
            self.shared.events.push(Event::Catalog {
                facts: table.facts(),
                is_whole: true,
                through: stored.applied.point.fact,
            });
        }
        // The group may have a leader, so a restarted replica is not a candidate.
        self.add(stored, false)
    }

    /// Writes the checkpoints from which these replicas can be reloaded.
    fn save(&mut self, groups: Vec<GroupId>) -> Result<(), ReplicaError> {
        let journal = Arc::clone(&self.shared.journal);
        // A replica can be frozen only when its records are on disk, so write them first.
        journal.step().map_err(ReplicaError::Storage)?;
        for group in groups {
            if let Some(mut checkpoint) = self.freeze(group) {
                checkpoint
                    .install(&journal)
                    .map_err(ReplicaError::WriteCheckpoint)?;
                self.checkpointed(&checkpoint);
            }
        }
        Ok(())
    }
}
