//! Planned changes of leader: the export of a shard and its connections, and their import.

use std::collections::BTreeMap;
use std::rc::Rc;

use menzil_amqp::{AmqpRelay, SessionConfig, SuspendedSession};
use menzil_cluster::{ClosedLog, GroupId, LogPosition, NodeId};
use menzil_core::resume::{ClientId, ClientState, Relay as _, RelayOutput};
use menzil_core::{Export, Handoff};
use menzil_model::{ConnectionId, Name};

use super::connection::Connection;
use crate::cluster::driver::Driver;
use crate::cluster::host::Host;
use crate::cluster::world::{Env, STEP_MS, World};
use crate::cluster::{CheckResult, ensure};

/// A move on the old leader. Its connections execute no input meanwhile.
pub(in crate::cluster) struct Move {
    successor: NodeId,
    exported: Option<Box<Exported>>,
}

struct Exported {
    export: Export,
    log: ClosedLog,
    /// The channels of the leader's own clients.
    direct: BTreeMap<ConnectionId, ClientState>,
}

/// A handoff that waits for a promotion.
pub(in crate::cluster) struct StoredHandoff {
    position: LogPosition,
    shard: Vec<u8>,
    clients: BTreeMap<ClientId, MovedClient>,
}

#[derive(Clone)]
pub(in crate::cluster) struct MovedClient {
    pub(super) connection: ConnectionId,
    pub(super) session: Vec<u8>,
    pub(super) input: Vec<u8>,
}

impl Move {
    pub(in crate::cluster) fn to(successor: NodeId) -> Self {
        Self {
            successor,
            exported: None,
        }
    }
}

impl World {
    /// Takes the next step of some moves.
    pub(in crate::cluster) fn run_moves(&mut self) -> CheckResult {
        let serving = self.hosts.values().filter(|one| one.is_serving(&self.env));
        let moving: Vec<(NodeId, GroupId, bool)> = serving
            .flat_map(|host| {
                host.drivers.iter().filter_map(|(group, driver)| {
                    Some((
                        host.id,
                        *group,
                        driver.planned_move.as_ref()?.exported.is_some(),
                    ))
                })
            })
            .collect();
        for (node, group, is_exported) in moving {
            match (self.env.prng.one_in(2), is_exported) {
                (true, false) => self.export(node, group)?,
                (true, true) => self.hand_over(node, group)?,
                (false, _) => {}
            }
        }
        Ok(())
    }

    fn export(&mut self, node: NodeId, group: GroupId) -> CheckResult {
        let host = self.hosts.get_mut(&node).expect("it runs");
        let now_ms = host.now_ms(&self.env);
        let driver = host.drivers.get_mut(&group).expect("it leads");
        if !host.engine.confirm_transfer(&driver.leadership) {
            host.engine.cancel_transfer(&driver.leadership);
            driver.planned_move = None;
            return Ok(());
        }
        let mut quiesced = Vec::new();
        for one in connections_of(&mut self.resuming, group, driver) {
            one.served.take_effects(driver)?;
            let is_ready = one.served.session.inbound.can_suspend() && one.served.resume.is_none();
            if is_ready && (one.ticket.is_some() || one.relay.is_none()) && !self.env.prng.one_in(8)
            {
                quiesced.push((one.served.connection, one.relay.is_none().then_some(one.id)));
            }
        }
        let exported = driver.batch_with(now_ms, |shard, _, log, _| {
            let (mut ids, mut direct) = (Vec::new(), BTreeMap::new());
            for (id, new_client) in quiesced {
                if shard.move_obstacle(id).is_none()
                    && new_client.is_none_or(|one| shard.register_client(id, one, log).is_some())
                {
                    let state = new_client.and_then(|_| shard.describe_client(id));
                    direct.extend(state.map(|state| (id, state)));
                    ids.push(id);
                }
            }
            shard.record_undelivered(log);
            (shard.export(&ids, log), direct)
        });
        driver.is_exported = true;
        match exported.zip(host.engine.close_log(&driver.leadership)) {
            Some(((export, direct), log)) => {
                let planned = driver.planned_move.as_mut().expect("a move");
                planned.exported = Some(Box::new(Exported {
                    export,
                    log,
                    direct,
                }));
            }
            None => driver.planned_move = None,
        }
        (self.env).note(format_args!("node {node} exports {group:?}"));
        Ok(())
    }

    /// Once the log is committed: suspends the connections, and transfers the leadership.
    fn hand_over(&mut self, node: NodeId, group: GroupId) -> CheckResult {
        let host = self.hosts.get_mut(&node).expect("it runs");
        let driver = host.drivers.get_mut(&group).expect("it leads");
        let (planned, committed) = (&mut driver.planned_move, driver.leadership.committed());
        let planned = planned.as_mut().expect("a move");
        let Some(exported) = planned
            .exported
            .take_if(|one| one.log.last_fact <= committed)
        else {
            return Ok(());
        };
        let (successor, leadership) = (planned.successor, driver.leadership.clone());
        driver.planned_move = None;
        let (ids, mut clients) = (exported.export.connections(), BTreeMap::new());
        for one in connections_of(&mut self.resuming, group, driver) {
            if ids.contains(&one.served.connection) {
                let state = exported.direct.get(&one.served.connection);
                clients.insert(one.id, one.suspend(driver, state, &self.env)?);
            }
        }
        let (unread, mut repairs) = (exported.export.unread(), 0);
        let read = self.read_messages(node, group, unread, &mut repairs)?;
        let handoff = Rc::new(StoredHandoff {
            position: exported.log.position,
            shard: (exported.export).encode(read.ok_or("a handoff's messages are unreadable")?)?,
            clients,
        });
        let is_sent = self.env.network.connects(node, successor) && !self.env.prng.one_in(8);
        if let Some(host) = self.hosts.get_mut(&successor).filter(|_| is_sent) {
            host.handoffs.insert(group, Rc::clone(&handoff));
        }
        let host = self.hosts.get_mut(&node).expect("it runs");
        host.handoffs.insert(group, handoff);
        if is_sent || self.env.prng.one_in(2) {
            host.engine.complete_transfer(&leadership);
        } else {
            host.engine.cancel_transfer(&leadership);
        }
        (self.env).note(format_args!("node {node} hands {group:?} over: {is_sent}"));
        Ok(())
    }
}

fn connections_of<'a>(
    clients: &'a mut [super::ResumingClient],
    group: GroupId,
    driver: &Driver,
) -> impl Iterator<Item = &'a mut Connection> + use<'a> {
    let term = driver.leadership.term;
    let all = clients.iter_mut().filter_map(|one| one.connection.as_mut());
    all.filter(move |one| one.group == group && one.served.term == term)
}

impl Connection {
    /// `direct` is the state of a client of the leader's own node, which now gets a relay.
    fn suspend(
        &mut self,
        driver: &mut Driver,
        direct: Option<&ClientState>,
        env: &Env,
    ) -> CheckResult<MovedClient> {
        let served = &mut self.served;
        served.take_effects(driver)?;
        served.release(driver);
        let captured = SuspendedSession::capture(&served.session.inbound, &served.session.outbound);
        let (session, mut input) = captured.ok_or("a quiesced session cannot be suspended")?;
        input.append(&mut served.input);
        self.is_moved = true;
        if let Some(state) = direct {
            let ticket = SuspendedSession::without_channels(&served.session.inbound);
            let (now_ms, mut out) = (env.step * STEP_MS, RelayOutput::default());
            let mut relay =
                AmqpRelay::after_move(&SessionConfig::default(), &session, state, now_ms);
            out.to_client = std::mem::take(&mut served.output);
            relay.on_client_input(now_ms, &std::mem::take(&mut input), &mut out);
            (self.relay, self.ticket) = (Some(relay), ticket.map(|one| one.encode()));
            self.application.note_late_relay();
            self.send(out);
        }
        Ok(MovedClient {
            connection: self.served.connection,
            session: session.encode(),
            input,
        })
    }
}

impl Host {
    /// Makes a new leader keep records, and starts it from a handoff for exactly its log, if any.
    pub(in crate::cluster) fn prepare_resumption(
        &mut self,
        driver: &mut Driver,
        env: &mut Env,
    ) -> CheckResult {
        let (group, term) = (driver.leadership.group, driver.leadership.term);
        let latest = env.ledger.terms.entry(group).or_default();
        *latest = term.max(*latest);
        let is_restarted = self.has_had_leader.insert(group);
        if is_restarted {
            let latest = env.ledger.restart_terms.entry(group).or_default();
            *latest = term.max(*latest);
        }
        driver.shard.set_resumable(true);
        let handoff = self.handoffs.remove(&group);
        let Some(handoff) = handoff.filter(|one| one.position == driver.leadership.follows) else {
            return Ok(());
        };
        let (state, mut ids) = (Handoff::decode(&handoff.shard)?, BTreeMap::new());
        for (client, mut moved) in handoff.clients.clone() {
            let id = driver.add_relayed(env);
            ids.insert(std::mem::replace(&mut moved.connection, id), id);
            driver.moved.insert(client, moved);
        }
        driver.queued.clear();
        let started = driver.batch_with(self.now_ms(env), |shard, now, log, _| {
            shard.start_after_move(now, &Name::from("/"), state, &ids, log)
        });
        env.report.note("handoffs imported", 1);
        if let Some(Err(why)) = started {
            driver.moved.clear();
            ensure(is_restarted || env.ledger.has_had_full_disk, || why)?;
        }
        Ok(())
    }
}
