//! Creates, replaces and retires replicas.
//!
//! Invariant: a node's vote in a group outlives its replica, and a node founds a group only once.

use std::collections::BTreeMap;

use menzil_journal::Disk;
use menzil_model::{Class, ShardId};

use super::{Engine, Event, Vacant, of_group};
use crate::entry::Point;
use crate::group::{Claim, GroupId, Members, NodeId, Placement};
use crate::message::Body;
use crate::offsets::Offsets;
use crate::record::{Record, Start, Tombstone, Vote};
use crate::replica::{Replica, Stored};
use crate::snapshot::{Incoming, Staged};
use crate::state::State;

impl<D: Disk> Engine<D> {
    /// Sets the groups that the catalog has. Any other below `next_group` has been deleted.
    pub fn set_groups(
        &mut self,
        placements: BTreeMap<GroupId, Placement>,
        next_group: GroupId,
    ) -> Result<(), String> {
        let is_deleted = |group: &GroupId| is_deleted(*group, &placements, next_group);
        for group in self
            .replicas
            .keys()
            .copied()
            .filter(is_deleted)
            .collect::<Vec<_>>()
        {
            let vote = self.last_vote(group).unwrap_or_default();
            self.retire(group, Some(Tombstone { group, vote }));
        }
        for (group, placement) in &placements {
            if self.placements.get(group) != Some(placement) {
                self.found(*group, placement)?;
                self.touch(*group);
            }
        }
        self.placements = placements;
        self.next_group = next_group;
        Ok(())
    }

    /// A deleted group needs no tombstone once a checkpoint of the catalog has the deletion. Until
    /// then a restart can bring back an older catalog, by which this node would found it again.
    pub(super) fn needs_tombstone(&self, group: GroupId) -> bool {
        let catalog = self.replicas.get(&GroupId::CATALOG);
        let is_saved = catalog.is_some_and(|one| one.checkpointed == one.applied.point.index);
        !is_saved || !is_deleted(group, &self.placements, self.next_group)
    }

    /// Makes the voters of a virtual host change only after [`crate::Leadership::approve_voters`],
    /// for a host that keeps data of the group outside the log. Learners are added without it.
    pub fn require_approval(&mut self) {
        self.shared.needs_approval = true;
    }

    fn found(&mut self, group: GroupId, placement: &Placement) -> Result<(), String> {
        let me = self.shared.nodes.me;
        if !placement.founders.contains(&me) || self.last_vote(group).is_some() {
            return Ok(());
        }
        let start = Start {
            group,
            vote: Vote::default().at_least(1),
            point: Point::first(0, 0, Members::voting(placement.founders.clone())),
            offsets: Offsets::default(),
        };
        let shard = self.new_shard();
        let state = State::new(group, &self.shared.options.shard);
        let mut stored = self.write_start(shard, start, state);
        stored
            .state
            .start_following(&self.shared.journal, (shard, &Offsets::default()));
        self.add(stored, placement.founders.first() == Some(&me))
    }

    pub(super) fn write_start(&self, shard: ShardId, start: Start, state: State) -> Stored {
        let record = self.write(shard, &Record::Start(start.clone()));
        Stored::new(shard, record, start, state)
    }

    fn write(&self, shard: ShardId, record: &Record) -> u64 {
        let encode = |out: &mut Vec<u8>| record.encode(out);
        self.shared
            .journal
            .append(shard, Class::Topology, 0, encode)
            .index
    }

    pub(super) fn add(&mut self, stored: Stored, is_candidate: bool) -> Result<(), String> {
        let mut replica = Replica::new(stored, &self.shared)?;
        let nodes = &self.shared.nodes;
        // The node that placed the group may not have known of the alarm yet.
        if (is_candidate && !nodes.has_alarm(nodes.me)) || replica.members.voters == [nodes.me] {
            replica.hurry(0);
        }
        let group = replica.group;
        self.replicas.insert(group, replica);
        self.touch(group);
        Ok(())
    }

    fn new_shard(&mut self) -> ShardId {
        self.next_shard += 1;
        ShardId(self.next_shard - 1)
    }

    /// `None` if this node never had a replica of the group.
    fn last_vote(&self, group: GroupId) -> Option<Vote> {
        let votes = self
            .vacant
            .values()
            .filter_map(|vacant| vacant.tombstone)
            .filter(|one| one.group == group)
            .map(|one| one.vote);
        votes
            .chain(self.replicas.get(&group).map(Replica::current_vote))
            .max()
    }

    /// While the catalog that this node leads has a member that is to leave: its members for now.
    /// Such a node stays a learner until all other groups have removed it. Without the catalog it
    /// could lead one of them by an old placement for ever.
    pub(super) fn catalog_with_leavers(&self) -> Option<Members> {
        let catalog = self.replicas.get(&GroupId::CATALOG)?;
        let intended = &self.placements.get(&GroupId::CATALOG)?.members;
        let is_leaving = |node: &NodeId| !intended.contains(*node);
        if catalog.lead.is_none() || !catalog.members.all().any(|node| is_leaving(&node)) {
            return None;
        }
        let claims = self.claims();
        let may_have_replica = |node: &NodeId| {
            self.placements
                .keys()
                .filter(|group| **group != GroupId::CATALOG)
                .any(|group| {
                    claims
                        .get(group)
                        .is_none_or(|one| one.members.contains(*node))
                })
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

    /// Retires the replicas of groups that have removed this node. If it is meant to be a member,
    /// the leader is rebuilding its replica, and waits to hear that the old one is gone.
    pub(super) fn retire_removed(&mut self, claims: &[(Claim, u64)]) {
        let me = self.shared.nodes.me;
        for (claim, index) in claims.iter().filter(|(one, _)| !one.members.contains(me)) {
            let group = claim.group;
            let is_meant = match self
                .placements
                .get(&group)
                .map(|one| one.members.contains(me))
            {
                Some(true) if group == GroupId::CATALOG => continue,
                Some(is_meant) => is_meant,
                None => continue,
            };
            // With a longer log it may have acknowledged entries as a member again.
            let replica = self
                .replicas
                .get(&group)
                .filter(|one| one.last_index() <= *index);
            if let Some(vote) = replica.map(Replica::current_vote) {
                self.retire(group, Some(Tombstone { group, vote }));
            }
            if is_meant && !self.replicas.contains_key(&group) {
                self.send(claim.leader, Body::Missing(group));
            }
        }
    }

    fn retire(&mut self, group: GroupId, tombstone: Option<Tombstone>) {
        if let Some(mut replica) = self.replicas.remove(&group) {
            replica.demote(&mut self.shared);
            if let Some(dispose) = self.shared.options.shard.rules.disposer {
                dispose(Box::new(replica.state.take()));
            }
            self.vacate(replica.shard(), tombstone);
            self.awake.remove(&group);
            self.syncing.remove(&group);
            (self.shared.signal.wake)();
        }
    }

    pub(super) fn vacate(&mut self, shard: ShardId, tombstone: Option<Tombstone>) {
        self.write(shard, &Record::Retired(tombstone));
        let is_released = false;
        let vacant = Vacant {
            tombstone,
            is_released,
        };
        self.vacant.insert(shard, vacant);
    }

    /// Another node begins to send a snapshot.
    pub fn begin_snapshot(&mut self) -> Incoming {
        Incoming::new(self.new_shard(), self.shared.options.shard.clone())
    }

    pub fn abandon_snapshot(&mut self, incoming: &Incoming) {
        // Without its checkpoint the shard has nothing on disk, and must get no record.
        if self
            .shared
            .journal
            .checkpoint_index(incoming.shard)
            .is_some()
        {
            self.vacate(incoming.shard, None);
        }
    }

    /// Replaces the group's replica by a snapshot, unless its log already reaches that far or the
    /// group has been deleted.
    pub fn install_snapshot(&mut self, staged: Staged) -> Result<(), String> {
        let group = staged.group;
        let shard = staged.shard;
        let point = staged.point;
        if let Some(replica) = self.replicas.get(&group) {
            replica
                .check_committed(point.index, point.term)
                .map_err(|why| of_group(group, &why))?;
        }
        // The leader learns how far the log reaches from its commit index, so that must advance.
        let is_reached = self.replicas.get_mut(&group).is_some_and(|replica| {
            let log = &mut replica.node.raft.raft_log;
            log.committed >= point.index || log.maybe_commit(point.index, point.term)
        });
        if is_reached || is_deleted(group, &self.placements, self.next_group) {
            self.vacate(shard, None);
            self.touch(group);
            return Ok(());
        }
        let vote = self.last_vote(group).unwrap_or_default();
        let vote = vote.at_least(staged.term.max(point.term));
        let start = Start {
            group,
            vote,
            point,
            offsets: Offsets::default(),
        };
        let stored = self.write_start(shard, start, staged.state);
        self.retire(group, None);
        for vacant in self.vacant.values_mut() {
            vacant.tombstone.take_if(|one| one.group == group);
        }
        // Responses wait for this record, so the old replica has none after them.
        self.write(shard, &Record::Vote(vote));
        if let State::Catalog(table) = &stored.state {
            self.shared.events.push(Event::Catalog {
                facts: table.facts(),
                is_whole: true,
                through: stored.applied.point.fact,
            });
        }
        self.shared.counters.snapshots_installed += 1;
        self.add(stored, false)
    }
}

fn is_deleted(group: GroupId, placements: &BTreeMap<GroupId, Placement>, next: GroupId) -> bool {
    group != GroupId::CATALOG && group < next && !placements.contains_key(&group)
}
