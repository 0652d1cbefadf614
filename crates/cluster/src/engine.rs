//! The replication engine, which holds all replicas of a node and passes messages and ticks to
//! them.
//!
//! A *group* is the Raft group of one virtual host or of the catalog. The *host* is the server or
//! simulator that drives the engine. A *turn* is one call of [`Engine::process_pending`], which
//! does the pending work. A *claim* is a node's announcement that it leads a group.
//!
//! The *catalog* stores the cluster's nodes, users and virtual hosts. It gives each group a
//! *placement*, which is the group's intended membership.

mod forced;
mod groups;
mod resources;
mod start;
mod status;
mod storage;
mod transfers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_core::{Shard, ShardSettings};
use menzil_journal::{Disk, Space};
use menzil_model::{Fact, ShardId};
use raft::eraftpb::MessageType;

use crate::error::ReplicaError;
use crate::group::{GroupId, NodeId, Placement};
use crate::leadership::Leadership;
use crate::log_read::LogRead;
use crate::message::{Body, Envelope, Message, Ping};
use crate::record::Tombstone;
use crate::replica::{Replica, ReplicaContext};
use status::StartupState;

pub use forced::LogEnd;
pub use resources::Resources;
pub use status::{Counters, FollowerStatus, ReplicaStatus};
pub use storage::VacantShard;

/// The time between two calls of [`Engine::tick`].
pub const TICK_MS: u64 = 50;
const PING_EVERY_TICKS: u64 = 2;
/// Claims are sent when they change, and this often in case they were lost.
const CLAIMS_EVERY_TICKS: u64 = 20;
const BATCH_CHECK_EVERY_TICKS: u64 = 20;

pub struct Options {
    pub node: NodeId,
    /// The seed of the random election timeouts.
    pub seed: u64,
    /// Entries are kept for an absent member while they are within this many bytes of the journal's
    /// end.
    pub log_retention_bytes: u64,
    /// The size at which a Raft entry takes no more facts, and the next entry begins.
    pub entry_bytes: usize,
    /// How long a node may send no message before it counts as lost and its groups elect new
    /// leaders.
    pub node_timeout_ms: u64,
    pub shard: ShardSettings,
}

impl Options {
    /// The range of election timeouts: from the node timeout to one and a half times that.
    pub(crate) fn election_ticks(&self) -> std::ops::Range<usize> {
        let ticks = usize::try_from(self.node_timeout_ms / TICK_MS).unwrap_or_default();
        ticks..ticks + ticks / 2
    }
}

/// A request or a notification from the engine to its host.
pub enum Event {
    Send {
        to: NodeId,
        message: Message,
    },
    /// This node leads. For a virtual host, start its shard with [`Leadership::begin_proposal`] as
    /// the log.
    Promoted {
        leadership: Arc<Leadership>,
        shard: Option<Box<Shard>>,
    },
    /// Entries were committed. Release the output or the checkpoint that waited for
    /// [`Leadership::committed`] or [`Leadership::take_checkpoint_position`].
    Committed(Arc<Leadership>),
    /// The host must prepare to transfer a virtual host's leadership; see
    /// [`Engine::set_prepares_transfers`]. A transfer is optional if it was requested with
    /// [`Engine::transfer_leadership`]. Any other transfer is planned again if the host cancels it.
    TransferPlanned {
        leadership: Arc<Leadership>,
        to: NodeId,
        is_optional: bool,
    },
    /// This node has lost its majority, but keeps the shard in case it is elected again. Either
    /// [`Event::Continued`] or [`Event::Demoted`] follows.
    Suspended(Arc<Leadership>),
    /// A suspended leadership commits again.
    Continued(Arc<Leadership>),
    /// Close the clients of the shard, and drop it.
    Demoted(Arc<Leadership>),
    /// This node no longer leads the group, and must read its state from disk again. Call
    /// [`Engine::begin_reload`].
    Reload(GroupId),
    /// Run the read on another thread, and pass the result to [`Engine::finish_read`].
    Read(LogRead),
    /// Make a checkpoint, and send it with [`crate::SnapshotSender`].
    SnapshotRequested {
        group: GroupId,
        to: NodeId,
    },
    /// The follower `node` stays behind because its disk is full. Consider
    /// [`Engine::rebuild_follower`].
    FollowerDiskFull {
        group: GroupId,
        node: NodeId,
    },
    /// The catalog is committed up to the fact index `through`. If `is_whole` is set, `facts` holds
    /// the complete catalog. Otherwise it holds the changes since the previous event.
    CatalogCommitted {
        facts: Vec<Fact>,
        is_whole: bool,
        through: u64,
    },
    /// The result of [`Engine::claims`], [`Engine::is_alive`] or [`Engine::has_alarm`] has changed.
    ViewChanged,
    /// Tell the operator about a follower of a group that this node leads.
    Warning {
        group: GroupId,
        node: NodeId,
        what: Warning,
    },
}

pub enum Warning {
    /// The follower has committed entries that this node lacks, so its acknowledgements do not
    /// count.
    Diverged,
    /// The entries that the follower needs cannot be read, so it gets a snapshot.
    Unreadable(String),
}

pub struct Engine<D: Disk> {
    context: ReplicaContext<D>,
    replicas: BTreeMap<GroupId, Replica<D>>,
    /// The membership that the catalog specifies for each group.
    placements: BTreeMap<GroupId, Placement>,
    /// The lowest group ID that the catalog has not assigned yet.
    next_group: GroupId,
    /// Shards without a replica, until the journal has removed them.
    vacant_shards: BTreeMap<ShardId, Vacant>,
    next_shard: u32,
    /// The groups that have work for the next turn.
    dirty: BTreeSet<GroupId>,
    /// The groups that get ticks, because they are not idle.
    awake: BTreeSet<GroupId>,
    /// The groups that wait for a sync of the journal.
    syncing: BTreeSet<GroupId>,
    local_claims: Vec<crate::Claim>,
    has_view_changed: bool,
    /// How far this node has caught up since it started.
    startup_state: StartupState,
}

/// A shard of the journal that belongs to no replica.
#[derive(Clone, Copy)]
struct Vacant {
    /// This node's last vote in the shard's former group, if that must be remembered.
    tombstone: Option<Tombstone>,
    /// Whether the shard's references to journal records have been dropped.
    is_released: bool,
}

impl<D: Disk> Engine<D> {
    /// Takes a message from another node. An error means that this node must stop.
    pub fn receive(
        &mut self,
        from: NodeId,
        message: Message,
        now_ms: u64,
    ) -> Result<(), ReplicaError> {
        self.context.set_time(now_ms);
        let was_lost = self.context.nodes.record_message(from);
        if was_lost {
            // The sender needs this node's status and claims, and may lack entries.
            self.ping(from);
            self.wake_leaders();
            self.context.has_new_claims = true;
            self.has_view_changed = true;
        }

        match message.0 {
            Body::Raft(envelope) => return self.receive_raft(from, *envelope),
            Body::Ping(ping) => {
                let has_status_changed = self.context.nodes.record_ping(from, ping, now_ms);
                if has_status_changed {
                    self.wake_leaders();
                    self.has_view_changed = true;
                }
            }
            Body::Claims(claims) => self.receive_claims(from, claims),
            Body::NoReplica(group) => {
                if let Some(replica) = self.replicas.get_mut(&group) {
                    replica.handle_missing_replica(from);
                    self.dirty.insert(group);
                }
            }
        }
        Ok(())
    }

    fn receive_claims(&mut self, from: NodeId, claims: Vec<(crate::Claim, u64)>) {
        self.retire_removed(&claims);
        for (claim, applied_index) in &claims {
            if let Some(replica) = self.replicas.get_mut(&claim.group)
                && replica.answer_claim(claim, *applied_index)
            {
                self.dirty.insert(claim.group);
            }
        }
        self.has_view_changed |= self.context.nodes.set_claims(from, claims);
    }

    fn receive_raft(&mut self, from: NodeId, mut envelope: Envelope) -> Result<(), ReplicaError> {
        let group = envelope.group;
        envelope.raft.from = from;
        if let Some(replica) = self.replicas.get_mut(&group) {
            self.dirty.insert(group);
            return replica
                .receive(envelope, &mut self.context)
                .map_err(|error| error.in_group(group));
        }
        if envelope.raft.msg_type == MessageType::MsgHeartbeat {
            self.send(from, Body::NoReplica(group));
        }
        Ok(())
    }

    /// Marks a node as unreachable. The host calls this when the node's connection closes, so that
    /// elections need not wait for a timeout.
    pub fn mark_lost(&mut self, node: NodeId) {
        let was_alive = self.context.nodes.mark_lost(node);
        if !was_alive {
            return;
        }
        self.has_view_changed = true;
        for (group, replica) in &mut self.replicas {
            if replica.members.contains(node) || replica.raw_node.raft.leader_id == node {
                replica.mark_lost(node, &mut self.context);
                self.dirty.insert(*group);
            }
        }
    }

    /// Advances the timers. Call it every [`TICK_MS`], and do not make up for missed ticks.
    pub fn tick(&mut self, now_ms: u64) {
        let context = &mut self.context;
        context.set_time(now_ms);
        context.ticks += 1;
        context.journal_bytes_written = context.journal.counters().bytes;
        let silent_nodes = context.nodes.tick(context.options.election_ticks().start);
        for node in silent_nodes {
            self.mark_lost(node);
        }

        self.wake_notified_groups();
        self.tick_replicas();
        if self.context.ticks.is_multiple_of(PING_EVERY_TICKS) {
            self.ping_all();
        }
        if self.context.ticks.is_multiple_of(BATCH_CHECK_EVERY_TICKS) {
            self.hand_over_stuck_groups();
        }
        if let Some(catalog) = self.replicas.get_mut(&GroupId::CATALOG)
            && catalog.hand_over_if_cut_off(&mut self.context)
        {
            self.dirty.insert(GroupId::CATALOG);
        }
        self.schedule_claims_if_due();
    }

    /// Checks the idle groups too, because a shard that is stuck in a batch proposes nothing.
    fn hand_over_stuck_groups(&mut self) {
        for (group, replica) in &mut self.replicas {
            if replica.hand_over_if_stuck(&mut self.context) {
                self.dirty.insert(*group);
            }
        }
    }

    fn tick_replicas(&mut self) {
        // Nodes that are leaving the cluster stay in the catalog's group until the other groups
        // have removed them. That interim membership overrides the placement.
        let interim_members = self.interim_catalog_members();
        if interim_members.is_some() {
            self.wake(GroupId::CATALOG);
        }
        for group in &self.awake {
            if let Some(replica) = self.replicas.get_mut(group) {
                let intended = match &interim_members {
                    Some(members) if *group == GroupId::CATALOG => Some(members),
                    _ => self
                        .placements
                        .get(group)
                        .map(|placement| &placement.members),
                };
                replica.tick(intended, &mut self.context);
                self.dirty.insert(*group);
            }
        }
    }

    fn schedule_claims_if_due(&mut self) {
        if self.context.ticks.is_multiple_of(CLAIMS_EVERY_TICKS) {
            // The result is not needed: the call also records whether this node has caught up.
            self.check_startup_catch_up();
            self.context.has_new_claims = true;
        } else if self
            .local_claims
            .iter()
            .any(|claim| self.has_lagging_member_caught_up(claim))
        {
            self.context.has_new_claims = true;
        }
    }

    /// Whether a member that the claim lists as behind has caught up since.
    fn has_lagging_member_caught_up(&self, claim: &crate::Claim) -> bool {
        if claim.lagging_members.is_empty() {
            return false;
        }
        let Some(replica) = self.replicas.get(&claim.group) else {
            return false;
        };
        claim
            .lagging_members
            .iter()
            .any(|id| replica.has_caught_up(*id, &self.context))
    }

    /// Does the pending work of all replicas. Call it after messages, ticks and commits of the
    /// journal, and whenever the engine asks for it. Returns whether work is left. After an error
    /// the node must stop.
    pub fn process_pending(&mut self, now_ms: u64) -> Result<bool, ReplicaError> {
        self.context.set_time(now_ms);
        self.wake_notified_groups();
        let has_synced =
            |group: &&GroupId| self.replicas.get(group).is_some_and(Replica::has_synced);
        self.dirty.extend(self.syncing.iter().filter(has_synced));
        for group in std::mem::take(&mut self.dirty) {
            let Some(replica) = self.replicas.get_mut(&group) else {
                continue;
            };
            let has_more = replica
                .process_pending(&mut self.context)
                .map_err(|error| error.in_group(group))?;
            insert_or_remove(&mut self.dirty, group, has_more);
            insert_or_remove(&mut self.awake, group, !replica.timers.is_quiescent);
            insert_or_remove(&mut self.syncing, group, replica.is_syncing());
        }
        if std::mem::take(&mut self.context.has_new_claims) {
            self.send_claims();
        }
        if std::mem::take(&mut self.has_view_changed) {
            self.context.events.push(Event::ViewChanged);
        }
        Ok(!self.dirty.is_empty())
    }

    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.context.events)
    }

    /// Sets the nodes that get pings.
    pub fn set_nodes(&mut self, nodes: &[NodeId]) {
        self.context.nodes.set(nodes);
    }

    /// A draining node hands its groups to others, and is given none.
    pub fn set_draining(&mut self, is_draining: bool) {
        if self.context.nodes.is_draining != is_draining {
            self.context.nodes.is_draining = is_draining;
            self.wake_leaders();
            // The ping is sent at once, because another node may begin to drain right after this
            // node's drain ends, and must know that this node can take its leaderships.
            self.ping_all();
            (self.context.notifier.wake)();
        }
    }

    /// Sets whether the node is stopping. A leadership without a majority then ends at once, so
    /// that the stop does not wait for an election.
    pub fn set_stopping(&mut self, is_stopping: bool) {
        self.context.is_stopping = is_stopping;
    }

    /// Ends all leaderships. The host calls this before it stops calling
    /// [`Engine::process_pending`].
    pub fn resign(&mut self) {
        for replica in self.replicas.values_mut() {
            replica.demote(&mut self.context);
        }
    }

    /// Wakes the groups whose shards have appended facts.
    fn wake_notified_groups(&mut self) {
        let groups = std::mem::take(&mut *self.context.notifier.groups.lock());
        for group in groups {
            self.wake(group);
        }
    }

    fn wake(&mut self, group: GroupId) {
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.wake();
            self.awake.insert(group);
            self.dirty.insert(group);
        }
    }

    /// Wakes the group, and asks the host to call [`Engine::process_pending`].
    fn schedule_turn(&mut self, group: GroupId) {
        self.wake(group);
        (self.context.notifier.wake)();
    }

    /// Lets the leaders react to a change of the nodes. Their disk space is updated at once, because
    /// publishers that are no longer blocked must not be refused until the next tick.
    fn wake_leaders(&mut self) {
        for (group, replica) in &mut self.replicas {
            replica.update_quorum_disk_space(&self.context);
            if replica.is_raft_leader() {
                replica.wake();
                self.awake.insert(*group);
            }
        }
    }

    fn ping_all(&mut self) {
        for node in self.context.nodes.others().collect::<Vec<_>>() {
            self.ping(node);
        }
    }

    fn ping(&mut self, to: NodeId) {
        let ping = Ping {
            time_ms: self.context.now_ms,
            has_disk_space: self.context.nodes.resources.has_disk_space,
            can_allocate: self.context.journal.space() == Space::Ample,
            has_memory_alarm: self.context.nodes.resources.has_memory_alarm,
            is_draining: self.context.nodes.is_draining,
            has_lost_receiver: !self.context.nodes.is_alive(to),
            lost_nodes: self.context.nodes.lost_count(self.context.nodes.local_id),
        };
        self.send(to, Body::Ping(ping));
    }

    fn send_claims(&mut self) {
        let claims: Vec<_> = self
            .replicas
            .values()
            .filter(|replica| replica.is_promoted())
            .filter_map(|replica| replica.claim(&self.context))
            .collect();
        let current = claims.iter().map(|(claim, _)| claim);
        if !self.local_claims.iter().eq(current.clone()) {
            self.local_claims = current.cloned().collect();
            self.has_view_changed = true;
        }
        // A lost node may still receive pings, and would then rely on its last claims for ever.
        let others: Vec<NodeId> = self.context.nodes.others().collect();
        for node in others {
            self.send(node, Body::Claims(claims.clone()));
        }
    }

    fn send(&mut self, to: NodeId, body: Body) {
        let message = Message(body);
        self.context.events.push(Event::Send { to, message });
    }
}

fn insert_or_remove(groups: &mut BTreeSet<GroupId>, group: GroupId, should_contain: bool) {
    if should_contain {
        groups.insert(group);
    } else {
        groups.remove(&group);
    }
}
