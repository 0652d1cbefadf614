//! The main loop of the single-node simulation: clients, connections, node, disk, clock and faults.
//!
//! Each step performs one random action. The oracle is the reference model that checks the results,
//! and a link is one client connection. An audit recovers a copy of the disk and compares it with
//! the oracle.

use std::collections::BTreeMap;

use menzil_core::{Command, Effect, Shard};
use menzil_journal::testing::MemoryDisk;
use menzil_journal::{Space, StorageError};
use menzil_model::ConnectionId;

use crate::amqp_transport::{AmqpTransport, Task};
use crate::audit::recover_state;
use crate::channel::{Role, State};
use crate::client::Client;
use crate::describe;
use crate::fault::Fault;
use crate::link::Link;
use crate::message::ClientMessage;
use crate::node::Node;
use crate::oracle::{Oracle, Tally};
use crate::prng::Prng;
use crate::sabotage::Sabotage;
use crate::scenario::{Scenario, Settings};
use crate::trace::Trace;
use crate::workload::Workload;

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
            .map(|number| client(number, &mut prng))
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
            self.one_step();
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
            channel.state = State::Closed;
            channel.is_set_up = true;
            workload.act(channel);
            workload.declare_topology(channel);
        });
    }

    fn one_step(&mut self) {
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
        if self.settings.later > 1 && self.prng.one_in(self.scenario.policy_one_in) {
            return self.change_policy();
        }
        // These are the relative probabilities of the match arms below, in the same order.
        let weights = [
            self.scenario.client_action_weight,
            20,
            25,
            self.scenario.commit_weight,
            12,
            4,
            1,
            2,
            4,
        ];
        match self.prng.weighted_index(&weights) {
            0 => self.act(),
            1 => self.node_receive(),
            2 => self.client_receive(),
            3 => self.commit(),
            4 => self.fetch(),
            5 => self.tick(),
            6 => self.freeze(),
            7 => {
                self.install();
                if self.step.is_multiple_of(5) {
                    self.evacuate();
                }
            }
            _ => self.return_credit(),
        }
    }

    pub(crate) fn step_number(&self) -> u64 {
        self.step
    }

    fn connect(&mut self, client: usize) {
        self.connection_count += 1;
        let id = ConnectionId(self.connection_count);
        let confirms_early = self.settings.sabotage == Some(Sabotage::ConfirmEarly);
        let link = if self.scenario.uses_amqp {
            let chunk = self.scenario.chunk_bytes;
            Link::amqp(AmqpTransport::new(id, self.now, chunk, confirms_early), id)
        } else {
            Link::direct(id, confirms_early)
        };
        self.links.insert(id, link);
        self.clients[client].connect(id);
        self.trace.record(format_args!(
            "{} client {client} connects as {id}",
            self.step
        ));
    }

    fn with_client(&mut self, at: usize, act: impl FnOnce(&mut Client, &mut Workload<'_>)) {
        let client = &mut self.clients[at];
        let mut workload = Workload {
            prng: &mut self.prng,
            oracle: &mut self.oracle,
            scenario: &self.scenario,
            client: client.number,
            outgoing: Vec::new(),
        };
        act(client, &mut workload);
        let outgoing = workload.outgoing;
        let Some(link) = client.connection.and_then(|id| self.links.get_mut(&id)) else {
            return;
        };
        for message in outgoing {
            self.trace.record(format_args!(
                "{} client {at} {}",
                self.step,
                describe::client_message(&message)
            ));
            link.client_send(message);
        }
    }

    /// Lets a random client connect, disconnect or send requests.
    fn act(&mut self) {
        let at = self.prng.index(self.clients.len());
        if self.clients[at].connection.is_none() {
            self.connect(at);
            if at == 0 {
                self.declare_topology();
            }
            return;
        }
        if self.clients[at].is_closing_connection {
            return;
        }
        if self.prng.one_in(400) {
            self.clients[at].is_closing_connection = true;
            if let Some(link) = self.clients[at]
                .connection
                .and_then(|id| self.links.get_mut(&id))
            {
                link.client_send(ClientMessage::CloseConnection);
            }
            self.trace
                .record(format_args!("{} client {at} leaves", self.step));
            return;
        }
        self.with_client(at, |client, workload| {
            let channel = workload.prng.index(client.channels.len());
            workload.act(&mut client.channels[channel]);
        });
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
        let is_checked = self.prng.one_in(self.scenario.check_one_in);
        let has_committed_in_batch =
            node.run_batch(now, commands, &mut |shard: &Shard, command, effects| {
                if let Some(command) = command {
                    trace.record(format_args!("{step} > {}", describe::of_command(command)));
                    oracle.record_command(now, command);
                } else if is_checked {
                    shard.check_invariants();
                }
                dispatch_effects(step, effects, oracle, links, trace);
            });
        if node.has_excess_releases() {
            let what = "a record was released more often than it was needed";
            self.oracle.fail(what.to_owned());
        }
        self.release();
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
        self.expire();
    }

    /// Sends the output whose records are committed, on all connections.
    fn release(&mut self) {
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

    /// Runs one group commit.
    fn commit(&mut self) {
        let Some(node) = &mut self.node else { return };
        let before = node.committed();
        match node.run_commit() {
            Ok(_) => {
                let committed = node.committed();
                if committed != before {
                    self.trace
                        .record(format_args!("{} committed {committed}", self.step));
                }
                self.release();
                self.checkpoint_if_full();
            }
            Err(error) => self.on_storage_error(&error),
        }
    }

    /// Writes a checkpoint if the disk is full and one is due.
    fn checkpoint_if_full(&mut self) {
        let Some(node) = &mut self.node else { return };
        if !node.is_checkpoint_due() {
            return;
        }
        node.begin_checkpoint();
        match node.run_commit() {
            Ok(_) => {
                self.release();
                self.install();
            }
            Err(error) => self.on_storage_error(&error),
        }
    }

    /// Stops and restarts the node after a storage error. Nothing more is acknowledged, but earlier
    /// acknowledgements must remain valid.
    pub(crate) fn on_storage_error(&mut self, error: &StorageError) {
        self.trace
            .record(format_args!("{} the journal fails: {error}", self.step));
        if matches!(error, StorageError::Full) {
            self.oracle.fail("a full disk stopped the node".to_owned());
        }
        let is_power_off = self.prng.one_in(2);
        self.crash_and_restart(is_power_off);
    }

    /// Completes a random pending read from the journal.
    fn fetch(&mut self) {
        let Some(node) = &mut self.node else { return };
        if node.fetches.is_empty() {
            return;
        }
        let at = self.prng.index(node.fetches.len());
        let fetch = node.fetches.remove(at);
        let mut unread = Vec::new();
        let mut messages = Vec::new();
        for wanted in &fetch.wanted {
            self.fetches += 1;
            let message = match node.read(&fetch, wanted, self.fetches) {
                Ok(message) => Some(message),
                Err(error) => {
                    unread.push((wanted.origin, error));
                    None
                }
            };
            messages.push((wanted.sequence, message));
        }
        let queue = fetch.queue;
        self.execute(vec![Command::Fetched { queue, messages }]);
        // A read may fail only if the record is no longer needed. Otherwise the shard counts it as
        // damaged.
        let damaged = self
            .node
            .as_ref()
            .map_or(0, |node| node.shard.counters().damaged);
        if damaged > 0 {
            self.oracle
                .fail(format!("lost: cannot be read: {unread:?}"));
        }
    }

    /// Advances the clock and runs due timers.
    fn tick(&mut self) {
        self.now += match self.prng.below(20) {
            0 => 500,
            _ => self.prng.below(20),
        };
        self.oracle.set_time(self.now);
        self.expire();
    }

    fn expire(&mut self) {
        let Some(node) = &mut self.node else { return };
        if node.shard.deadline().is_none_or(|at| at > self.now) {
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
        self.release();
    }

    /// Captures the node's state for a checkpoint.
    fn freeze(&mut self) {
        if let Some(node) = &mut self.node {
            node.begin_checkpoint();
        }
    }

    /// Reclaims space until no file qualifies. The next checkpoint frees the emptied files.
    fn evacuate(&mut self) {
        while let Some(node) = &self.node {
            match node.reclaim_space() {
                Ok(0) => return,
                Ok(records) => {
                    self.evacuated += records;
                    self.trace
                        .record(format_args!("{} evacuated {records}", self.step));
                }
                Err(error) => {
                    self.trace
                        .record(format_args!("{} evacuation fails: {error}", self.step));
                    self.crash_and_restart(false);
                }
            }
        }
    }

    /// Writes the captured checkpoint if its records are committed, and then reclaims space.
    fn install(&mut self) {
        let Some(node) = &mut self.node else { return };
        match node.install_checkpoint() {
            Ok(true) => {
                self.checkpoints += 1;
                self.trace.record(format_args!("{} checkpoint", self.step));
                self.evacuate();
            }
            Ok(false) => {}
            Err(error) => {
                self.trace
                    .record(format_args!("{} checkpoint fails: {error}", self.step));
                self.crash_and_restart(false);
            }
        }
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
            self.fetch();
            self.expire();
            self.commit();
            self.return_credit();
            self.client_receive();
        }
        self.oracle.fail("it never comes to rest".to_owned());
    }

    fn is_idle(&self) -> bool {
        let Some(node) = &self.node else { return true };
        node.fetches.is_empty()
            && node.shard.deadline().is_none_or(|at| at > self.now)
            && node.committed() == node.appended()
            && self
                .links
                .values()
                .all(|link| link.is_idle() && link.drained_bytes == 0)
    }

    /// Ends the run: stops the faults, checks that all requests are answered, and drains the
    /// queues.
    fn finish(&mut self) {
        self.disk.set_capacity(None);
        self.disk_full_until = None;
        if self.has_pending_io_fault {
            self.crash_and_restart(true);
        }
        if let Some(node) = &self.node
            && node
                .journal
                .prepare()
                .is_ok_and(|space| space == Space::Full)
        {
            self.oracle
                .fail("the disk has room and the journal does not see it".to_owned());
        }
        self.run_until_idle();
        self.check_answers();
        self.close_links();
        self.run_until_idle();
        if self.oracle.failure().is_none() {
            self.empty_queues();
        }
        if self.oracle.failure().is_none() {
            self.oracle.check_drained();
        }
        if let Some(node) = &self.node
            && node.shard.counters().damaged > 0
        {
            self.oracle.fail("a message was damaged".to_owned());
        }
    }

    /// Checks that every publish has received its confirm, and every request its reply.
    fn check_answers(&mut self) {
        if self.oracle.failure().is_some() {
            return;
        }
        for client in &self.clients {
            for channel in &client.channels {
                if !channel.pending.is_empty() || !channel.unconfirmed.is_empty() {
                    let what = format!("never answered to client {}: {channel:?}", client.number);
                    return self.oracle.fail(what);
                }
            }
        }
        self.oracle.check_answered();
    }

    /// Replaces all clients with one consumer that drains every queue.
    fn empty_queues(&mut self) {
        self.clients = vec![Client::new(1000, vec![Role::AutoAckConsumer])];
        self.connect(0);
        self.with_client(0, |client, workload| {
            if let Some(channel) = client.channels.first_mut() {
                channel.is_set_up = true;
                workload.act(channel);
                workload.declare_topology(channel);
                workload.consume_all(channel);
            }
        });
        self.run_until_idle();
        // Advance the clock: dead letters refused by a queue or a full disk are retried each
        // second, and delayed messages become due.
        for _ in 0..RETRIES_MAX {
            if !self.has_pending_messages() || self.oracle.failure().is_some() {
                return;
            }
            self.now += 1000;
            self.oracle.set_time(self.now);
            self.run_until_idle();
        }
        self.oracle
            .fail("letters or delays wait, and nothing is in their way".to_owned());
    }

    fn has_pending_messages(&self) -> bool {
        self.node.as_ref().is_some_and(|node| {
            let queues = node.shard.queues();
            queues.iter().any(|queue| queue.dying > 0) || node.shard.summary().delayed > 0
        })
    }
}

/// The seconds within which all pending dead letters and delayed messages must be routed.
const RETRIES_MAX: usize = 100;

/// Creates a client with random roles. The first two clients always publish, and the second also
/// changes the topology.
fn client(number: u64, prng: &mut Prng) -> Client {
    const ROLES: [Role; 14] = [
        Role::Publisher,
        Role::Publisher,
        Role::Publisher,
        Role::Worker,
        Role::Worker,
        Role::Consumer,
        Role::Consumer,
        Role::AutoAckConsumer,
        Role::Getter,
        Role::Getter,
        Role::Transactor,
        Role::Transactor,
        Role::Transactor,
        Role::UnconfirmedPublisher,
    ];
    let mut roles = Vec::new();
    if number < 2 {
        roles.push(Role::Publisher);
    }
    if number == 1 {
        roles.push(Role::TopologyChanger);
    }
    for _ in 0..=prng.below(3) {
        roles.push(prng.pick(&ROLES));
    }
    Client::new(number, roles)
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
        trace.record(format_args!("{step}   {}", describe::of_effect(&effect)));
        oracle.record_effect(&effect);
        if let Some(link) = links.get_mut(&to) {
            link.handle(effect);
        }
    }
}
