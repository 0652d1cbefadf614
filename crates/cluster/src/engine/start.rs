//! Starts an engine on a journal that was just opened, before anything else writes to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use menzil_journal::{Disk, Journal};
use menzil_model::ShardId;
use parking_lot::Mutex;

use super::{Counters, Engine, Event, Options, Vacant};
use crate::entry::LogPoint;
use crate::error::ReplicaError;
use crate::group::{GroupId, Members};
use crate::leadership::EngineNotifier;
use crate::nodes::Nodes;
use crate::offsets::Offsets;
use crate::record::{ReplicaStart, Vote};
use crate::recovery::RecoveredShards;
use crate::replica::{ReplicaContext, StoredReplica};
use crate::state::State;

impl<D: Disk> Engine<D> {
    /// Starts an engine with the recovered replicas. The engine calls `wake`, from any thread, to
    /// ask for a call of [`Engine::process_pending`].
    ///
    /// The shards of a single node become groups with this node as their only voter. Each group has
    /// the number of its shard.
    pub fn new(
        journal: Arc<Journal<D>>,
        recovered: RecoveredShards,
        options: Options,
        now_ms: u64,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Result<Self, ReplicaError> {
        let RecoveredShards {
            mut replicas,
            unreplicated: singles,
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
                engine.mark_shard_vacant(stored.shard, None);
                continue;
            }
            if needs_checkpoint {
                unsaved.push(stored.group);
            }
            engine.resume(stored)?;
        }

        // All replicas have registered their references, so the journal now knows which records are
        // unused.
        engine.shared.journal.finish_restoring_references();
        engine.save(unsaved)?;
        Ok(engine)
    }

    fn empty(
        journal: Arc<Journal<D>>,
        options: Options,
        now_ms: u64,
        wake: Box<dyn Fn() + Send + Sync>,
    ) -> Self {
        let signal = EngineNotifier {
            groups: Mutex::default(),
            uncommitted_bytes: AtomicU64::new(0),
            buffered_bytes: AtomicU64::new(0),
            entry_bytes: options.entry_bytes,
            wake,
        };
        Self {
            shared: ReplicaContext {
                journal,
                nodes: Nodes::new(options.node),
                options,
                notifier: Arc::new(signal),
                events: Vec::new(),
                counters: Counters::default(),
                now_ms,
                ticks: 0,
                journal_bytes_written: 0,
                alarm_ticks: 0,
                has_new_claims: false,
                requires_voter_approval: false,
                prepares_transfers: false,
                can_block: true,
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
            start: super::StartupState::WithoutCatalog,
        }
    }

    /// Turns the shard of a single node into a replica.
    fn adopt(&self, shard: ShardId, state: State) -> StoredReplica {
        let shared = &self.shared;
        let members = Members::from_voters(vec![shared.nodes.local_id]);
        let start = ReplicaStart {
            group: GroupId(shard.0.into()),
            vote: Vote::default().with_min_term(1),
            point: LogPoint::initial(shared.journal.appended(shard), shared.now_ms, members),
            offsets: Offsets::default(),
        };
        self.write_start_record(shard, start, state)
    }

    /// Starts a recovered replica as a follower.
    fn resume(&mut self, mut stored: StoredReplica) -> Result<(), ReplicaError> {
        let missing = stored.state.start_following(
            &self.shared.journal,
            stored.shard,
            &stored.log_entries.offsets,
        );
        self.shared.counters.records_missing += missing;
        // The replica carries this node's vote, so the tombstones that kept it are obsolete.
        for vacant in self.vacant.values_mut() {
            vacant
                .tombstone
                .take_if(|tombstone| tombstone.group == stored.group);
        }
        if let State::Catalog(table) = &stored.state {
            self.shared.events.push(Event::CatalogCommitted {
                facts: table.facts(),
                is_whole: true,
                through: stored.applied.point.fact,
            });
        }
        // The group may have a leader, so a restarted replica is not a candidate.
        self.add_replica(stored, false)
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
                self.record_checkpoint(&checkpoint);
            }
        }
        Ok(())
    }
}
