//! The real AMQP 0-9-1 session on a leader, with a check of what each acknowledgement settles.
//!
//! The session's timers are not tested here, so it is always given the time 0. A relay holds the
//! client's socket on another node and resumes the session on the next leader.
//!
//! On a leader, a *driver* executes commands on the *shard*, which is the state of one virtual
//! host. A *move* is a planned change of leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_amqp::{Action, AmqpRelay, AmqpSession, Outgoing, SessionConfig, SuspendedSession};
use menzil_core::resume::{ClientId, ClientState, Relay, ResumedClient};
use menzil_core::{Command, DIRECT_REPLY_TO, Effect, Effects, Log, Output, Reply, Request, Shard};
use menzil_model::wire::Reader;
use menzil_model::{ConnectionId, Name};

use crate::body::MessageNumber;
use crate::cluster::driver::Driver;
use crate::cluster::resume::ledger::{Ledger, message_number};
use crate::cluster::resume::protocol::{ResumeSource, Session, SuspendedConnection};
use crate::cluster::world::Env;
use crate::cluster::{CheckResult, ensure};

pub(in crate::cluster::resume) struct LeaderSession {
    config: Arc<SessionConfig>,
    connection: ConnectionId,
    session: AmqpSession,
    /// Output that the session produced without the shard. It is sent after the shard's output for
    /// the same batch of input.
    pending_output: Vec<Outgoing>,
    /// The encoded result of the handshake, from which the session is restored after a crash.
    handshake_state: Vec<u8>,
    /// The client's channels and consumers. After a crash, the new leader rebuilds them from this
    /// state. In a move, a client that was connected directly to the leader gets a relay, which
    /// starts from this state.
    state: Option<ClientState>,
    /// The messages that the leader has delivered and that are not settled, by channel and tag.
    unsettled: BTreeMap<(u16, u64), MessageNumber>,
}

impl LeaderSession {
    pub(in crate::cluster::resume) fn new(connection: ConnectionId, env: &Env) -> Self {
        let config = Arc::new(SessionConfig {
            chunk_bytes: env.scenario.shard.chunk_bytes,
            ..SessionConfig::default()
        });
        Self {
            session: AmqpSession::new(Arc::clone(&config), connection, 0),
            config,
            connection,
            pending_output: Vec::new(),
            handshake_state: Vec::new(),
            state: None,
            unsettled: BTreeMap::new(),
        }
    }

    /// Decodes input, and grants the login.
    fn decode(&mut self, bytes: &[u8], env: &mut Env) -> Vec<Action> {
        let inbound = &mut self.session.inbound;
        let mut actions = Vec::new();
        let entropy = &mut || u128::from(env.prng.next());
        inbound.receive(0, bytes, entropy, &mut actions);
        while let Some(action) =
            actions.pop_if(|last| matches!(last, Action::Authenticate { .. } | Action::Open { .. }))
        {
            if let Action::Open { .. } = action {
                inbound.opened(0, Ok(()), &mut actions);
                let handshake_state = SuspendedSession::without_channels(inbound);
                self.handshake_state = handshake_state.expect("an open connection").encode();
            } else {
                inbound.authenticated(0, Ok(Name::from("guest")), &mut actions);
            }
            // Continue with the input that the session buffered while it waited for the answer.
            inbound.receive(0, &[], entropy, &mut actions);
        }
        inbound.check_invariants();
        actions
    }

    /// Checks that the client meant to settle the messages that the shard is about to settle.
    fn check_settlement(&mut self, command: &Command, ledger: &Ledger) -> CheckResult {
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
        let channel = channel.channel.number();
        let tag = delivery_tag.0;
        let first = if *multiple { 0 } else { tag };
        // Tag 0 stands for all unsettled deliveries.
        let last = if tag == 0 { u64::MAX } else { tag };
        let deliveries: Vec<_> = self
            .unsettled
            .range((channel, first)..=(channel, last))
            .map(|((_, tag), number)| (*tag, *number))
            .collect();
        for (covered_tag, number) in deliveries {
            self.unsettled.remove(&(channel, covered_tag));
            ensure(
                ledger.settled.contains(&(channel, covered_tag, number)),
                || format!("tag {tag} settles another message: {number}, with tag {covered_tag}"),
            )?;
        }
        Ok(())
    }
}

impl Session for LeaderSession {
    fn new_relay(&self) -> Box<dyn Relay> {
        Box::new(AmqpRelay::new(&self.config, 0))
    }

    fn execute(
        &mut self,
        driver: &mut Driver,
        now_ms: u64,
        bytes: &[u8],
        client: Option<ClientId>,
        env: &mut Env,
    ) -> CheckResult<Option<u64>> {
        let mut commands = Vec::new();
        for action in self.decode(bytes, env) {
            match action {
                Action::Command(command) => {
                    self.check_settlement(&command, &env.ledger)?;
                    commands.push(command);
                }
                Action::Send(outgoing) => self.pending_output.push(outgoing),
                _ => {}
            }
        }
        let registration_index = driver.run_batch_with(now_ms, |shard, now, log, effects| {
            commands
                .into_iter()
                .filter_map(|command| execute(shard, now, command, client, log, effects))
                .max()
        });
        Ok(registration_index.flatten())
    }

    fn handle(&mut self, effect: Effect) -> CheckResult {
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
                } if !message.routing_key().starts_with(DIRECT_REPLY_TO) => {
                    self.unsettled
                        .insert((channel, delivery_tag.0), message_number(message)?);
                }
                Output::Reply(Reply::ChannelOpened) => {
                    self.unsettled.retain(|(number, _), _| *number != channel);
                }
                _ => {}
            }
        }
        self.session.handle(effect);
        Ok(())
    }

    fn transmit(&mut self, committed: u64) -> (Vec<u8>, u64) {
        for outgoing in self.pending_output.drain(..) {
            self.session.send(outgoing);
        }
        self.session.committed(committed);
        self.session.outbound.check_invariants();
        self.session.poll_transmit(0)
    }

    fn can_suspend(&self) -> bool {
        self.session.inbound.can_suspend()
    }

    fn save_connection_state(&mut self, shard: &Shard) {
        self.state = shard.describe_client(self.connection);
    }

    fn suspend(&mut self, now_ms: u64) -> Option<SuspendedConnection> {
        let AmqpSession { inbound, outbound } = &self.session;
        let (session, input) = SuspendedSession::capture(inbound, outbound)?;
        let relay = |state| -> Box<dyn Relay> {
            Box::new(AmqpRelay::after_move(
                &self.config,
                &session,
                &state,
                now_ms,
            ))
        };
        Some(SuspendedConnection {
            state: session.encode(),
            input,
            relay: self.state.take().map(relay),
        })
    }

    fn restore(&mut self, connection: ConnectionId, source: ResumeSource<'_>) {
        let session = match source {
            ResumeSource::Move(state) => SuspendedSession::decode(state).expect("a session"),
            ResumeSource::Crash(state) => {
                let mut session =
                    SuspendedSession::decode(&self.handshake_state).expect("a ticket");
                let state = ClientState::decode(&mut Reader::new(state)).expect("a state");
                session.add_channels(&state);
                self.state = Some(state);
                self.unsettled.clear();
                session
            }
        };
        self.connection = connection;
        self.pending_output.clear();
        self.session = AmqpSession {
            inbound: session.restore_inbound(Arc::clone(&self.config), connection, 0),
            outbound: session.restore_outbound(0),
        };
    }

    fn rebuild(&mut self, driver: &mut Driver, now_ms: u64, client: ClientId) -> CheckResult {
        let state = self.state.take().expect("a restored session");
        let restored = ResumedClient {
            user: Name::from("guest"),
            cancel_notify: true,
            state: &state,
        };
        let resumed = driver.run_batch_with(now_ms, |shard, now, log, effects| {
            shard.resume_client(now, self.connection, client, restored, log, effects)
        });
        Ok(resumed.unwrap_or(Ok(()))?)
    }
}

/// Executes a command through the same fast paths as the server. If the command registers a
/// resumable client, it returns the log index of that registration.
fn execute(
    shard: &mut Shard,
    now: u64,
    command: Command,
    client: Option<ClientId>,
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
