//! Injects faults into nodes, disks, clocks and the network.
//!
//! Each method that injects a fault returns the name of the fault's counter in the report. `until`
//! is the simulation step at which a fault ends. A machine is a node's disk and clock, and a host
//! is the process that runs on it.
//!
//! Each virtual host, and the cluster's metadata, is replicated by its own Raft *group*. *Resuming
//! clients* stay connected when the leader changes. A *planted bug* is a deliberate error that the
//! checks must detect.

use menzil_cluster::NodeId;

use super::Bug;
use super::host::Host;
use super::network::SlowLink;
use super::world::{EPOCH_MS, STEP_MS, World};
use crate::prng::Prng;

/// The maximum clock skew between two nodes at startup.
const SKEW_MS: u64 = 20_000;

#[derive(Clone, Copy)]
enum Fault {
    Partition,
    /// A partition that begins with closed connections, which only the other nodes notice.
    Isolation,
    /// The link between two nodes drops all frames, in one direction or in both.
    LinkCut,
    SlowLink,
    UnreliableNetwork,
    ClosedConnection,
    Pause,
    /// A pause of 1 to 10 seconds.
    LongPause,
    /// The node transfers its groups to a node that takes 1 to 10 seconds to start them.
    SlowPromotion,
    /// All other nodes are paused, so a leader loses its majority and no node can take over.
    PauseOfOthers,
    StalledDisk,
    Kill,
    PowerCut,
    PowerCutDuringWrites,
    PowerCutAfterCheckpoint,
    PowerCutOfAll,
    FullDisk,
    MemoryAlarm,
    /// Leaders make a follower rebuild its replica.
    Rebuild,
    ClockChange,
    /// The node transfers the leadership of its groups to other nodes.
    Transfer,
    Drain,
    /// Ordinary clients do nothing for a while.
    Idleness,
    /// The operator changes the nodes, the groups or the placement of replicas.
    NewPlan,
}

/// The way in which a node stops.
#[derive(Clone, Copy)]
pub(super) enum Crash {
    /// The process ends, and the other nodes see its connections close.
    Kill,
    /// Unsynced writes may be lost, and the other nodes get no notice.
    PowerCut,
}

const WEIGHTS: [(Fault, u64); 24] = [
    (Fault::Partition, 8),
    (Fault::Isolation, 2),
    (Fault::UnreliableNetwork, 4),
    (Fault::ClosedConnection, 4),
    (Fault::Pause, 4),
    (Fault::LongPause, 2),
    (Fault::LinkCut, 4),
    (Fault::SlowLink, 4),
    (Fault::SlowPromotion, 2),
    (Fault::PauseOfOthers, 4),
    (Fault::StalledDisk, 2),
    (Fault::Kill, 2),
    (Fault::PowerCut, 2),
    (Fault::PowerCutDuringWrites, 2),
    (Fault::PowerCutAfterCheckpoint, 2),
    (Fault::PowerCutOfAll, 1),
    (Fault::FullDisk, 3),
    (Fault::MemoryAlarm, 2),
    (Fault::Rebuild, 6),
    (Fault::ClockChange, 2),
    (Fault::Transfer, 4),
    (Fault::Drain, 2),
    (Fault::Idleness, 3),
    (Fault::NewPlan, 10),
];

/// The weights for clients that stay connected across changes of leader. Most of these faults
/// change a leader. A full disk is rare, because many checks are relaxed after one.
const RESUMPTION_WEIGHTS: [(Fault, u64); 19] = [
    (Fault::Transfer, 60),
    (Fault::Kill, 30),
    (Fault::Isolation, 20),
    (Fault::PowerCut, 6),
    (Fault::Partition, 6),
    (Fault::Pause, 6),
    (Fault::LongPause, 2),
    (Fault::LinkCut, 4),
    (Fault::SlowLink, 4),
    (Fault::SlowPromotion, 2),
    (Fault::PauseOfOthers, 12),
    (Fault::Drain, 6),
    (Fault::ClosedConnection, 6),
    (Fault::UnreliableNetwork, 4),
    (Fault::StalledDisk, 4),
    (Fault::NewPlan, 4),
    (Fault::Rebuild, 4),
    (Fault::FullDisk, 1),
    (Fault::PowerCutOfAll, 1),
];

impl Fault {
    /// Picks one of `choices`, with a probability proportional to its weight.
    fn weighted(choices: &[(Self, u64)], prng: &mut Prng) -> Self {
        let weights: Vec<u64> = choices.iter().map(|(_, weight)| *weight).collect();
        let (fault, _) = choices[prng.weighted_index(&weights)];
        fault
    }

    /// Picks a random fault. A run with a planted bug has only the faults that expose the bug, so
    /// that the run can be short.
    fn random(
        bug: Option<Bug>,
        has_resuming_clients: bool,
        has_relay_bug: bool,
        prng: &mut Prng,
    ) -> Self {
        match bug {
            None if has_relay_bug => Self::Kill,
            None if has_resuming_clients => Self::weighted(&RESUMPTION_WEIGHTS, prng),
            None => Self::weighted(&WEIGHTS, prng),
            Some(Bug::OldConfirm | Bug::EarlyStream | Bug::StaleFacts | Bug::NoBarrier) => {
                Self::Isolation
            }
            Some(Bug::EarlyRelease) => Self::PowerCutAfterCheckpoint,
            Some(Bug::SplitBatch | Bug::DropDamaged) => Self::ClockChange,
            Some(Bug::NoTombstone) => {
                prng.pick(&[Self::NewPlan, Self::NewPlan, Self::Kill, Self::Idleness])
            }
        }
    }
}

impl World {
    pub(super) fn inject_fault(&mut self) {
        let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
        // A host has one driver for each virtual host that it leads. Resuming clients make progress
        // only while there is a leader, so no fault is added until a leader exists.
        let has_leader = self.hosts.values().any(|host| !host.drivers.is_empty());
        let awaits_leader = self.env.scenario.has_resuming_clients && !has_leader;
        if nodes.is_empty() || awaits_leader {
            return;
        }

        // A node that leads a group is four times as likely to be picked.
        let weighted_nodes: Vec<NodeId> = self
            .hosts
            .values()
            .filter(|host| !host.drivers.is_empty())
            .flat_map(|host| [host.id; 3])
            .chain(nodes.clone())
            .collect();
        let prng = &mut self.env.prng;
        let step = self.env.step;
        let id = prng.pick(&weighted_nodes);
        let other = prng.pick(&nodes);
        let has_resuming_clients = self.env.scenario.has_resuming_clients;
        let steps = prng.pick(&[5, 40, 150, 300]) + prng.below(50);
        let until = step
            + if has_resuming_clients {
                steps / 2
            } else {
                steps
            };

        let fault = Fault::random(
            self.env.bug,
            has_resuming_clients,
            self.env.relay_bug.is_some(),
            prng,
        );
        let kind = self.apply_fault(fault, id, other, until);
        self.env
            .trace_event(format_args!("{kind}: node {id}, {other}, until {until}"));
        self.env.report.increment(kind, 1);
        self.env.report.increment("faults and changes", 1);
        self.start_read_corruption(id);
    }

    /// Applies `fault` to node `id`. A fault that involves a second node uses `other`.
    fn apply_fault(&mut self, fault: Fault, id: NodeId, other: NodeId, until: u64) -> &'static str {
        let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
        let prng = &mut self.env.prng;
        let step = self.env.step;
        let host = self.hosts.get_mut(&id).expect("it runs");
        let machine = self.machines.get_mut(&id).expect("it exists");
        match fault {
            Fault::Partition => self.partition(id, other, until),
            Fault::Isolation => self.isolate(id, until),
            Fault::LinkCut => self.cut_link(id, other, until),
            Fault::SlowLink => self.slow_down_link(id, other, until),
            Fault::SlowPromotion => self.promote_slowly(id, other),
            Fault::UnreliableNetwork => {
                self.env.network.loss_percent = prng.pick(&[2, 10, 30]);
                self.unreliable_until = until;
                "periods of lost, repeated and reordered frames"
            }
            Fault::ClosedConnection => {
                let receivers = if prng.one_in(2) { nodes } else { vec![other] };
                for to in receivers.into_iter().filter(|to| *to != id) {
                    self.env.network.close(id, to, step);
                }
                "closed connections"
            }
            Fault::Pause => {
                host.paused_until = until;
                "pauses"
            }
            Fault::PauseOfOthers => self.pause_others(id, until),
            Fault::LongPause => {
                host.paused_until = step + long_fault_steps(prng);
                "long pauses"
            }
            Fault::StalledDisk => {
                host.stalled_until = until + prng.pick(&[0, 200]);
                "stalled disks"
            }
            Fault::Kill => self.crash_node(id, Crash::Kill),
            Fault::PowerCut => self.crash_node(id, Crash::PowerCut),
            Fault::PowerCutDuringWrites => self.cut_power_during_writes(id),
            Fault::PowerCutAfterCheckpoint => {
                machine.fails_after_checkpoint = true;
                "power cuts planned after a checkpoint"
            }
            Fault::PowerCutOfAll => {
                for id in nodes {
                    self.crash_node(id, Crash::PowerCut);
                }
                "power cuts of all nodes"
            }
            Fault::FullDisk => {
                let memory = &machine.disk.memory;
                memory.set_capacity(Some(memory.used() + prng.below(20_000)));
                machine.full_until = until + 100;
                self.nodes_ever_full.insert(id);
                self.env.ledger.has_had_full_disk = true;
                "full disks"
            }
            Fault::MemoryAlarm => {
                host.memory_alarm_until = until + 300;
                "memory alarms"
            }
            Fault::Rebuild => self.rebuild_followers(),
            Fault::ClockChange => {
                host.epoch_ms += prng.below(SKEW_MS);
                machine.epoch_ms = EPOCH_MS + prng.below(SKEW_MS);
                "clock changes"
            }
            Fault::Transfer => {
                let mut successors = vec![other];
                if self.env.scenario.has_resuming_clients {
                    successors.extend(nodes);
                }
                let count = transfer_leaderships(host, &successors);
                self.env.report.increment("leader transfers", count);
                "requests for leader transfers"
            }
            Fault::Drain => {
                host.engine.set_draining(true);
                machine.draining_until = until;
                "drains"
            }
            Fault::Idleness => {
                self.idle_until = until;
                "idle periods"
            }
            Fault::NewPlan => self.change_plan(),
        }
    }

    /// Makes one follower of each group rebuild its replica, even if it is up to date.
    fn rebuild_followers(&mut self) -> &'static str {
        for engine in self.hosts.values_mut().map(|host| &mut host.engine) {
            for group in engine.groups() {
                let followers = engine.status(group).expect("a replica").followers;
                if !followers.is_empty() {
                    let node = followers[self.env.prng.index(followers.len())].node;
                    let has_started = engine.rebuild_follower(group, node);
                    self.env
                        .report
                        .increment("replicas rebuilt", has_started.into());
                }
            }
        }
        "requests to rebuild replicas"
    }

    /// Turns on read corruption on one node, once every group has at least three voters.
    fn start_read_corruption(&mut self, id: NodeId) {
        let is_replicated = |group| {
            let mut statuses = self
                .hosts
                .values()
                .filter_map(|host| host.engine.status(group))
                .peekable();
            statuses.peek().is_some() && statuses.all(|status| status.members.voters.len() > 2)
        };
        let is_due = self.env.scenario.has_read_corruption && self.corrupting_node.is_none();
        if is_due && self.plan().virtual_hosts().into_iter().all(is_replicated) {
            self.corrupting_node = Some(id);
            self.machines[&id].disk.set_read_corruption(true);
            self.env
                .trace_event(format_args!("the disk of node {id} is damaged"));
            self.env.report.increment("damaged disks", 1);
        }
    }

    /// Separates node `id`, sometimes together with `other`, from the remaining nodes. In a bridge
    /// partition, one node still reaches both sides.
    fn partition(&mut self, id: NodeId, other: NodeId, until: u64) -> &'static str {
        let prng = &mut self.env.prng;
        let blocked_links = &mut self.env.network.blocked_links;
        let side = if prng.one_in(2) {
            [id, id]
        } else {
            [id, other]
        };
        let mut rest: Vec<NodeId> = self
            .machines
            .keys()
            .copied()
            .filter(|node| !side.contains(node))
            .collect();
        let (kind, blocks_outgoing, blocks_incoming) = match prng.below(5) {
            0 => ("one-way partitions", true, false),
            1 => ("one-way partitions", false, true),
            2 => {
                rest.swap_remove(prng.index(rest.len()));
                ("bridge partitions", true, true)
            }
            _ => ("clean partitions", true, true),
        };
        blocked_links.clear();
        for inside in side {
            for &outside in &rest {
                if blocks_outgoing {
                    blocked_links.insert((inside, outside));
                }
                if blocks_incoming {
                    blocked_links.insert((outside, inside));
                }
            }
        }
        self.partitioned_until = until;
        kind
    }

    /// Node `id` sees its connections close, so even a short pause takes its majority.
    fn pause_others(&mut self, id: NodeId, until: u64) -> &'static str {
        for other in self.hosts.values_mut().filter(|host| host.id != id) {
            other.paused_until = until;
            self.env.network.close(other.id, id, self.env.step);
        }
        "pauses of all nodes but one"
    }

    /// Drops the frames from one node to another, and in half of the cases also the replies.
    pub(super) fn cut_link(&mut self, from: NodeId, to: NodeId, until: u64) -> &'static str {
        if from == to {
            return self.partition(from, to, until);
        }
        self.partitioned_until = until;
        self.env.network.blocked_links = [(from, to)].into();
        if self.env.prng.one_in(2) {
            return "one-way cuts of a link";
        }
        self.env.network.blocked_links.insert((to, from));
        "cuts of a link"
    }

    /// Slows the frames from one node to another. If both are the same node, all of its outgoing
    /// links become slow.
    pub(super) fn slow_down_link(&mut self, from: NodeId, to: NodeId, until: u64) -> &'static str {
        for &receiver in self.machines.keys().filter(|id| from == to || **id == to) {
            let link = SlowLink::random(until, &mut self.env.prng);
            self.env.network.slow_links.insert((from, receiver), link);
        }
        "slow links"
    }

    fn promote_slowly(&mut self, leader: NodeId, successor: NodeId) -> &'static str {
        let until = self.env.step + long_fault_steps(&mut self.env.prng);
        self.hosts
            .get_mut(&successor)
            .expect("it runs")
            .slow_promotion_until = until;
        transfer_leaderships(self.hosts.get_mut(&leader).expect("it runs"), &[successor]);
        "periods of slow promotions"
    }

    fn isolate(&mut self, id: NodeId, until: u64) -> &'static str {
        let network = &mut self.env.network;
        network.blocked_links.clear();
        for other in self.machines.keys().copied().filter(|other| *other != id) {
            network.close(id, other, self.env.step + 1);
            network.blocked_links.extend([(id, other), (other, id)]);
        }
        self.partitioned_until = until;
        "partitions that only one side notices"
    }

    /// Cuts the node's power in the middle of a commit, a checkpoint or space reclamation.
    fn cut_power_during_writes(&mut self, id: NodeId) -> &'static str {
        let host = self.hosts.get_mut(&id).expect("it runs");
        let operations_max = self.env.prng.pick(&[3, 40]);
        host.disk
            .memory
            .power_off_after(self.env.prng.below(operations_max));
        host.checkpoint_all();
        // The first error is the loss of power.
        if host.journal.step().is_ok() && host.journal.reclaim_step().is_ok() {
            for _ in 0..20 {
                if host.run_storage(&mut self.env).is_err() {
                    break;
                }
            }
        }
        self.crash_node(id, Crash::PowerCut);
        "power cuts during writes"
    }

    /// Kills a node or cuts its power. The node restarts after a random delay.
    pub(super) fn crash_node(&mut self, id: NodeId, crash: Crash) -> &'static str {
        let prng = &mut self.env.prng;
        let step = self.env.step;
        let machine = self.machines.get_mut(&id).expect("it exists");
        if let Some(host) = self.hosts.remove(&id) {
            self.env.report.increment(
                "records evacuated",
                host.journal.counters().records_evacuated,
            );
        }
        // A node that is elected as soon as it has started cannot rule out that the whole cluster
        // restarted, so it resumes no client. An immediate restart is therefore rare when
        // resumption is tested.
        let delays: &[u64] = if self.env.scenario.has_resuming_clients {
            &[0, 30, 30, 40, 40, 40, 60, 60]
        } else {
            &[0, 20, 100, 300]
        };
        machine.starts_at = step + 1 + prng.pick(delays);
        machine.fails_after_checkpoint = false;
        if matches!(crash, Crash::PowerCut) {
            machine.disk.memory.crash(&mut |bound| prng.below(bound));
            return "power cuts";
        }
        machine.disk.memory.kill();
        for other in self.hosts.keys() {
            self.env.network.close(id, *other, step);
        }
        "kills"
    }

    /// Ends the faults that have expired, or all faults during the recovery phase.
    pub(super) fn end_faults(&mut self) {
        let step = if self.env.is_recovering {
            u64::MAX
        } else {
            self.env.step
        };
        if step >= self.partitioned_until {
            self.env.network.blocked_links.clear();
        }
        self.env
            .network
            .slow_links
            .retain(|_, link| step < link.until);
        if step >= self.unreliable_until {
            self.env.network.loss_percent = 0;
        }
        for (id, machine) in &mut self.machines {
            if step >= machine.full_until {
                machine.disk.memory.set_capacity(None);
            }
            if step >= machine.draining_until
                && let Some(host) = self.hosts.get_mut(id)
            {
                host.engine.set_draining(false);
            }
        }
    }
}

/// Returns a random duration of 1 to 10 seconds, in steps.
pub(super) fn long_fault_steps(prng: &mut Prng) -> u64 {
    (1000 + prng.below(9001)) / STEP_MS
}

/// Transfers each group of `host` to the first possible successor. Returns the number of transfers
/// that began.
fn transfer_leaderships(host: &mut Host, successors: &[NodeId]) -> u64 {
    let mut count = 0;
    for group in host.engine.groups() {
        for &successor in successors {
            if host.engine.transfer_leadership(group, successor) {
                count += 1;
                break;
            }
        }
    }
    count
}
