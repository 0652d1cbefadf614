//! A simulated client. It connects to a node that acts as the leader of its group, and reconnects
//! when the node steps down or stops responding.
//!
//! A group is the Raft group of one virtual host. Time is counted in steps of the simulation. A
//! host is a simulated node. A run ends with a recovery phase, in which no faults occur. A driver
//! executes the group's commands on the leader. A planted bug is a deliberate defect that the
//! simulation must detect.

use std::collections::BTreeMap;

use bytes::Bytes;
use menzil_cluster::{Engine, GroupId, NodeId};
use menzil_core::{
    Command, Effect, Output, SessionOutput, SessionRequest, StreamOutput, credit_bytes,
};
use menzil_model::{ConnectionId, Name};

use super::disk::NodeDisk;
use super::driver::{Driver, Input};
use super::history::Target;
use super::host::Host;
use super::resume::ArchiveReader;
use super::stream::StreamClient;
use super::world::Env;
use super::{Bug, CheckResult, amqp, mqtt};
use crate::body::MessageNumber;

pub(super) struct Client {
    pub(super) group: GroupId,
    pub(super) role: Box<dyn Role>,
    current: Option<Connection>,
    offline_until: u64,
}

#[derive(Clone, Copy)]
struct Connection {
    node: NodeId,
    connection: ConnectionId,
    /// The number of steps without output after which the client reconnects.
    timeout_steps: u64,
    silent_steps: u64,
    /// Whether the connection was opened after the faults ended. An earlier one may have a prefetch
    /// too small to drain a backlog.
    opened_after_faults: bool,
}

impl Connection {
    /// Decides whether the client closes the connection, after a timeout or at random.
    fn should_abandon(&self, env: &mut Env) -> bool {
        if env.is_recovering {
            return false;
        }
        self.silent_steps > self.timeout_steps || env.prng.one_in(300)
    }
}

/// The protocol-specific behaviour of a client.
pub(super) trait Role {
    fn connect(&mut self, context: &mut ClientContext<'_>);
    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult;
    fn act(&mut self, context: &mut ClientContext<'_>);
    /// Whether the client has no outstanding work.
    fn is_done(&self) -> bool;
    /// Whether the client moves to a new leader at once, as if a load balancer had closed its
    /// connection.
    fn follows_leader(&self) -> bool {
        false
    }
    /// The most steps that the client stays offline after closing its connection.
    fn offline_steps_max(&self) -> u64 {
        5
    }
}

/// The context in which a connected client handles output and sends one batch of requests.
pub(super) struct ClientContext<'a> {
    pub(super) env: &'a mut Env,
    pub(super) group: GroupId,
    pub(super) connection: ConnectionId,
    /// The term of the leader.
    pub(super) term: u64,
    pub(super) inputs: Vec<Input>,
    /// Whether the client closes its connection after this batch.
    pub(super) should_close: bool,
}

impl<'a> ClientContext<'a> {
    pub(super) fn new(
        env: &'a mut Env,
        group: GroupId,
        connection: ConnectionId,
        term: u64,
    ) -> Self {
        let opened = Command::ConnectionOpened {
            connection,
            user: Name::from("guest"),
            cancel_notify: true,
        };
        let mut inputs = Vec::new();
        // Connection IDs increase, so a higher ID is a connection that the shard does not know yet.
        if connection.0 > env.last_connection {
            inputs.push(Input::Command(opened));
        }
        env.last_connection = env.last_connection.max(connection.0);
        Self {
            env,
            group,
            connection,
            term,
            inputs,
            should_close: false,
        }
    }

    /// Sends a request that counts towards the run's total of client operations.
    pub(super) fn send_operation(&mut self, input: Input) {
        self.env.operations += 1;
        self.inputs.push(input);
    }

    /// Registers a message of random length that must reach `targets`, and returns its number.
    pub(super) fn new_message(&mut self, targets: &[Target]) -> MessageNumber {
        let prng = &mut self.env.prng;
        let chunk_bytes = self.env.scenario.shard.chunk_bytes;
        let length_max = if prng.one_in(25) { 4 * chunk_bytes } else { 40 };
        // Every body contains its message number.
        let length = size_of::<MessageNumber>() + prng.index(length_max);
        let number = self.env.history.record_publish(self.group, targets, length);
        self.env.history.message(number).publisher = Some(self.connection.0);
        number
    }

    fn execute_inputs(&mut self, driver: &mut Driver, now_ms: u64) {
        if self.inputs.is_empty() {
            return;
        }
        driver.run_batch(now_ms, std::mem::take(&mut self.inputs));
        let regrouped = std::mem::take(&mut driver.regrouped_records);
        self.env
            .report
            .increment("stream records regrouped", regrouped);
    }

    pub(super) fn body(&mut self, number: MessageNumber) -> Vec<Bytes> {
        self.env
            .history
            .body(number, self.env.scenario.shard.chunk_bytes)
    }

    pub(super) fn record_confirm(&mut self, number: MessageNumber) -> CheckResult {
        self.env.report.increment("messages confirmed", 1);
        self.env.history.record_confirm(number)
    }
}

impl Client {
    /// Creates all clients of `group`.
    pub(super) fn all_for_group(group: GroupId, env: &Env) -> impl Iterator<Item = Self> + use<> {
        let mut roles: Vec<_> = amqp::roles().into_iter().chain(mqtt::roles()).collect();
        if env.scenario.has_resuming_clients {
            roles = vec![Box::<ArchiveReader>::default()];
        } else if matches!(env.bug, None | Some(Bug::EarlyStream)) {
            // The other planted bugs are found sooner without a stream client.
            roles.push(Box::<StreamClient>::default());
        }
        roles.into_iter().map(move |role| Self {
            group,
            role,
            current: None,
            offline_until: 0,
        })
    }

    /// Connects if necessary, handles the committed output, and sends the next batch of requests.
    pub(super) fn run(&mut self, hosts: &mut BTreeMap<NodeId, Host>, env: &mut Env) -> CheckResult {
        // The connection is taken out here and put back at the end, so each early return
        // disconnects the client.
        let is_new = self.current.is_none();
        let Some(mut current) = self
            .current
            .take()
            .or_else(|| self.choose_leader(hosts, env))
        else {
            return Ok(());
        };
        let is_outdated = self.role.follows_leader() && self.has_newer_leader(hosts, current.node);

        let Some(host) = hosts.get_mut(&current.node) else {
            return Ok(());
        };
        let connection = current.connection;
        let now_ms = host.now_ms(env);
        let is_serving = host.is_serving(env);
        let Some(driver) = host.drivers.get_mut(&self.group) else {
            return Ok(());
        };
        if is_new && is_serving {
            driver.outputs.insert(connection, [].into());
        }
        if !driver.outputs.contains_key(&connection) {
            return Ok(());
        }

        let mut context = ClientContext::new(env, self.group, connection, driver.leadership.term);
        current.silent_steps += 1;
        if is_serving {
            if is_new {
                self.role.connect(&mut context);
            }
            self.receive_committed(&mut current, driver, &host.engine, &mut context)?;
            let must_reopen = context.env.is_recovering && !current.opened_after_faults;
            context.should_close |= is_outdated || must_reopen;
            if !context.should_close {
                self.role.act(&mut context);
            }
            context.execute_inputs(driver, now_ms);
        }

        if context.should_close || current.should_abandon(env) {
            driver.outputs.remove(&connection);
            driver.queued_commands.extend(close_commands(connection));
            self.offline_until = env.step + env.prng.below(self.role.offline_steps_max());
        } else {
            self.current = Some(current);
        }
        Ok(())
    }

    /// Whether another node leads the group in a later term than `node`.
    fn has_newer_leader(&self, hosts: &BTreeMap<NodeId, Host>, node: NodeId) -> bool {
        let term_of = |host: &Host| Some(host.drivers.get(&self.group)?.leadership.term);
        hosts.get(&node).and_then(term_of) < hosts.values().filter_map(term_of).max()
    }

    /// Passes the committed output to the role, and returns its flow-control credit to the broker.
    fn receive_committed(
        &mut self,
        current: &mut Connection,
        driver: &mut Driver,
        engine: &Engine<NodeDisk>,
        context: &mut ClientContext<'_>,
    ) -> CheckResult {
        let connection = current.connection;
        let output = driver
            .outputs
            .get_mut(&connection)
            .expect("an open connection");
        let has_old_confirm_bug = context.env.bug == Some(Bug::OldConfirm);
        let has_early_stream_bug = context.env.bug == Some(Bug::EarlyStream);
        // An effect reaches the client once the log index `after` is committed. Two planted
        // bugs release it earlier.
        let is_due = |(after, effect): &mut (u64, Effect)| {
            *after <= driver.leadership.committed()
                || (has_early_stream_bug && is_stream_confirm(effect))
                || (has_old_confirm_bug && engine.locate_fact(self.group, *after).is_some())
        };

        let mut bytes = 0;
        while !context.should_close
            && let Some((_, effect)) = output.pop_front_if(is_due)
        {
            current.silent_steps = 0;
            bytes += credit_of(&effect);
            self.role.receive(effect, context)?;
        }
        if bytes > 0 {
            context
                .inputs
                .push(Input::Command(Command::Drained { connection, bytes }));
        }

        Ok(())
    }

    fn choose_leader(&self, hosts: &BTreeMap<NodeId, Host>, env: &mut Env) -> Option<Connection> {
        let is_leader = |host: &&Host| {
            host.drivers
                .get(&self.group)
                .is_some_and(|driver| !driver.leadership.is_log_closed())
        };
        let leaders: Vec<NodeId> = hosts
            .values()
            .filter(is_leader)
            .map(|host| host.id)
            .collect();
        let is_online = env.is_recovering || env.step >= self.offline_until;
        (is_online && !leaders.is_empty()).then(|| Connection {
            node: env.prng.pick(&leaders),
            connection: ConnectionId(env.last_connection + 1),
            timeout_steps: env.prng.pick(&[15, 60, 400]),
            silent_steps: 0,
            opened_after_faults: env.is_recovering,
        })
    }
}

fn is_stream_confirm(effect: &Effect) -> bool {
    matches!(
        effect,
        Effect::Stream {
            output: StreamOutput::Confirm { .. },
            ..
        }
    )
}

/// Returns the flow-control credit, in bytes, that the client gives back when it reads `effect`.
fn credit_of(effect: &Effect) -> u64 {
    match effect {
        Effect::Channel {
            output: Output::Deliver { message, .. },
            ..
        } => credit_bytes(message),
        Effect::Session {
            output: SessionOutput::Copy(copy),
            ..
        } => credit_bytes(&copy.message),
        Effect::Stream {
            output: StreamOutput::Chunk(chunk),
            ..
        } => chunk.credit_bytes,
        _ => 0,
    }
}

/// Returns the commands that end a connection and its MQTT session, if it has one.
pub(super) fn close_commands(connection: ConnectionId) -> [Input; 2] {
    let request = SessionRequest::Leave {
        with_will: true,
        expiry: None,
    };
    [
        Command::Session {
            connection,
            request,
        },
        Command::ConnectionClosed { connection },
    ]
    .map(Input::Command)
}
