//! The nodes and clients of a run, and the scheduling of their threads.
//!
//! A run is one seeded simulation. It advances in steps of [`STEP_MS`], and fields whose names end
//! in `_until` or `_at` hold step numbers. A plan is the desired layout of the cluster. Resuming
//! clients keep their connections when the leader changes.
//!
//! Each virtual host, and the cluster's metadata, is replicated by its own Raft *group*. An *audit*
//! checks the state of the replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use menzil_cluster::{GroupId, NodeId};
use menzil_journal::StorageError;

use super::audit::ReplicaStates;
use super::client::Client;
use super::disk::NodeDisk;
use super::driver::Driver;
use super::elections::Elections;
use super::fault::Crash;
use super::history::History;
use super::host::Host;
use super::network::Network;
use super::plan::{Operator, Plan};
use super::resume::{Ledger, RelayBug, ResumingClient};
use super::scenario::Scenario;
use super::transfer::Transfer;
use super::{Bug, CheckResult, ElectionBug, Report, Settings, single};
use crate::prng::Prng;
use crate::trace::Trace;

pub(super) const STEP_MS: u64 = 10;
pub(super) const EPOCH_MS: u64 = 1_800_000_000_000;
/// The average number of times that a node's threads are scheduled in one step.
const THREAD_RUNS: usize = 10;
const AUDIT_ONE_IN: u64 = 40;

pub(super) struct World {
    pub(super) env: Env,
    pub(super) machines: BTreeMap<NodeId, Machine>,
    /// The running nodes.
    pub(super) hosts: BTreeMap<NodeId, Host>,
    pub(super) clients: Vec<Client>,
    pub(super) resuming_clients: Vec<ResumingClient>,
    pub(super) operator: Operator,
    pub(super) replica_states: ReplicaStates,
    /// The node whose disk corrupts reads, if any.
    pub(super) corrupting_node: Option<NodeId>,
    /// The nodes whose disks have been full at some time.
    pub(super) nodes_ever_full: BTreeSet<NodeId>,
    pub(super) partitioned_until: u64,
    pub(super) unreliable_until: u64,
    pub(super) idle_until: u64,
    steps: u64,
}

/// The state shared by all nodes and clients.
pub(super) struct Env {
    pub(super) step: u64,
    pub(super) prng: Prng,
    pub(super) scenario: Scenario,
    pub(super) bug: Option<Bug>,
    pub(super) relay_bug: Option<RelayBug>,
    pub(super) election_bug: Option<ElectionBug>,
    pub(super) network: Network,
    /// The snapshots that are being sent between nodes.
    pub(super) transfers: Vec<Transfer>,
    /// Every plan so far, indexed by its version.
    pub(super) plans: Vec<Plan>,
    /// The record of what ordinary clients have sent and received.
    pub(super) history: History,
    /// The record of what resuming clients have sent and received.
    pub(super) ledger: Ledger,
    pub(super) elections: Elections,
    pub(super) trace: Trace,
    pub(super) report: Report,
    pub(super) operations: u64,
    pub(super) last_connection: u64,
    /// Whether the final phase has begun, in which there are no faults and no new publishes.
    pub(super) is_recovering: bool,
    /// Whether a snapshot lacked a record that its sender could not read and the other replicas no
    /// longer needed. Records are then checked only at the end.
    pub(super) has_lossy_snapshot: bool,
    /// With [`Bug::StaleFacts`]: the facts that the next leader of each group appends.
    pub(super) stale_facts: BTreeMap<GroupId, Vec<Vec<u8>>>,
}

/// The state of a node that survives a restart of its process.
pub(super) struct Machine {
    pub(super) disk: NodeDisk,
    /// The clock at step 0, which takes effect when the node next starts.
    pub(super) epoch_ms: u64,
    pub(super) starts_at: u64,
    pub(super) full_until: u64,
    pub(super) draining_until: u64,
    pub(super) fails_after_checkpoint: bool,
}

impl Env {
    pub(super) fn trace_event(&mut self, event: fmt::Arguments<'_>) {
        self.trace.record(format_args!("{}: {event}", self.step));
    }
}

impl World {
    pub(super) fn new(settings: &Settings) -> Self {
        let mut prng = Prng::new(settings.seed);
        let scenario = Scenario::new(settings, &mut prng);
        Self {
            env: Env {
                step: 0,
                prng,
                plans: vec![Plan::initial(scenario.nodes)],
                scenario,
                bug: settings.bug,
                relay_bug: None,
                election_bug: None,
                network: Network::default(),
                transfers: Vec::new(),
                history: History::default(),
                ledger: Ledger::default(),
                elections: Elections::default(),
                trace: Trace::new(settings.trace_lines),
                report: Report::default(),
                operations: 0,
                last_connection: 0,
                is_recovering: false,
                has_lossy_snapshot: false,
                stale_facts: BTreeMap::new(),
            },
            machines: BTreeMap::new(),
            hosts: BTreeMap::new(),
            clients: Vec::new(),
            resuming_clients: Vec::new(),
            operator: Operator::default(),
            replica_states: ReplicaStates::default(),
            corrupting_node: None,
            nodes_ever_full: BTreeSet::new(),
            partitioned_until: 0,
            unreliable_until: 0,
            idle_until: 0,
            steps: settings.steps,
        }
    }

    pub(super) fn run(&mut self) -> CheckResult<Report> {
        self.apply_plan();
        single::write_journal(&self.machines[&1].disk, &mut self.env)?;
        if self.env.scenario.has_stable_leaders {
            self.check_stability(self.steps)?;
        } else {
            self.run_with_faults()?;
        }
        self.recover()?;
        let mut report = self.env.report.clone();
        report.increment("seeds", 1);
        report.increment("operations", self.env.operations);
        report.increment("elections won", self.env.elections.terms_with_leader());
        report.trace = self.env.trace.hash();
        Ok(report)
    }

    fn run_with_faults(&mut self) -> CheckResult {
        while self.env.step < self.steps {
            self.step()?;
            if self.env.prng.one_in(self.fault_one_in()) {
                self.inject_fault();
            }
        }
        Ok(())
    }

    /// Returns the average number of steps between faults. Faults are more frequent with a planted
    /// relay bug, and while clients change their leader.
    fn fault_one_in(&self) -> u64 {
        let mut drivers = self.hosts.values().flat_map(|host| host.drivers.values());
        if self.env.relay_bug.is_some() {
            25
        } else if self.env.scenario.has_resuming_clients && drivers.any(Driver::is_changing_leader)
        {
            10
        } else {
            self.env.scenario.fault_one_in
        }
    }

    /// Adds the machines and clients of the last plan, and ends the clients of deleted groups.
    pub(super) fn apply_plan(&mut self) {
        let nodes = self.plan().nodes.clone();
        let groups = self.plan().virtual_hosts();
        for id in nodes {
            self.machines.entry(id).or_insert_with(|| Machine {
                disk: NodeDisk::new(id, self.env.prng.next(), self.env.history.synced_on.clone()),
                epoch_ms: EPOCH_MS + self.env.prng.below(1000),
                starts_at: 0,
                full_until: 0,
                draining_until: 0,
                fails_after_checkpoint: false,
            });
        }
        self.clients.retain(|client| groups.contains(&client.group));
        self.resuming_clients
            .retain(|client| groups.contains(&client.group));
        for group in groups {
            if self.clients.iter().any(|client| client.group == group) {
                continue;
            }
            self.clients.extend(Client::all_for_group(group, &self.env));
            if self.env.scenario.has_resuming_clients {
                self.resuming_clients
                    .extend(ResumingClient::all_for_group(group, &self.env));
            }
        }
    }

    pub(super) fn step(&mut self) -> CheckResult {
        self.env.step += 1;
        self.end_faults();
        self.start_nodes()?;

        self.run_clients_and_threads()?;
        self.run_transfers()?;
        self.run_operator();
        if self.env.scenario.has_resuming_clients {
            self.run_moves()?;
            self.end_lost_clients();
        }
        if self.env.prng.one_in(AUDIT_ONE_IN) {
            self.shut_down_replaced_node();
            self.audit()?;
        }
        Ok(())
    }

    /// Runs clients and the threads of nodes in a random order.
    fn run_clients_and_threads(&mut self) -> CheckResult {
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        let is_idle = self.env.step < self.idle_until;
        let client_runs = if is_idle {
            0
        } else {
            (self.clients.len() / 2).max(1)
        };
        let all_client_runs = client_runs + self.resuming_clients.len();
        let total_runs = nodes.len() * THREAD_RUNS + all_client_runs;
        for _ in 0..total_runs {
            let choice = self.env.prng.index(total_runs);
            if choice < client_runs {
                let index = self.env.prng.index(self.clients.len());
                self.clients[index].run(&mut self.hosts, &mut self.env)?;
            } else if choice < all_client_runs {
                self.run_resuming_client()?;
            } else {
                let id = self.env.prng.pick(&nodes);
                self.run_thread(id)
                    .map_err(|error| format!("node {id}: {error}"))?;
            }
        }

        Ok(())
    }

    fn start_nodes(&mut self) -> CheckResult {
        let env = &mut self.env;
        for (&id, machine) in &mut self.machines {
            if self.hosts.contains_key(&id) {
                continue;
            }
            // Discard the frames that arrive while the node is down.
            while env.network.receive(id, env.step).is_some() {}
            if env.step >= machine.starts_at {
                env.trace_event(format_args!("node {id} starts"));
                machine.disk.memory.set_capacity(None);
                let host = machine
                    .disk
                    .without_corruption(|| Host::start(id, &machine.disk, machine.epoch_ms, env));
                self.hosts.insert(
                    id,
                    host.map_err(|error| format!("node {id} does not start: {error}"))?,
                );
            }
        }
        Ok(())
    }

    /// Runs one iteration of a random thread of the node. The width of each match arm is that
    /// thread's share of the time.
    fn run_thread(&mut self, id: NodeId) -> CheckResult {
        let env = &mut self.env;
        let Some(host) = self
            .hosts
            .get_mut(&id)
            .filter(|host| host.paused_until <= env.step)
        else {
            return Ok(());
        };
        let can_write = host.stalled_until <= env.step;
        match env.prng.index(THREAD_RUNS) {
            0..3 => host.run_engine(env)?,
            3 => host.run_leadership(env)?,
            4 => host.run_shards(env),
            5 => {
                host.run_reads(env)?;
                self.run_fetches(id)?;
            }
            6 if can_write => match host.journal.step() {
                // Kill the node. A real writer would wait for space, which looks the same to the
                // other nodes.
                Err(StorageError::Full) => {
                    env.trace_event(format_args!("node {id} has no space left"));
                    env.report.increment("stops for lack of space", 1);
                    self.crash_node(id, Crash::Kill);
                }
                Err(error) => return Err(error.to_string()),
                Ok(_) => {}
            },
            7 | 8 if can_write => {
                host.run_storage(env)?;
                if host.storage.has_just_installed() && self.machines[&id].fails_after_checkpoint {
                    env.trace_event(format_args!("node {id} loses power after a checkpoint"));
                    self.crash_node(id, Crash::PowerCut);
                }
            }
            9 if can_write => {
                let is_due = host.journal.is_reserve_exhausted()
                    || env.prng.one_in(env.scenario.checkpoint_one_in);
                if is_due && host.storage.is_idle() {
                    host.checkpoint_all();
                } else if env.prng.one_in(10) {
                    host.journal
                        .reclaim_step()
                        .map_err(|error| error.to_string())?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
