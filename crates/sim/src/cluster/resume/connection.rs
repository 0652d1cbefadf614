//! A client's connection on its entry node, which drives the relay and follows the leader.
//!
//! The entry node holds the client's socket. Its relay keeps the client's input until the leader
//! reports it as executed; these reports are called progress. A move is a planned change of leader.
//!
//! A *host* is a running node. On a leader, a *driver* executes commands on the *shard*, which is
//! the state of one virtual host. `env.is_recovering` marks the last phase of a run, in which
//! faults have ended and clients only finish their work.

use std::collections::{BTreeMap, VecDeque};

use menzil_cluster::{GroupId, NodeId};
use menzil_core::resume::{ClientId, ClientState, DeliveryHistory, Progress, Relay, RelayOutput};
use menzil_model::wire::Reader;

use super::ledger::Ledger;
use super::protocol::{Application, ResumeSource};
use super::served::{LeaderConnection, give_credit, take_random_prefix};
use super::{Kind, RelayBug};
use crate::cluster::driver::Driver;
use crate::cluster::host::Host;
use crate::cluster::world::{Env, STEP_MS};
use crate::cluster::{CheckResult, ensure};

pub(super) struct Connection {
    pub(super) id: ClientId,
    pub(super) group: GroupId,
    /// The simulated client.
    pub(super) application: Box<dyn Application>,
    /// What the client has sent and the entry node has not read.
    socket: Vec<u8>,
    /// What the client has not read yet.
    unread: VecDeque<ClientEvent>,
    /// The relay, or `None` while the client is connected to the leader's own node.
    pub(super) relay: Option<Box<dyn Relay>>,
    /// Whether the leader has registered the client, so that a later leader can resume it.
    pub(super) has_ticket: bool,
    /// The leader's end of the connection.
    pub(super) leader_side: LeaderConnection,
    /// Whether the old leader has sent all its output in a move.
    pub(super) is_moved: bool,
    /// The client does nothing before this step.
    paused_until: u64,
    /// The step until which the leader's output is delayed.
    output_delayed_until: u64,
    progress_delayed_until: u64,
    /// With [`RelayBug::StaleTag`]: each channel's last tag at the last crash.
    stale_tags: BTreeMap<u16, u64>,
}

enum ClientEvent {
    /// Whole messages from the leader of a term.
    Output(u64, Vec<u8>),
    LeaderCrashed,
}

/// The client stops writing while its socket holds this many bytes.
const SOCKET_BYTES_MAX: usize = 20_000;

/// The state of a connection's leader.
#[derive(Clone, Copy, PartialEq)]
enum LeaderState {
    Serving,
    /// The leader exists but executes no input, so the entry node waits.
    Unavailable,
    Lost,
}

impl Connection {
    /// Connects to the group's latest leader, if it admits clients.
    pub(super) fn open(
        group: GroupId,
        kind: Kind,
        hosts: &mut BTreeMap<NodeId, Host>,
        env: &mut Env,
    ) -> Option<Self> {
        let term = *env.ledger.terms.get(&group)?;
        let (node, driver) = hosts.iter_mut().find_map(|(node, host)| {
            let driver = host.drivers.get_mut(&group)?;
            (driver.leadership.term == term && driver.planned_move.is_none())
                .then_some((*node, driver))
        })?;
        let is_direct = env.relay_bug.is_none() && env.prng.one_in(4);
        let number = env.ledger.new_id();
        env.trace_event(format_args!(
            "client {number} connects to {group:?} in term {term}; directly: {is_direct}"
        ));
        let connection = driver.add_relayed_connection(env);
        let (application, session) = kind.start(group, number, connection, env);
        Some(Self {
            id: ClientId { node, number },
            group,
            application,
            socket: Vec::new(),
            unread: VecDeque::new(),
            relay: (!is_direct).then(|| session.new_relay()),
            has_ticket: false,
            leader_side: LeaderConnection::new(node, term, connection, session),
            is_moved: false,
            paused_until: 0,
            output_delayed_until: 0,
            progress_delayed_until: 0,
            stale_tags: BTreeMap::new(),
        })
    }

    /// Runs the client, its entry node and its leader once. Returns whether the connection is still
    /// open.
    pub(super) fn run(
        &mut self,
        hosts: &mut BTreeMap<NodeId, Host>,
        env: &mut Env,
    ) -> CheckResult<bool> {
        self.run_application(env)?;
        self.pass_input(env);
        let leader = self.run_leader(hosts, env)?;
        let has_leader = leader != LeaderState::Lost;
        if !has_leader && !self.is_moved {
            self.lose_some_output(env);
        }
        self.pass_output(leader != LeaderState::Serving, env);

        if self.application.is_closed() {
            Ok(false)
        } else if self.has_ticket {
            self.follow_leader(hosts, env)
        } else {
            Ok(has_leader)
        }
    }

    fn run_application(&mut self, env: &mut Env) -> CheckResult {
        if env.step < self.paused_until {
            return Ok(());
        }
        if !env.is_recovering && env.prng.one_in(150) {
            self.paused_until = env.step + env.prng.pick(&[10, 40]);
        }
        // The client reads up to three events, and sometimes none, so that it can fall behind.
        let count = if env.is_recovering || !env.prng.one_in(4) {
            3
        } else {
            0
        };
        for unread in self.unread.drain(..count.min(self.unread.len())) {
            match unread {
                ClientEvent::Output(term, bytes) => {
                    env.ledger.workers.output_term = term;
                    self.application.read(&bytes, env)?;
                }
                ClientEvent::LeaderCrashed => self.application.on_leader_crash(&env.ledger),
            }
        }
        if self.socket.len() < SOCKET_BYTES_MAX {
            for mut frame in self.application.act(env)? {
                plant_stale_tag(&mut frame, &self.stale_tags);
                self.socket.append(&mut frame);
            }
        }
        Ok(())
    }

    /// Runs the connection's task on its leader.
    fn run_leader(
        &mut self,
        hosts: &mut BTreeMap<NodeId, Host>,
        env: &mut Env,
    ) -> CheckResult<LeaderState> {
        let Some(host) = hosts.get_mut(&self.leader_side.node) else {
            return Ok(LeaderState::Lost);
        };
        let now_ms = host.now_ms(env);
        let is_serving = host.is_serving(env);
        let driver = host.drivers.get_mut(&self.group);
        let Some(driver) = driver.filter(|driver| driver.leadership.term == self.leader_side.term)
        else {
            return Ok(LeaderState::Lost);
        };
        if is_serving && !self.is_moved {
            let client = self.relay.as_ref().map(|_| self.id);
            self.leader_side.run(driver, now_ms, client, env)?;
        }
        if is_serving && !driver.leadership.is_log_closed() {
            Ok(LeaderState::Serving)
        } else {
            Ok(LeaderState::Unavailable)
        }
    }

    /// Drops a random tail of the output and progress that a lost leader has sent.
    fn lose_some_output(&mut self, env: &mut Env) {
        let output = &mut self.leader_side.output;
        let progress = &mut self.leader_side.progress;
        let length = env.prng.index(output.len() + 1);
        let count = env.prng.index(progress.len() + 1);
        env.report
            .increment("bytes of output lost", (output.len() - length) as u64);
        output.truncate(length);
        progress.truncate(count);
    }

    fn pass_input(&mut self, env: &mut Env) {
        let now_ms = env.step * STEP_MS;
        let mut out = RelayOutput::default();
        match &mut self.relay {
            None => out.to_leader = std::mem::take(&mut self.socket),
            Some(relay) if relay.wants_input() => {
                let bytes = take_random_prefix(&mut self.socket, &mut env.prng);
                relay.on_client_input(now_ms, &bytes, &mut out);
            }
            Some(_) => {}
        }
        self.send(out);
    }

    /// Passes the leader's output and progress to the relay. They are delayed independently, so
    /// that either can overtake the other.
    fn pass_output(&mut self, is_waiting: bool, env: &mut Env) {
        let now_ms = env.step * STEP_MS;
        let mut out = RelayOutput::default();
        let Some(relay) = &mut self.relay else {
            out.to_client = std::mem::take(&mut self.leader_side.output);
            return self.send(out);
        };
        for until in [
            &mut self.output_delayed_until,
            &mut self.progress_delayed_until,
        ] {
            if !env.is_recovering && env.prng.one_in(25) {
                *until = env.step + env.prng.pick(&[3, 10, 30]);
            }
        }
        if env.step >= self.progress_delayed_until && env.relay_bug != Some(RelayBug::ResentPublish)
        {
            for progress in self.leader_side.progress.drain(..) {
                relay.on_progress(&progress);
            }
        }
        if env.step >= self.output_delayed_until {
            let bytes = take_random_prefix(&mut self.leader_side.output, &mut env.prng);
            relay.on_leader_output(now_ms, &bytes, &mut out);
        }
        if relay.is_open() && !self.has_ticket {
            self.has_ticket = self.leader_side.registration_index.is_some();
            if !self.has_ticket {
                // The client cannot be resumed, so its input will never be resent.
                relay.switch_to_passthrough();
            }
        }
        relay.set_waiting(now_ms, is_waiting, &mut out);
        relay.on_timer(now_ms, &mut out);
        self.send(out);
    }

    pub(super) fn send(&mut self, mut out: RelayOutput) {
        self.leader_side.input.append(&mut out.to_leader);
        if !out.to_client.is_empty() {
            self.unread
                .push_back(ClientEvent::Output(self.leader_side.term, out.to_client));
        }
    }

    /// Continues the connection on a leader of a later term, if there is one, after a random delay.
    /// Returns whether the connection is still open.
    fn follow_leader(
        &mut self,
        hosts: &mut BTreeMap<NodeId, Host>,
        env: &mut Env,
    ) -> CheckResult<bool> {
        let group = self.group;
        let term = self.leader_side.term;
        let successor = hosts.iter_mut().find_map(|(node, host)| {
            if !host.is_serving(env) {
                return None;
            }
            let driver = host.drivers.get_mut(&group)?;
            let is_later = driver.leadership.term > term && !driver.leadership.is_log_closed();
            is_later.then_some((*node, driver))
        });
        let Some((node, driver)) = successor else {
            return Ok(true);
        };
        if !env.prng.one_in(2) {
            return Ok(true);
        }

        if driver.moved_connections.contains_key(&self.id) {
            self.continue_after_move(node, driver, env);
            return Ok(true);
        }
        let mut pending = driver.shard.pending_clients().into_iter();
        if let Some((_, progress)) = pending.find(|(id, _)| *id == self.id) {
            return self.resume_after_crash(node, driver, progress, env);
        }
        // The leader's record of a client may be gone after a close, a full disk or a restart.
        let has_leader_restarted = env.ledger.restart_terms.get(&group) > Some(&term);
        let is_expected = self.application.has_sent_close()
            || env.ledger.has_had_full_disk
            || has_leader_restarted;
        env.report.increment("connections without a record", 1);
        ensure(is_expected, || format!("node {node} has no record"))?;
        Ok(false)
    }

    /// Switches to the new leader once the relay has received everything that the old one sent.
    fn continue_after_move(&mut self, node: NodeId, driver: &mut Driver, env: &mut Env) {
        if !self.leader_side.output.is_empty() || !self.leader_side.progress.is_empty() {
            return;
        }
        let moved = driver
            .moved_connections
            .remove(&self.id)
            .expect("a moved client");
        self.leader_side.switch_leader(
            node,
            driver.leadership.term,
            moved.connection,
            ResumeSource::Move(&moved.state),
        );
        self.leader_side.input.splice(..0, moved.input);
        self.is_moved = false;
        give_credit(driver, moved.connection, env.scenario.shard.credit_bytes);
        env.trace_event(format_args!("client {} moves to {node}", self.id.number));
        env.report.increment("connections moved", 1);
    }

    /// Resumes the session on a new leader and resends the input that it has not executed. Returns
    /// `false` if the relay must close the connection instead.
    fn resume_after_crash(
        &mut self,
        node: NodeId,
        driver: &mut Driver,
        mut progress: Progress,
        env: &mut Env,
    ) -> CheckResult<bool> {
        let id = self.id.number;
        env.trace_event(format_args!("client {id} resumes on {node}: {progress:?}"));
        if env.relay_bug == Some(RelayBug::ResentPublish) {
            progress.channels.clear();
        }
        let mut out = RelayOutput::default();
        let relay = self
            .relay
            .as_mut()
            .expect("a client with a ticket has a relay");
        let state = match relay.resume(env.step * STEP_MS, &progress, &mut out) {
            Ok(state) if env.relay_bug == Some(RelayBug::ForgottenHolder) => forget_holders(&state),
            Ok(state) => state,
            Err(reason) => {
                env.report.increment("connections closed by a relay", 1);
                let is_expected = reason.contains("opened again") || relay.is_closed();
                return ensure(is_expected, || reason).map(|()| false);
            }
        };
        if env.relay_bug == Some(RelayBug::StaleTag) {
            self.stale_tags = decode_last_tags(&state);
        }
        env.report.increment("connections resumed", 1);
        env.report.increment(
            "crashes during a resumption",
            self.leader_side.must_rebuild.into(),
        );
        env.report
            .increment("bytes sent again", out.to_leader.len() as u64);
        let connection = driver.add_relayed_connection(env);
        self.leader_side.switch_leader(
            node,
            driver.leadership.term,
            connection,
            ResumeSource::Crash(&state),
        );
        self.leader_side.input.clear();
        self.is_moved = false;
        self.unread.push_back(ClientEvent::LeaderCrashed);
        self.send(out);
        Ok(true)
    }

    pub(super) fn check_done(&self, ledger: &Ledger) -> CheckResult {
        let id = self.id.number;
        self.application
            .check_done(ledger)
            .map_err(|error| format!("client {id}: {error}"))?;
        let is_idle = self.socket.is_empty() && self.leader_side.input.is_empty();
        ensure(is_idle, || format!("client {id} has unread input"))
    }
}

/// Returns the last delivery tag of each channel in an encoded [`ClientState`].
fn decode_last_tags(state: &[u8]) -> BTreeMap<u16, u64> {
    let state = ClientState::decode(&mut Reader::new(state)).expect("an AMQP state");
    let channels = state.channels.iter();
    channels
        .map(|channel| (channel.progress.channel, channel.last_tag))
        .collect()
}

/// Plants [`RelayBug::ForgottenHolder`] in an encoded [`ClientState`].
fn forget_holders(state: &[u8]) -> Vec<u8> {
    let mut state = ClientState::decode(&mut Reader::new(state)).expect("an AMQP state");
    for consumer in state
        .channels
        .iter_mut()
        .flat_map(|channel| &mut channel.consumers)
    {
        consumer.history = DeliveryHistory::Unknown;
    }
    let mut encoded = Vec::new();
    state.encode(&mut encoded);
    encoded
}

/// Plants [`RelayBug::StaleTag`]. If `frame` acknowledges a delivery from before the last crash,
/// its tag is replaced by the first tag that the current leader issued.
fn plant_stale_tag(frame: &mut [u8], stale_tags: &BTreeMap<u16, u64>) {
    // Match a method frame (type 1) of class 60 and method 80, which is `basic.ack`.
    if let [1, 0, channel, _, _, _, _, 0, 60, 0, 80, tag @ .., _, _] = frame
        && let Some(last) = stale_tags.get(&u16::from(*channel))
        && *tag <= last.to_be_bytes()[..]
    {
        tag.copy_from_slice(&(last + 1).to_be_bytes());
    }
}
