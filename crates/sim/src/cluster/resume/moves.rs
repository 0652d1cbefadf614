//! Planned changes of leader: the export of a shard and its connections, and their import.
//!
//! Such a change is called a move. The old leader closes its log and exports a handoff, which is
//! the state that the log does not contain. The successor imports it when it becomes leader. Some
//! connections and handoffs are left out at random, to test the fallback to crash recovery.
//!
//! A *host* is a running node. On a leader, a *driver* executes commands on the *shard*, which is
//! the state of one virtual host. A *relay* forwards a client's connection from another node to the
//! leader. A client has a *ticket* once a leader has registered it for resumption.

use std::collections::BTreeMap;
use std::rc::Rc;

use menzil_cluster::{ClosedLog, GroupId, Leadership, LogPosition, NodeId};
use menzil_core::resume::{ClientId, RelayOutput};
use menzil_core::{Handoff, HandoffExport, Log, Shard};
use menzil_model::{ConnectionId, Name};

use super::connection::Connection;
use crate::cluster::driver::Driver;
use crate::cluster::host::Host;
use crate::cluster::world::{Env, STEP_MS, World};
use crate::cluster::{CheckResult, ensure};

/// The old leader's state during a move. The leader executes no client input meanwhile.
pub(in crate::cluster) struct Move {
    successor: NodeId,
    exported: Option<Box<Exported>>,
}

struct Exported {
    export: HandoffExport,
    log: ClosedLog,
}

/// A handoff that a node keeps until it becomes the group's leader.
pub(in crate::cluster) struct StoredHandoff {
    position: LogPosition,
    shard: Vec<u8>,
    clients: BTreeMap<ClientId, MovedClient>,
}

#[derive(Clone)]
pub(in crate::cluster) struct MovedClient {
    pub(super) connection: ConnectionId,
    pub(super) state: Vec<u8>,
    pub(super) input: Vec<u8>,
}

impl Move {
    pub(in crate::cluster) fn new(successor: NodeId) -> Self {
        Self {
            successor,
            exported: None,
        }
    }
}

impl World {
    /// Advances each move by one stage, with a probability of one half.
    pub(in crate::cluster) fn run_moves(&mut self) -> CheckResult {
        let mut moving = Vec::new();
        for host in self.hosts.values() {
            if !host.is_serving(&self.env) {
                continue;
            }
            for (group, driver) in &host.drivers {
                if let Some(planned) = &driver.planned_move {
                    moving.push((host.id, *group, planned.exported.is_some()));
                }
            }
        }

        for (node, group, is_exported) in moving {
            if !self.env.prng.one_in(2) {
                continue;
            }
            if is_exported {
                self.hand_over(node, group)?;
            } else {
                self.export(node, group)?;
            }
        }
        Ok(())
    }

    /// Exports the shard with the connections that can be suspended, and closes the log.
    fn export(&mut self, node: NodeId, group: GroupId) -> CheckResult {
        let host = self.hosts.get_mut(&node).expect("it runs");
        let now_ms = host.now_ms(&self.env);
        let driver = host.drivers.get_mut(&group).expect("it leads");
        if !host.engine.confirm_transfer(&driver.leadership) {
            host.engine.cancel_transfer(&driver.leadership);
            driver.planned_move = None;
            return Ok(());
        }

        let mut movable = Vec::new();
        for client in connections_of(&mut self.resuming_clients, group, driver) {
            client.leader_side.take_effects(driver)?;
            let is_ready =
                client.leader_side.session.can_suspend() && !client.leader_side.must_rebuild;
            let can_move = is_ready && (client.has_ticket || client.relay.is_none());
            if can_move && !self.env.prng.one_in(8) {
                movable.push(client);
            }
        }

        let export = driver.run_batch_with(now_ms, |shard, _, log, _| {
            let ids: Vec<_> = movable
                .into_iter()
                .filter_map(|client| client.prepare_export(shard, log))
                .collect();
            shard.record_undelivered(log);
            shard.export_handoff(&ids, log)
        });
        driver.is_exported = true;
        match (export, host.engine.close_log(&driver.leadership)) {
            (Some(export), Some(log)) => {
                let planned = driver.planned_move.as_mut().expect("a move");
                planned.exported = Some(Box::new(Exported { export, log }));
            }
            _ => driver.planned_move = None,
        }
        self.env
            .trace_event(format_args!("node {node} exports {group:?}"));
        Ok(())
    }

    /// Suspends the connections and transfers the leadership. It does nothing until the closed log
    /// is committed.
    fn hand_over(&mut self, node: NodeId, group: GroupId) -> CheckResult {
        let host = self.hosts.get_mut(&node).expect("it runs");
        let driver = host.drivers.get_mut(&group).expect("it leads");
        let committed = driver.leadership.committed();
        let planned = driver.planned_move.as_mut().expect("a move");
        let Some(exported) = planned
            .exported
            .take_if(|exported| exported.log.last_fact <= committed)
        else {
            return Ok(());
        };
        let successor = planned.successor;
        let leadership = driver.leadership.clone();
        driver.planned_move = None;

        let ids = exported.export.connections();
        let mut clients = BTreeMap::new();
        for client in connections_of(&mut self.resuming_clients, group, driver) {
            if ids.contains(&client.leader_side.connection) {
                clients.insert(client.id, client.suspend(driver, &self.env)?);
            }
        }
        let pending_reads = exported.export.pending_disk_reads();
        let mut repairs = 0;
        let messages = self.read_messages(node, group, pending_reads, &mut repairs)?;
        let handoff = Rc::new(StoredHandoff {
            position: exported.log.position,
            shard: exported
                .export
                .encode(messages.ok_or("a handoff's messages are unreadable")?)?,
            clients,
        });

        self.send_handoff(node, successor, &leadership, handoff);
        Ok(())
    }

    /// Sends the handoff, which is sometimes lost, and completes or cancels the transfer.
    fn send_handoff(
        &mut self,
        node: NodeId,
        successor: NodeId,
        leadership: &Leadership,
        handoff: Rc<StoredHandoff>,
    ) {
        let group = leadership.group;
        let is_sent = self.env.network.is_connected(node, successor) && !self.env.prng.one_in(8);
        if is_sent && let Some(host) = self.hosts.get_mut(&successor) {
            host.handoffs.insert(group, Rc::clone(&handoff));
        }
        let host = self.hosts.get_mut(&node).expect("it runs");
        // The old leader keeps a copy, because it may be elected again.
        host.handoffs.insert(group, handoff);
        if is_sent || self.env.prng.one_in(2) {
            host.engine.complete_transfer(leadership);
        } else {
            host.engine.cancel_transfer(leadership);
        }
        self.env
            .trace_event(format_args!("node {node} hands {group:?} over: {is_sent}"));
    }
}

fn connections_of<'a>(
    clients: &'a mut [super::ResumingClient],
    group: GroupId,
    driver: &Driver,
) -> impl Iterator<Item = &'a mut Connection> + use<'a> {
    let term = driver.leadership.term;
    clients
        .iter_mut()
        .filter_map(|client| client.connection.as_mut())
        .filter(move |client| client.group == group && client.leader_side.term == term)
}

impl Connection {
    /// Prepares the connection for a move. A client that is connected directly to the leader is not
    /// yet registered for resumption, so it is registered here. Returns `None` if the connection
    /// cannot move.
    fn prepare_export(&mut self, shard: &mut Shard, log: &mut dyn Log) -> Option<ConnectionId> {
        let id = self.leader_side.connection;
        if shard.move_blocker(id).is_some() {
            return None;
        }
        if self.relay.is_none() {
            shard.register_client(id, self.id, log)?;
            self.leader_side.session.save_connection_state(shard);
        }
        Some(id)
    }

    /// Suspends the session for a move. A client of the leader's own node gets a relay, which keeps
    /// its unexecuted input.
    fn suspend(&mut self, driver: &mut Driver, env: &Env) -> CheckResult<MovedClient> {
        let leader_side = &mut self.leader_side;
        let now_ms = env.step * STEP_MS;
        leader_side.send_committed(driver)?;
        let suspended = leader_side.session.suspend(now_ms);
        let suspended = suspended.ok_or("a quiesced session cannot be suspended")?;
        let mut input = [suspended.input, std::mem::take(&mut leader_side.input)].concat();
        self.is_moved = true;
        if let Some(mut relay) = suspended.relay {
            let mut out = RelayOutput {
                to_client: std::mem::take(&mut leader_side.output),
                to_leader: Vec::new(),
            };
            relay.on_client_input(now_ms, &std::mem::take(&mut input), &mut out);
            self.relay = Some(relay);
            self.has_ticket = true;
            self.application.on_local_leader_move();
            self.send(out);
        }
        Ok(MovedClient {
            connection: self.leader_side.connection,
            state: suspended.state,
            input,
        })
    }
}

impl Host {
    /// Enables resumption on a new leader. If the node has a handoff that was made at the exact end
    /// of the previous leader's log, the shard starts from it.
    pub(in crate::cluster) fn prepare_resumption(
        &mut self,
        driver: &mut Driver,
        env: &mut Env,
    ) -> CheckResult {
        let group = driver.leadership.group;
        let term = driver.leadership.term;
        let latest = env.ledger.terms.entry(group).or_default();
        *latest = term.max(*latest);
        // A node that has known no leader since its start cannot rule out a restart of the cluster.
        let is_restarted = self.groups_with_known_leader.insert(group);
        if is_restarted {
            let latest = env.ledger.restart_terms.entry(group).or_default();
            *latest = term.max(*latest);
        }
        driver.shard.set_resumable(true);
        let handoff = self.handoffs.remove(&group);
        let Some(handoff) =
            handoff.filter(|handoff| handoff.position == driver.leadership.previous_log_end)
        else {
            return Ok(());
        };

        let state = Handoff::decode(&handoff.shard)?;
        let mut ids = BTreeMap::new();
        for (client, mut moved) in handoff.clients.clone() {
            let id = driver.add_relayed_connection(env);
            ids.insert(moved.connection, id);
            moved.connection = id;
            driver.moved_connections.insert(client, moved);
        }
        // Discard the ordinary start command, which `start_after_move` replaces.
        driver.queued_commands.clear();
        let started = driver.run_batch_with(self.now_ms(env), |shard, now, log, _| {
            shard.start_after_move(now, &Name::from("/"), state, &ids, log)
        });
        env.report.increment("handoffs imported", 1);
        if let Some(Err(error)) = started {
            driver.moved_connections.clear();
            ensure(is_restarted || env.ledger.has_had_full_disk, || error)?;
        }
        Ok(())
    }
}
