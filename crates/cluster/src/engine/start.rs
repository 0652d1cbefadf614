//! Starts an engine on a journal that was just opened, before anything else writes to it.
//!
//! The journal stores each replica in a *shard*. A *vacant* shard has no replica, but may have a
//! *tombstone*, which records the last vote of its former replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use menzil_journal::{Disk, Journal};
use menzil_model::ShardId;
use parking_lot::Mutex;

use super::groups::InitialRole;
use super::{Counters, Engine, Options, Vacant};
use crate::entry::LogPoint;
use crate::error::ReplicaError;
use crate::group::{GroupId, Members};
use crate::leadership::EngineNotifier;
use crate::nodes::Nodes;
use crate::offsets::Offsets;
use crate::record::{ReplicaStart, Vote};
use crate::recovery::{RecoveredReplica, RecoveredShards};
use crate::replica::{ReplicaContext, StoredReplica};
use crate::state::State;

impl<D: Disk> Engine<D> {
    /// Starts an engine with the recovered replicas. The engine calls `wake`, from any thread, to
    /// ask for a call of [`Engine::process_pending`].
    ///
    /// Shards that were written outside a cluster become groups with this node as their only voter.
    /// Each group has the number of its shard.
    pub fn new(
        journal: Arc<Journal<D>>,
        recovered: RecoveredShards,
        options: Options,
        now_ms: u64,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Result<Self, ReplicaError> {
        let last_shard = recovered.last_shard();
        let RecoveredShards {
            mut replicas,
            unreplicated,
            vacant,
            ..
        } = recovered;
        let mut engine = Self::empty(journal, options, now_ms, Box::new(wake));
        engine.next_shard = last_shard.map_or(1, |last| last.0 + 1);

        for (shard, tombstone) in vacant {
            let vacant = Vacant {
                tombstone,
                is_released: true,
            };
            engine.vacant_shards.insert(shard, vacant);
        }
        for (shard, state) in unreplicated {
            replicas.push(RecoveredReplica {
                stored: engine.convert_to_replica(shard, state),
                needs_checkpoint: true,
            });
        }

        // A crash during the switch to a snapshot leaves two replicas, and either is valid.
        replicas.sort_by_key(|replica| std::cmp::Reverse(replica.stored.applied.point.index));
        let mut groups_to_checkpoint = Vec::new();
        for RecoveredReplica {
            stored,
            needs_checkpoint,
        } in replicas
        {
            if engine.replicas.contains_key(&stored.group) {
                engine.mark_shard_vacant(stored.shard, None);
                continue;
            }
            if needs_checkpoint {
                groups_to_checkpoint.push(stored.group);
            }
            engine.start_recovered_replica(stored)?;
        }

        // All replicas have registered their references, so the journal now knows which records are
        // unused.
        engine.context.journal.finish_restoring_references();
        engine.write_checkpoints(groups_to_checkpoint)?;
        Ok(engine)
    }

    fn empty(
        journal: Arc<Journal<D>>,
        options: Options,
        now_ms: u64,
        wake: Box<dyn Fn() + Send + Sync>,
    ) -> Self {
        let notifier = EngineNotifier {
            groups: Mutex::default(),
            uncommitted_bytes: AtomicU64::new(0),
            buffered_bytes: AtomicU64::new(0),
            entry_bytes: options.entry_bytes,
            wake,
        };
        Self {
            context: ReplicaContext {
                journal,
                nodes: Nodes::new(options.node),
                options,
                notifier: Arc::new(notifier),
                events: Vec::new(),
                counters: Counters::default(),
                now_ms,
                ticks: 0,
                journal_bytes_written: 0,
                alarm_ticks: 0,
                has_new_claims: false,
                requires_voter_approval: false,
                prepares_transfers: false,
                is_stopping: false,
                prefers_leaders_until_tick: 0,
            },
            replicas: BTreeMap::new(),
            placements: BTreeMap::new(),
            next_group: GroupId::CATALOG,
            vacant_shards: BTreeMap::new(),
            next_shard: 1,
            dirty: BTreeSet::new(),
            awake: BTreeSet::new(),
            syncing: BTreeSet::new(),
            local_claims: Vec::new(),
            has_view_changed: false,
            startup_state: super::StartupState::WithoutCatalog,
        }
    }

    /// Turns the shard of a single node into a replica.
    fn convert_to_replica(&self, shard: ShardId, state: State) -> StoredReplica {
        let context = &self.context;
        let members = Members::from_voters(vec![context.nodes.local_id]);
        let start = ReplicaStart {
            group: GroupId(shard.0.into()),
            vote: Vote::default().with_min_term(1),
            point: LogPoint::initial(context.journal.appended(shard), context.now_ms, members),
            offsets: Offsets::default(),
        };
        self.write_start_record(shard, start, state)
    }

    /// Starts a recovered replica as a follower.
    fn start_recovered_replica(&mut self, mut stored: StoredReplica) -> Result<(), ReplicaError> {
        let missing = stored.state.start_following(
            &self.context.journal,
            stored.shard,
            &stored.log_entries.offsets,
        );
        self.context.counters.records_missing += missing;
        // The replica carries this node's vote, so the tombstones that kept it are obsolete.
        self.remove_tombstones(stored.group);
        self.report_if_catalog(&stored);
        self.add_replica(stored, InitialRole::Follower)
    }

    /// Writes the checkpoints from which these replicas can be reloaded.
    fn write_checkpoints(&mut self, groups: Vec<GroupId>) -> Result<(), ReplicaError> {
        let journal = Arc::clone(&self.context.journal);
        // A replica can be copied for a checkpoint only when its records are on disk, so write them
        // first.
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
