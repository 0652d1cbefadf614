//! The main loop of the single-node simulation: clients, connections, node, disk, clock and faults.
//!
//! Each step performs one random action. The oracle is the reference model that checks the results,
//! and a link is one client connection. An audit recovers a copy of the disk and compares it with
//! the oracle.
//!
//! A *shard* is the state of one virtual host. *Commands* are its input, and *effects* are its
//! output. A *fetch* reads messages back from the journal. The *trace* is the event log of the run.

mod clients;
mod final_checks;
mod storage;

use std::collections::BTreeMap;

use menzil_core::{Command, Effect, Shard};
use menzil_journal::testing::MemoryDisk;
use menzil_model::ConnectionId;

use crate::amqp_transport::Task;
use crate::audit::recover_state;
use crate::channel::State;
use crate::client::Client;
use crate::describe;
use crate::fault::Fault;
use crate::link::Link;
use crate::node::Node;
use crate::oracle::{Oracle, Tally};
use crate::prng::Prng;
use crate::scenario::{Scenario, Settings};
use crate::trace::Trace;
use clients::random_client;

/// The results of a successful run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The hash of the trace.
    pub trace: u64,
    /// Commands that the node executed.
    pub commands: u64,
    /// Power failures, kills, failed disks, lost leaderships.
    pub crashes: u64,
    /// Checkpoints installed.
    pub checkpoints: u64,
    /// Records moved by space reclamation.
    pub evacuated: u64,
    /// Messages read back from the journal.
    pub fetches: u64,
    /// The counters of clients and audits.
    pub tally: Tally,
}

/// A violated guarantee, or a panic.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The seed of the failed run.
    pub seed: u64,
    /// The step at which the failure was detected.
    pub step: u64,
    /// The description of the failure.
    pub what: String,
    /// The last lines of the trace.
    pub tail: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}seed {} step {}: {}",
            self.tail, self.seed, self.step, self.what
        )
    }
}

pub(crate) struct World {
    settings: Settings,
    pub(crate) scenario: Scenario,
    pub(crate) prng: Prng,
    pub(crate) oracle: Oracle,
    pub(crate) trace: Trace,
    pub(crate) disk: MemoryDisk,
    pub(crate) node: Option<Node>,
    links: BTreeMap<ConnectionId, Link>,
    clients: Vec<Client>,
    connection_count: u64,
    pub(crate) now: u64,
    step: u64,
    commands: u64,
    pub(crate) crashes: u64,
    pub(crate) checkpoints: u64,
    pub(crate) evacuated: u64,
    fetches: u64,
    /// Whether a write or sync is scheduled to fail.
    pub(crate) has_pending_io_fault: bool,
    /// The step at which a full disk has room again.
    pub(crate) disk_full_until: Option<u64>,
}

impl World {
    pub(crate) fn new(settings: &Settings) -> Self {
        let mut prng = Prng::new(settings.seed);
        let scenario = Scenario::new(settings, &mut prng);
        let clients = (0..scenario.clients)
            .map(|number| random_client(number, &mut prng))
            .collect();
        let disk = MemoryDisk::new(prng.next());
        if settings.seed.is_multiple_of(2) {
            disk.pad_to_sectors();
        }
        Self {
            settings: settings.clone(),
            oracle: Oracle::new(settings.later),
            trace: Trace::new(settings.trace_lines),
            disk,
            node: None,
            links: BTreeMap::new(),
            clients,
            connection_count: 0,
            now: 1_700_000_000_000,
            step: 0,
            commands: 0,
            crashes: 0,
            checkpoints: 0,
            evacuated: 0,
            fetches: 0,
            has_pending_io_fault: false,
            disk_full_until: None,
            scenario,
            prng,
        }
    }

    /// Runs until the last step or the first violation.
    pub(crate) fn run(mut self) -> Result<Report, Failure> {
        let run = std::panic::AssertUnwindSafe(|| self.run_steps());
        if let Err(panic) = std::panic::catch_unwind(run) {
            let text = panic
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            self.oracle
                .fail(format!("panic: {}", text.unwrap_or_default()));
        }
        match self.oracle.failure() {
            None => Ok(Report {
                trace: self.trace.hash(),
                commands: self.commands,
                crashes: self.crashes,
                checkpoints: self.checkpoints,
                evacuated: self.evacuated,
                fetches: self.fetches,
                tally: self.oracle.tally,
            }),
            Some(what) => Err(Failure {
                seed: self.settings.seed,
                step: self.step,
                what: what.to_owned(),
                tail: self.trace.tail(),
            }),
        }
    }

    fn run_steps(&mut self) {
        self.start();
        self.set_up();
        while self.step < self.settings.steps && self.oracle.failure().is_none() {
            self.step += 1;
            self.run_step();
        }
        if self.oracle.failure().is_none() {
            self.finish();
        }
    }

    /// Starts a node from the current contents of the disk.
    pub(crate) fn start(&mut self) {
        match Node::start(&self.disk, &self.scenario.node, self.now) {
            Ok(node) => self.node = Some(node),
            Err(error) => self
                .oracle
                .fail(format!("the node does not start: {error}")),
        }
    }

    /// Has the first client declare the fixed topology before any other client acts.
    fn set_up(&mut self) {
        self.connect(0);
        self.declare_topology();
        self.run_until_idle();
        if let Some(client) = self.clients.first_mut() {
            client.disconnect();
        }
        self.close_links();
        self.run_until_idle();
    }

    fn declare_topology(&mut self) {
        self.with_client(0, |client, workload| {
            let Some(channel) = client.channels.first_mut() else {
                return;
            };
            // On a closed channel, `act` only sends `channel.open`.
            channel.state = State::Closed;
            channel.is_set_up = true;
            workload.act(channel);
            workload.declare_topology(channel);
        });
    }

    fn run_step(&mut self) {
        if self.disk_full_until.is_some_and(|until| until <= self.step) {
            self.disk_full_until = None;
            self.disk.set_capacity(None);
            self.trace
                .record(format_args!("{} the disk has room again", self.step));
        }
        if self.prng.one_in(self.scenario.fault_one_in) {
            let fault = Fault::any(&mut self.prng, self.scenario.is_short_of_space);
            self.trace.record(format_args!("{} {fault:?}", self.step));
            self.fault(fault);
            return;
        }
        if self.prng.one_in(self.scenario.disconnect_one_in) {
            return self.disconnect_random();
        }
        if self.prng.one_in(self.scenario.audit_one_in) {
            return self.audit_crashed_copy();
        }
        let feature_level = self.settings.later;
        if feature_level > 1 && self.prng.one_in(self.scenario.policy_one_in) {
            return self.change_policy();
        }
        self.run_random_action();
    }

    fn run_random_action(&mut self) {
        type Action = fn(&mut World);
        let weighted_actions: [(_, Action); 9] = [
            (self.scenario.client_action_weight, Self::run_random_client),
            (20, Self::node_receive),
            (25, Self::client_receive),
            (self.scenario.commit_weight, Self::commit),
            (12, Self::complete_fetch),
            (4, Self::tick),
            (1, Self::begin_checkpoint),
            (2, Self::maintain_journal),
            (4, Self::return_credit),
        ];
        let weights = weighted_actions.map(|(weight, _)| weight);
        let (_, action) = weighted_actions[self.prng.weighted_index(&weights)];
        action(self);
    }

    fn maintain_journal(&mut self) {
        self.install_checkpoint();
        if self.step.is_multiple_of(5) {
            self.reclaim_space();
        }
    }

    pub(crate) fn step_number(&self) -> u64 {
        self.step
    }

    fn random_link(&mut self, wanted: impl Fn(&Link) -> bool) -> Option<ConnectionId> {
        let links: Vec<_> = self
            .links
            .values()
            .filter(|link| wanted(link))
            .map(|link| link.id)
            .collect();
        (!links.is_empty()).then(|| links[self.prng.index(links.len())])
    }

    /// Has the node read from a random connection and execute the resulting commands.
    fn node_receive(&mut self) {
        let Some(id) = self.random_link(Link::has_client_output) else {
            return;
        };
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        let tasks = link.node_receive(self.now, &mut self.prng);
        let mut commands = Vec::new();
        for task in tasks {
            match task {
                Task::Command(command) => commands.push(command),
                Task::Send(outgoing) => {
                    // Execute the earlier commands first, so that the output keeps its order.
                    self.execute(std::mem::take(&mut commands));
                    if let Some(link) = self.links.get_mut(&id) {
                        link.send(outgoing);
                    }
                }
            }
        }
        self.execute(commands);
    }

    /// Executes a batch of commands, and dispatches its effects to the oracle and the connections.
    fn execute(&mut self, commands: Vec<Command>) {
        let Some(node) = &mut self.node else { return };
        self.commands += commands.len() as u64;
        let oracle = &mut self.oracle;
        let links = &mut self.links;
        let trace = &mut self.trace;
        let step = self.step;
        let now = self.now;
        let checks_invariants = self.prng.one_in(self.scenario.check_one_in);
        let has_committed_in_batch =
            node.run_batch(now, commands, &mut |shard: &Shard, command, effects| {
                if let Some(command) = command {
                    trace.record(format_args!(
                        "{step} > {}",
                        describe::format_command(command)
                    ));
                    oracle.record_command(now, command);
                } else if checks_invariants {
                    shard.check_invariants();
                }
                dispatch_effects(step, effects, oracle, links, trace);
            });
        if node.has_excess_releases() {
            let what = "a record was released more often than it was needed";
            self.oracle.fail(what.to_owned());
        }
        self.send_committed_output();
        self.checkpoint_if_full();
        // A commit in the middle of a batch could expose half of an atomic change, so sometimes
        // test a crash here.
        if has_committed_in_batch && self.step > 0 && self.prng.one_in(4) {
            self.audit_crashed_copy();
        }
    }

    /// The operator sets a policy, or clears it.
    fn change_policy(&mut self) {
        let limit = self.prng.pick(&[None, Some(2), Some(5)]);
        let Some(node) = &mut self.node else { return };
        let index = node.set_policy(self.now, limit);
        self.trace
            .record(format_args!("{} policy {limit:?} in {index:?}", self.step));
        if let Some(index) = index {
            self.oracle.policies.record_change(index, limit);
        }
        self.run_due_timers();
    }

    /// Sends the output whose records are committed, on all connections.
    fn send_committed_output(&mut self) {
        let Some(node) = &self.node else { return };
        let committed = node.committed();
        self.oracle.policies.record_commit(committed);
        for link in self.links.values_mut() {
            link.send_committed(self.now, committed);
        }
    }

    /// Lets a random client handle some messages from the node.
    fn client_receive(&mut self) {
        let Some(id) = self.random_link(Link::has_node_output) else {
            return;
        };
        let count = 1 + self.prng.index(8);
        let Some(client) = self
            .clients
            .iter_mut()
            .find(|client| client.connection == Some(id))
        else {
            return;
        };
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        link.transfer_to_client(&mut self.prng);
        if let Some(error) = link.failure() {
            self.oracle.fail(error.to_owned());
        }
        for _ in 0..count {
            let Some(message) = link.client_receive() else {
                break;
            };
            self.trace.record(format_args!(
                "{} client {} hears on {}: {}",
                self.step,
                client.number,
                message.channel,
                describe::server_method(&message.method)
            ));
            if !client.receive(message, &mut self.oracle) {
                client.disconnect();
                self.disconnect(id);
                break;
            }
        }
    }

    /// Advances the clock and runs due timers.
    fn tick(&mut self) {
        self.now += match self.prng.below(20) {
            0 => 500,
            _ => self.prng.below(20),
        };
        self.oracle.set_time(self.now);
        self.run_due_timers();
    }

    fn run_due_timers(&mut self) {
        let Some(node) = &mut self.node else { return };
        if node
            .shard
            .deadline()
            .is_none_or(|deadline| deadline > self.now)
        {
            return;
        }
        let effects = node.run_timers(self.now);
        dispatch_effects(
            self.step,
            effects,
            &mut self.oracle,
            &mut self.links,
            &mut self.trace,
        );
        self.send_committed_output();
    }

    /// Returns the credit of sent deliveries to the shard.
    fn return_credit(&mut self) {
        let drained: Vec<Command> = self
            .links
            .values_mut()
            .filter(|link| link.drained_bytes > 0)
            .map(|link| Command::Drained {
                connection: link.id,
                bytes: std::mem::take(&mut link.drained_bytes),
            })
            .collect();
        if !drained.is_empty() {
            self.execute(drained);
        }
    }

    /// Breaks a random connection. Both sides notice at once.
    fn disconnect_random(&mut self) {
        let Some(id) = self.random_link(|_| true) else {
            return;
        };
        self.trace
            .record(format_args!("{} connection {id} breaks", self.step));
        self.disconnect(id);
    }

    fn disconnect(&mut self, id: ConnectionId) {
        if let Some(client) = self
            .clients
            .iter_mut()
            .find(|client| client.connection == Some(id))
        {
            client.disconnect();
        }
        let Some(mut link) = self.links.remove(&id) else {
            return;
        };
        if let Some(command) = link.on_disconnect() {
            self.execute(vec![command]);
        }
        self.oracle.record_disconnect(id);
    }

    pub(crate) fn close_links(&mut self) {
        let ids: Vec<_> = self.links.keys().copied().collect();
        for id in ids {
            self.disconnect(id);
        }
    }

    /// Discards all connections after the node has stopped.
    pub(crate) fn drop_connections(&mut self) {
        self.links.clear();
        for client in &mut self.clients {
            client.disconnect();
        }
    }

    /// Simulates a power cut on a copy of the disk and audits the copy. The run itself is
    /// unaffected.
    fn audit_crashed_copy(&mut self) {
        let copy = self.disk.fork();
        let prng = &mut self.prng;
        copy.crash(&mut |bound| prng.below(bound));
        let recovered = recover_state(&copy, &self.scenario.node, self.now);
        self.trace.record(format_args!("{} audit", self.step));
        self.oracle.audit(&recovered, false);
    }

    /// Restarts the node, and compares the recovered state with the model.
    pub(crate) fn restart(&mut self, is_clean: bool) {
        self.oracle.record_restart(is_clean);
        self.start();
        let recovered = recover_state(&self.disk.fork(), &self.scenario.node, self.now);
        self.oracle.audit(&recovered, true);
        self.tick();
    }

    /// Runs the node and the connections until no work is pending.
    fn run_until_idle(&mut self) {
        for _ in 0..1_000_000 {
            if self.oracle.failure().is_some() || self.is_idle() {
                return;
            }
            self.node_receive();
            self.complete_fetch();
            self.run_due_timers();
            self.commit();
            self.return_credit();
            self.client_receive();
        }
        self.oracle.fail("it never comes to rest".to_owned());
    }

    fn is_idle(&self) -> bool {
        let Some(node) = &self.node else { return true };
        node.fetches.is_empty()
            && node
                .shard
                .deadline()
                .is_none_or(|deadline| deadline > self.now)
            && node.committed() == node.appended()
            && self
                .links
                .values()
                .all(|link| link.is_idle() && link.drained_bytes == 0)
    }
}

fn dispatch_effects(
    step: u64,
    effects: Vec<Effect>,
    oracle: &mut Oracle,
    links: &mut BTreeMap<ConnectionId, Link>,
    trace: &mut Trace,
) {
    for effect in effects {
        let to = match &effect {
            Effect::Channel { to, .. } => to.connection,
            Effect::Connection { to, .. }
            | Effect::Session { to, .. }
            | Effect::Stream { to, .. } => *to,
            Effect::Fetch { queue, wanted, .. } => {
                trace.record(format_args!("{step}   fetch for {queue:?}: {wanted:?}"));
                continue;
            }
        };
        trace.record(format_args!(
            "{step}   {}",
            describe::format_effect(&effect)
        ));
        oracle.record_effect(&effect);
        if let Some(link) = links.get_mut(&to) {
            link.handle(effect);
        }
    }
}
