//! Creates, replaces and retires replicas.
//!
//! Each replica is stored in one shard of the journal. The *founders* of a group are its first
//! voters, which start with an empty log. To *retire* a replica is to drop it and mark its shard as
//! vacant. A *tombstone* keeps the last vote of a retired replica. A *claim* is a leader's
//! announcement of its group's members.
//!
//! Invariant: a node's vote in a group outlives its replica, and a node founds a group only once.
//!
//! The *catalog* lists all groups, each with its intended membership, which is called its
//! *placement*. The *host* is the server or simulator that drives the engine.

use std::collections::BTreeMap;

use menzil_journal::Disk;
use menzil_model::{Class, ShardId};

use super::{Engine, Event, Vacant};
use crate::entry::LogPoint;
use crate::error::ReplicaError;
use crate::group::{Claim, GroupId, Members, NodeId, Placement};
use crate::message::Body;
use crate::offsets::Offsets;
use crate::record::{Record, ReplicaStart, Tombstone, Vote};
use crate::replica::{Replica, StoredReplica};
use crate::snapshot::{SnapshotReceiver, StagedSnapshot};
use crate::state::State;

/// The role in which a replica starts.
#[derive(Clone, Copy)]
pub(super) enum InitialRole {
    Candidate,
    Follower,
}

impl<D: Disk> Engine<D> {
    /// Sets the groups that the catalog lists, and creates or retires replicas to match. An
    /// unlisted group with an ID below `next_group` has been deleted.
    pub fn set_groups(
        &mut self,
        placements: BTreeMap<GroupId, Placement>,
        next_group: GroupId,
    ) -> Result<(), ReplicaError> {
        let deleted: Vec<GroupId> = self
            .replicas
            .keys()
            .copied()
            .filter(|group| is_deleted(*group, &placements, next_group))
            .collect();
        for group in deleted {
            let vote = self.last_vote(group).unwrap_or_default();
            self.retire(group, Some(Tombstone { group, vote }));
        }
        for (group, placement) in &placements {
            if self.placements.get(group) != Some(placement) {
                self.create_if_founder(*group, placement)?;
                self.schedule_turn(*group);
            }
        }
        self.placements = placements;
        self.next_group = next_group;
        Ok(())
    }

    /// Whether the group's tombstone must be kept. A deleted group needs one until a checkpoint of
    /// the catalog has the deletion, because a restart could otherwise bring back an older catalog
    /// and create the group again.
    pub(super) fn needs_tombstone(&self, group: GroupId) -> bool {
        let catalog = self.replicas.get(&GroupId::CATALOG);
        let is_catalog_checkpointed =
            catalog.is_some_and(|catalog| catalog.checkpoint_index == catalog.applied.point.index);
        !is_catalog_checkpointed || !is_deleted(group, &self.placements, self.next_group)
    }

    /// Makes the voters of a virtual host change only after [`crate::Leadership::approve_voters`],
    /// which lets the host first copy data that it keeps outside the log. Adding a learner needs no
    /// approval.
    pub fn require_voter_approval(&mut self) {
        self.context.requires_voter_approval = true;
    }

    /// Creates an empty replica, if this node is a founder of the group and never had one.
    fn create_if_founder(
        &mut self,
        group: GroupId,
        placement: &Placement,
    ) -> Result<(), ReplicaError> {
        let local_id = self.context.nodes.local_id;
        if !placement.initial_voters.contains(&local_id) || self.last_vote(group).is_some() {
            return Ok(());
        }
        // A new group starts in term 1, at fact index 0 and time 0.
        let start = ReplicaStart {
            group,
            vote: Vote::default().with_min_term(1),
            point: LogPoint::initial(0, 0, Members::from_voters(placement.initial_voters.clone())),
            offsets: Offsets::default(),
        };
        let shard = self.allocate_shard();
        let state = State::new(group, &self.context.options.shard);
        let mut stored = self.write_start_record(shard, start, state);
        stored
            .state
            .start_following(&self.context.journal, shard, &Offsets::default());
        // Only the first founder stands for election at once, which avoids a split vote.
        let role = if placement.initial_voters.first() == Some(&local_id) {
            InitialRole::Candidate
        } else {
            InitialRole::Follower
        };
        self.add_replica(stored, role)
    }

    /// Appends the record that makes `shard` a replica, and returns that replica.
    pub(super) fn write_start_record(
        &self,
        shard: ShardId,
        start: ReplicaStart,
        state: State,
    ) -> StoredReplica {
        let record = self.append_record(shard, &Record::Start(start.clone()));
        StoredReplica::new(shard, record, start, state)
    }

    /// Appends a replication record without references, and returns its journal index.
    fn append_record(&self, shard: ShardId, record: &Record) -> u64 {
        let encode = |out: &mut Vec<u8>| record.encode(out);
        self.context
            .journal
            .append(shard, Class::Topology, 0, encode)
            .index
    }

    /// Starts a replica. A candidate without an alarm, or a sole voter, stands for election at
    /// once.
    pub(super) fn add_replica(
        &mut self,
        stored: StoredReplica,
        role: InitialRole,
    ) -> Result<(), ReplicaError> {
        let mut replica = Replica::new(stored, &self.context)?;
        let nodes = &self.context.nodes;
        // The node that placed the group may not have known of the alarm yet.
        let is_candidate =
            matches!(role, InitialRole::Candidate) && !nodes.has_alarm(nodes.local_id);
        let is_sole_voter = replica.members.voters == [nodes.local_id];
        if is_candidate || is_sole_voter {
            replica.schedule_election(0);
        }
        let group = replica.group;
        self.replicas.insert(group, replica);
        self.schedule_turn(group);
        Ok(())
    }

    fn allocate_shard(&mut self) -> ShardId {
        self.next_shard += 1;
        ShardId(self.next_shard - 1)
    }

    /// Returns this node's last vote in the group, or `None` if it never had a replica of the
    /// group.
    fn last_vote(&self, group: GroupId) -> Option<Vote> {
        let votes = self
            .vacant_shards
            .values()
            .filter_map(|vacant| vacant.tombstone)
            .filter(|tombstone| tombstone.group == group)
            .map(|tombstone| tombstone.vote);
        votes
            .chain(self.replicas.get(&group).map(Replica::current_vote))
            .max()
    }

    /// Returns the catalog's interim membership, if this node leads the catalog and a member is
    /// leaving.
    ///
    /// The leaving node stays a learner until all other groups have removed it. If it stopped
    /// receiving the catalog, it might never learn the new placements, and could remain the leader
    /// of such a group indefinitely.
    pub(super) fn interim_catalog_members(&self) -> Option<Members> {
        let catalog = self.replicas.get(&GroupId::CATALOG)?;
        let intended = &self.placements.get(&GroupId::CATALOG)?.members;
        let is_leaving = |node: &NodeId| !intended.contains(*node);
        if !catalog.is_promoted() || !catalog.members.all().any(|node| is_leaving(&node)) {
            return None;
        }
        let claims = self.claims();
        let may_be_member = |node: NodeId, group: &GroupId| {
            claims
                .get(group)
                .is_none_or(|claim| claim.members.contains(node))
        };
        let may_have_replica = |node: &NodeId| {
            self.placements
                .keys()
                .any(|group| *group != GroupId::CATALOG && may_be_member(*node, group))
        };

        let mut members = intended.clone();
        members.learners.extend(
            catalog
                .members
                .all()
                .filter(is_leaving)
                .filter(may_have_replica),
        );
        Some(members)
    }

    /// Retires the replicas of groups that have removed this node. If the placement still includes
    /// this node, the leader has removed it only to rebuild its replica. The leader is then told
    /// that the old replica is gone.
    pub(super) fn retire_removed(&mut self, claims: &[(Claim, u64)]) {
        let local_id = self.context.nodes.local_id;
        for (claim, leader_applied_index) in claims {
            if claim.members.contains(local_id) {
                continue;
            }
            let group = claim.group;
            let Some(placement) = self.placements.get(&group) else {
                continue;
            };
            let is_intended = placement.members.contains(local_id);
            if is_intended && group == GroupId::CATALOG {
                continue;
            }

            // If the local log is longer than the claim's index, the claim may be outdated: this
            // node may have been added again and have acknowledged entries. Such a replica is kept.
            let replica = self
                .replicas
                .get(&group)
                .filter(|replica| replica.last_index() <= *leader_applied_index);
            if let Some(vote) = replica.map(Replica::current_vote) {
                self.retire(group, Some(Tombstone { group, vote }));
            }
            if is_intended && !self.replicas.contains_key(&group) {
                self.send(claim.leader, Body::NoReplica(group));
            }
        }
    }

    fn retire(&mut self, group: GroupId, tombstone: Option<Tombstone>) {
        if let Some(mut replica) = self.replicas.remove(&group) {
            replica.demote(&mut self.context);
            if let Some(dispose) = self.context.options.shard.rules.disposer {
                // Freeing a large state takes time, so the host's disposer does it.
                dispose(Box::new(replica.state.take()));
            }
            self.mark_shard_vacant(replica.shard(), tombstone);
            self.awake.remove(&group);
            self.syncing.remove(&group);
            (self.context.notifier.wake)();
        }
    }

    /// Marks a shard as unused, so that its files can be freed.
    pub(super) fn mark_shard_vacant(&mut self, shard: ShardId, tombstone: Option<Tombstone>) {
        self.append_record(shard, &Record::Retired(tombstone));
        let vacant = Vacant {
            tombstone,
            is_released: false,
        };
        self.vacant_shards.insert(shard, vacant);
    }

    /// Allocates a shard for a snapshot that another node begins to send.
    pub fn begin_snapshot(&mut self) -> SnapshotReceiver {
        SnapshotReceiver::new(self.allocate_shard(), self.context.options.shard.clone())
    }

    pub fn abandon_snapshot(&mut self, receiver: &SnapshotReceiver) {
        // Without its checkpoint the shard has nothing on disk, and must get no record.
        if receiver.has_checkpoint {
            self.mark_shard_vacant(receiver.shard, None);
        }
    }

    /// Replaces the group's replica by a snapshot, unless its log already reaches that far or the
    /// group has been deleted.
    pub fn install_snapshot(&mut self, staged: StagedSnapshot) -> Result<(), ReplicaError> {
        let group = staged.group;
        let shard = staged.shard;
        let point = staged.point;
        if let Some(replica) = self.replicas.get(&group) {
            replica
                .check_committed(point.index, point.term)
                .map_err(|error| error.in_group(group))?;
        }

        // If the log already has the snapshot's last entry, commit that entry. The leader learns of
        // this node's progress from the commit index.
        let log_covers_snapshot = self.replicas.get_mut(&group).is_some_and(|replica| {
            let log = &mut replica.raw_node.raft.raft_log;
            log.committed >= point.index || log.maybe_commit(point.index, point.term)
        });
        if log_covers_snapshot || is_deleted(group, &self.placements, self.next_group) {
            self.mark_shard_vacant(shard, None);
            self.schedule_turn(group);
            return Ok(());
        }

        let vote = self.last_vote(group).unwrap_or_default();
        let vote = vote.with_min_term(staged.term.max(point.term));
        let start = ReplicaStart {
            group,
            vote,
            point,
            offsets: Offsets::default(),
        };
        let stored = self.write_start_record(shard, start, staged.state);
        self.switch_to_snapshot(stored)
    }

    /// Retires the group's current replica, and starts the one that was received as a snapshot.
    fn switch_to_snapshot(&mut self, stored: StoredReplica) -> Result<(), ReplicaError> {
        // The new replica carries the vote, so the group needs no tombstone.
        self.retire(stored.group, None);
        self.remove_tombstones(stored.group);

        // Raft responses wait for the new shard's last record. Appending one here ensures that the
        // old replica's retirement is on disk before the new replica responds.
        self.append_record(stored.shard, &Record::Vote(stored.vote));
        self.report_if_catalog(&stored);
        self.context.counters.snapshots_installed += 1;
        self.add_replica(stored, InitialRole::Follower)
    }

    pub(super) fn remove_tombstones(&mut self, group: GroupId) {
        for vacant in self.vacant_shards.values_mut() {
            vacant
                .tombstone
                .take_if(|tombstone| tombstone.group == group);
        }
    }

    /// Passes the complete catalog to the host, if `stored` is the catalog's replica.
    pub(super) fn report_if_catalog(&mut self, stored: &StoredReplica) {
        if let State::Catalog(table) = &stored.state {
            self.context.events.push(Event::CatalogCommitted {
                facts: table.facts(),
                is_whole: true,
                through: stored.applied.point.fact,
            });
        }
    }
}

fn is_deleted(group: GroupId, placements: &BTreeMap<GroupId, Placement>, next: GroupId) -> bool {
    group != GroupId::CATALOG && group < next && !placements.contains_key(&group)
}
