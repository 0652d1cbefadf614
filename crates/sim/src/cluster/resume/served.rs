//! A connection's task on one leader, with the bytes and progress on their way to and from it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use menzil_amqp::{Action, AmqpSession, SessionConfig, SuspendedSession};
use menzil_cluster::NodeId;
use menzil_core::resume::{ClientId, ClientState, Progress};
use menzil_core::{Command, Effect, Effects, Log, Output, Reply, Request, Shard};
use menzil_model::{ConnectionId, Name};

use super::channel::DeliveryId;
use super::ledger::number_of;
use crate::body::MessageNumber;
use crate::cluster::driver::{Driver, Input};
use crate::cluster::world::Env;
use crate::cluster::{CheckResult, ensure};
use crate::prng::Prng;

pub(super) struct Served {
    pub(super) node: NodeId,
    pub(super) term: u64,
    pub(super) connection: ConnectionId,
    pub(super) session: AmqpSession,
    pub(super) input: Vec<u8>,
    pub(super) output: Vec<u8>,
    pub(super) progress: VecDeque<Progress>,
    /// The ticket of a connection that has a record.
    pub(super) ticket: Option<Vec<u8>>,
    /// After a crash: what the leader has yet to rebuild.
    pub(super) resume: Option<ClientState>,
    /// The index of the client's record, for which all output waits.
    record: u64,
    /// The messages that the leader has delivered and that are not settled, by channel and tag.
    pub(super) unsettled: BTreeMap<(u16, u64), MessageNumber>,
}

/// Who is connected, and what it has settled.
#[derive(Clone, Copy)]
pub(super) struct Peer<'a> {
    /// `None` for a client of the leader's own node.
    pub(super) id: Option<ClientId>,
    pub(super) settled: &'a BTreeSet<DeliveryId>,
}

impl Served {
    /// `connection` must have been added to the driver.
    pub(super) fn new(
        (node, term): (NodeId, u64),
        connection: ConnectionId,
        suspended: Option<&SuspendedSession>,
        env: &Env,
    ) -> Self {
        let config = Arc::new(SessionConfig {
            chunk_bytes: env.scenario.shard.chunk_bytes,
            ..SessionConfig::default()
        });
        Self {
            node,
            term,
            connection,
            session: match suspended {
                None => AmqpSession::new(config, connection, 0),
                Some(suspended) => AmqpSession {
                    inbound: suspended.inbound(config, connection, 0),
                    outbound: suspended.outbound(0),
                },
            },
            input: Vec::new(),
            output: Vec::new(),
            progress: VecDeque::new(),
            ticket: None,
            resume: None,
            record: 0,
            unsettled: BTreeMap::new(),
        }
    }

    pub(super) fn run(
        &mut self,
        (driver, now_ms): (&mut Driver, u64),
        peer: Peer<'_>,
        env: &mut Env,
    ) -> CheckResult {
        self.take_effects(driver)?;
        if driver.planned_move.is_none() && !driver.leadership.is_over() {
            if let Some((state, id)) = self.resume.take().zip(peer.id) {
                self.rebuild((driver, now_ms), id, &state)?;
            } else if driver.shard.parked_bytes(self.connection).is_none() {
                let bytes = take_some(&mut self.input, &mut env.prng);
                self.execute((driver, now_ms), &bytes, peer, &mut env.prng)?;
            }
        }
        self.release(driver);
        self.session.inbound.check_invariants();
        self.session.outbound.check_invariants();
        Ok(())
    }

    fn rebuild(
        &mut self,
        (driver, now_ms): (&mut Driver, u64),
        id: ClientId,
        state: &ClientState,
    ) -> CheckResult {
        let (connection, login) = (self.connection, (Name::from("guest"), true));
        let resumed = driver.batch_with(now_ms, |shard, now, log, effects| {
            shard.resume_client(now, (connection, id), login, state, log, effects)
        });
        resumed.unwrap_or(Ok(()))?;
        give_credit(driver, connection, u64::MAX);
        self.take_effects(driver)
    }

    fn execute(
        &mut self,
        (driver, now_ms): (&mut Driver, u64),
        bytes: &[u8],
        peer: Peer<'_>,
        prng: &mut Prng,
    ) -> CheckResult {
        let (inbound, mut actions) = (&mut self.session.inbound, Vec::new());
        let entropy = &mut || u128::from(prng.next());
        inbound.receive(0, bytes, entropy, &mut actions);
        while let Some(question) =
            actions.pop_if(|last| matches!(last, Action::Authenticate { .. } | Action::Open { .. }))
        {
            match question {
                Action::Open { .. } => inbound.opened(0, Ok(()), &mut actions),
                _ => inbound.authenticated(0, Ok(Name::from("guest")), &mut actions),
            }
            inbound.receive(0, &[], entropy, &mut actions);
        }
        let (mut commands, mut sends) = (Vec::new(), Vec::new());
        for action in actions {
            match action {
                Action::Command(command) => commands.push(command),
                Action::Send(outgoing) => sends.push(outgoing),
                _ => {}
            }
        }
        (commands.iter()).try_for_each(|command| self.check_settlement(command, peer.settled))?;
        if !commands.is_empty() {
            let record = driver.batch_with(now_ms, |shard, now, log, effects| {
                let each = commands.into_iter();
                let records = each.map(|one| execute(shard, now, (one, peer.id), log, effects));
                records.flatten().max()
            });
            if let Some(index) = record.flatten() {
                let ticket = SuspendedSession::without_channels(&self.session.inbound);
                (self.record, self.ticket) = (index, ticket.map(|one| one.encode()));
            }
        }
        self.take_effects(driver)?;
        sends.into_iter().for_each(|one| self.session.send(one));
        Ok(())
    }

    /// Checks that the client meant to settle the messages that the shard is about to settle.
    fn check_settlement(
        &mut self,
        command: &Command,
        settled: &BTreeSet<DeliveryId>,
    ) -> CheckResult {
        let Command::Request {
            channel,
            request:
                Request::Ack {
                    delivery_tag,
                    multiple,
                }
                | Request::Reject {
                    delivery_tag,
                    multiple,
                    ..
                },
        } = command
        else {
            return Ok(());
        };
        let (channel, tag) = (channel.channel.number(), delivery_tag.0);
        let first = if *multiple { 0 } else { tag };
        let last = if tag == 0 { u64::MAX } else { tag };
        let covered = self.unsettled.range((channel, first)..=(channel, last));
        for (covered, number) in covered.map(|(key, n)| (key.1, *n)).collect::<Vec<_>>() {
            self.unsettled.remove(&(channel, covered));
            ensure(settled.contains(&(channel, covered, number)), || {
                format!("tag {tag} settles another message: {number}, with tag {covered}")
            })?;
        }
        Ok(())
    }

    pub(super) fn take_effects(&mut self, driver: &mut Driver) -> CheckResult {
        let effects = driver.outputs.get_mut(&self.connection);
        for (_, effect) in effects.map(std::mem::take).unwrap_or_default() {
            if let Effect::Channel { to, output, .. } = &effect {
                let channel = to.channel.number();
                match output {
                    Output::Deliver {
                        delivery_tag,
                        message,
                        ..
                    }
                    | Output::GetOk {
                        delivery_tag,
                        message,
                        ..
                    } if !message
                        .routing_key()
                        .starts_with(menzil_core::DIRECT_REPLY_TO) =>
                    {
                        (self.unsettled).insert((channel, delivery_tag.0), number_of(message)?);
                    }
                    Output::Reply(Reply::ChannelOpened) => {
                        self.unsettled.retain(|key, _| key.0 != channel);
                    }
                    _ => {}
                }
            }
            self.session.handle(effect);
        }
        Ok(())
    }

    /// Sends the output and the progress that are committed.
    pub(super) fn release(&mut self, driver: &mut Driver) {
        let committed = driver.leadership.committed();
        if committed < self.record {
            return;
        }
        self.session.committed(committed);
        let (bytes, credit) = self.session.poll_transmit(0);
        self.output.extend(bytes);
        if credit > 0 {
            give_credit(driver, self.connection, credit);
        }
        while let Some(reports) = driver.reports.get_mut(&self.connection)
            && let Some((_, progress)) = reports.pop_front_if(|(after, _)| *after <= committed)
        {
            self.progress.push_back(progress);
        }
    }
}

/// Executes a command as the server does. Returns the index of a new record of the client.
fn execute(
    shard: &mut Shard,
    now: u64,
    (command, client): (Command, Option<ClientId>),
    log: &mut dyn Log,
    effects: &mut dyn Effects,
) -> Option<u64> {
    match command {
        Command::Request {
            channel,
            request: Request::Publish(publish),
        } => shard.publish_in_place(now, channel, &publish.borrowed(), log, effects),
        Command::Request {
            channel,
            request:
                Request::Ack {
                    delivery_tag,
                    multiple: false,
                },
        } => shard.acknowledge_each(now, channel, &[delivery_tag], log, effects),
        Command::ConnectionOpened { connection, .. } => {
            shard.execute(now, command, log, effects);
            return shard.register_client(connection, client?, log);
        }
        _ => shard.execute(now, command, log, effects),
    }
    None
}

pub(super) fn give_credit(driver: &mut Driver, connection: ConnectionId, bytes: u64) {
    (driver.queued).push(Input::Command(Command::Drained { connection, bytes }));
}

/// Removes and returns the start of a byte stream: often all of it.
pub(super) fn take_some(stream: &mut Vec<u8>, prng: &mut Prng) -> Vec<u8> {
    if prng.one_in(2) {
        return std::mem::take(stream);
    }
    stream.drain(..prng.index(stream.len() + 1)).collect()
}
