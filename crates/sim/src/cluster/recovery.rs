//! The end of a run: without faults, the cluster must recover within a bounded number of steps.
//!
//! The *plan* says which nodes should have a replica of each Raft group. A *machine* is a node's
//! disk and clock, and a *host* is its running process. *Resuming clients* stay connected when the
//! leader changes. The *ledger* records their messages, and the *history* those of other clients.

use menzil_cluster::{GroupId, NodeId};

use super::fault::Crash;
use super::host::Host;
use super::world::World;
use super::{CheckResult, ensure};

/// The time limit for each phase of recovery: one minute.
const STEPS_MAX: u64 = 6000;
/// The maximum size of a node's journal, in segments, after all queues have been drained.
const SEGMENTS_MAX: u64 = 3;

impl World {
    /// Ends all faults, and checks that the replicas converge, that no message is lost, and that
    /// disk space is freed.
    pub(super) fn recover(&mut self) -> CheckResult {
        self.env.is_recovering = true;
        self.env.trace_event(format_args!("the faults end"));
        for machine in self.machines.values_mut() {
            machine.fails_after_checkpoint = false;
            machine.disk.set_read_corruption(false);
        }
        // Space reclamation skips a file with a damaged record until the next start.
        if let Some(id) = self
            .corrupting_node
            .filter(|id| self.hosts.contains_key(id))
        {
            self.crash_node(id, Crash::Kill);
        }
        self.check_progress_with_one_node_down()?;
        if self.env.scenario.has_resuming_clients {
            self.wait_for(Self::check_resuming_clients)?;
            self.env.ledger.has_publishing_ended = true;
        }
        self.wait_for(|world| {
            world
                .check_converged()
                .and_then(|()| world.check_resuming_clients())
        })?;
        let plan = self.plan();
        for group in plan.virtual_hosts() {
            self.env.ledger.check_drained(group)?;
        }
        self.env
            .history
            .check_drained(|group| plan.placements.contains_key(&group))?;
        self.wait_for(|world| world.check_converged().and_then(|()| world.check_space()))?;
        self.audit_all()
    }

    /// Checks that a majority is enough: with one node down, every group commits all its facts.
    fn check_progress_with_one_node_down(&mut self) -> CheckResult {
        let nodes: Vec<_> = self.machines.keys().copied().collect();
        let absent = self.env.prng.pick(&nodes);
        // Cut the node's power, and prevent its restart.
        self.crash_node(absent, Crash::PowerCut);
        self.machines.get_mut(&absent).expect("it exists").starts_at = u64::MAX;
        self.env
            .trace_event(format_args!("node {absent} stays down"));
        for group in self.plan().virtual_hosts() {
            self.wait_for(|world| {
                let has_committed_all = |host: &Host| {
                    host.drivers.get(&group).is_some_and(|driver| {
                        !driver.leadership.is_log_closed()
                            && driver.leadership.committed() == driver.leadership.appended()
                    })
                };
                let needs_absent_node = [GroupId::CATALOG, group]
                    .into_iter()
                    .any(|group| world.may_lack_majority_without(group, absent));
                ensure(
                    needs_absent_node || world.hosts.values().any(has_committed_all),
                    || {
                        format!(
                            "{group:?} does not commit without node {absent}{}",
                            world.describe_replicas(group)
                        )
                    },
                )
            })?;
        }
        if let Some(machine) = self.machines.get_mut(&absent) {
            machine.starts_at = 0;
        }
        Ok(())
    }

    /// Whether the group may lack a majority without `node`.
    fn may_lack_majority_without(&self, group: GroupId, node: NodeId) -> bool {
        let mut members = self
            .hosts
            .values()
            .filter_map(|host| host.engine.status(group))
            .map(|status| status.members)
            .peekable();
        members.peek().is_none() || members.any(|members| !members.has_quorum(|id| id != node))
    }

    fn describe_replicas(&self, group: GroupId) -> String {
        let lines = self
            .hosts
            .values()
            .map(|host| format!("\n{}: {:?}", host.id, host.engine.status(group)));
        lines.collect::<Vec<_>>().concat()
    }

    /// Advances the simulation until `check` passes, trying it every ten steps. Fails after
    /// [`STEPS_MAX`] steps.
    pub(super) fn wait_for(&mut self, check: impl Fn(&Self) -> CheckResult) -> CheckResult {
        for _ in 0..STEPS_MAX / 10 {
            (0..10).try_for_each(|_| self.step())?;
            if check(self).is_ok() {
                return Ok(());
            }
        }
        check(self).map_err(|error| format!("no recovery: {error}"))
    }

    fn check_resuming_clients(&self) -> CheckResult {
        self.resuming_clients
            .iter()
            .try_for_each(|client| client.check_done(&self.env.ledger))
    }

    /// Checks that every node has exactly its planned replicas, and that no client is waiting.
    fn check_converged(&self) -> CheckResult {
        let plan = self.plan();
        ensure(self.hosts.len() == self.machines.len(), || {
            "a node is down".into()
        })?;
        for group in plan.placements.keys() {
            self.check_group(*group)
                .map_err(|error| format!("{group:?} {error}{}", self.describe_replicas(*group)))?;
        }
        ensure(self.hosts.keys().all(|id| plan.nodes.contains(id)), || {
            "a replaced node is still a member".into()
        })?;
        for host in self.hosts.values() {
            let is_planned = |group: &GroupId| {
                plan.placements
                    .get(group)
                    .is_some_and(|placement| placement.members.contains(host.id))
            };
            ensure(host.plan_version == Some(self.env.plans.len() - 1), || {
                format!("node {} has an old catalog", host.id)
            })?;
            ensure(host.engine.groups().iter().all(is_planned), || {
                format!("node {} keeps a removed replica", host.id)
            })?;
            ensure(host.engine.uncommitted_gauge().bytes() == 0, || {
                format!("node {} has uncommitted bytes", host.id)
            })?;
        }
        let waiting = self
            .clients
            .iter()
            .position(|client| !client.role.is_done());
        ensure(waiting.is_none(), || {
            format!("client {waiting:?} still waits")
        })
    }

    /// Checks that the group has a leader, that its replicas have caught up, and that its queues
    /// are empty.
    fn check_group(&self, group: GroupId) -> CheckResult {
        let members = &self.plan().placements[&group].members;
        let status_of = |host: &Host| host.engine.status(group);
        let is_leader =
            |host: &&Host| status_of(host).is_some_and(|status| status.leader == Some(host.id));
        let leader = self.hosts.values().find(is_leader).ok_or("has no leader")?;
        let last_index = status_of(leader).expect("it leads").last_index;
        for id in members.all() {
            let status = self
                .hosts
                .get(&id)
                .and_then(status_of)
                .ok_or("lacks a replica")?;
            ensure(status.members.has_same_nodes(members), || {
                format!("is not placed on {members:?}")
            })?;
            ensure(
                status.applied_index == last_index && !status.is_reloading,
                || format!("is behind on node {id}"),
            )?;
        }
        if group == GroupId::CATALOG {
            return Ok(());
        }
        Self::check_drained(leader, group)
    }

    /// Checks that the leader has no uncommitted facts, queued messages or unsent output.
    fn check_drained(leader: &Host, group: GroupId) -> CheckResult {
        let driver = leader.drivers.get(&group).ok_or("has no shard")?;
        let leadership = &driver.leadership;
        let shard = &driver.shard;
        ensure(leadership.committed() == leadership.appended(), || {
            "has uncommitted facts".into()
        })?;

        // `freeze` captures the state as a checkpoint would. A `Page` fact lists queued messages,
        // so one is written only if some queue is not empty.
        let mut has_entries = false;
        shard.freeze().write(&mut |fact| {
            has_entries |= matches!(fact, menzil_model::Fact::Page { .. });
        });
        let has_output = driver.outputs.values().any(|output| !output.is_empty());
        ensure(!has_entries && !has_output, || {
            let counts: Vec<_> = shard
                .queues()
                .iter()
                .map(|queue| (queue.ready, queue.unsettled, queue.dying))
                .collect();
            format!("is not drained: {counts:?}")
        })
    }

    fn check_space(&self) -> CheckResult {
        self.hosts.values().try_for_each(|host| {
            let files = host.journal.segments();
            let bytes: u64 = files.iter().map(|file| file.length).sum();
            ensure(
                bytes <= SEGMENTS_MAX * self.env.scenario.journal.segment_bytes,
                || format!("node {} does not free its disk space: {files:?}", host.id),
            )
        })
    }
}
