//! The real MQTT session on a leader.
//!
//! The session's timers and generated client identifiers are not tested here, so its time and its
//! random numbers are always 0. A relay holds the client's socket on another node and resumes the
//! session on the next leader.
//!
//! On a leader, a *driver* executes commands on the *shard*, which is the state of one virtual
//! host. A *move* is a planned change of leader.

use std::sync::Arc;

use menzil_core::resume::{ClientId, Relay};
use menzil_core::{
    ClientInFlight, Command, Effect, ResumedSessionClient, SendBuffer, SessionRequest, Shard,
};
use menzil_model::{ConnectionId, Name};
use menzil_mqtt::{
    Action, Admission, Inbound, MqttConfig, MqttRelay, Outbound, Parameters, Sink, SuspendedState,
};

use crate::cluster::CheckResult;
use crate::cluster::driver::Driver;
use crate::cluster::resume::protocol::{ResumeSource, Session, SuspendedConnection};
use crate::cluster::world::Env;

pub(in crate::cluster::resume) struct LeaderSession {
    config: Arc<MqttConfig>,
    inbound: Inbound,
    outbound: Outbound,
    /// The encoded parameters of the CONNECT packet, from which the session is restored.
    encoded_parameters: Vec<u8>,
    /// Whether the shard records this client's progress, so that the client can be resumed.
    is_registered: bool,
    /// The client's packets in flight. After a crash, the new leader rebuilds the session from
    /// them. In a move, a client that was connected directly to the leader gets a relay, which
    /// starts from them.
    in_flight: Option<ClientInFlight>,
}

struct Actions(Vec<Action>);

impl Sink for Actions {
    fn action(&mut self, action: Action) {
        self.0.push(action);
    }
}

impl LeaderSession {
    pub(in crate::cluster::resume) fn new(connection: ConnectionId, env: &Env) -> Self {
        let config = Arc::new(MqttConfig {
            chunk_bytes: env.scenario.shard.chunk_bytes,
            ..MqttConfig::default()
        });
        Self {
            inbound: Inbound::new(Arc::clone(&config), connection, 0),
            outbound: Outbound::new(0),
            config,
            encoded_parameters: Vec::new(),
            is_registered: false,
            in_flight: None,
        }
    }

    /// Decodes input, and grants the login.
    fn decode(&mut self, bytes: &[u8]) -> Vec<Action> {
        let inbound = &mut self.inbound;
        let mut actions = Actions(Vec::new());
        inbound.receive(0, bytes, &mut || 0, &mut actions);
        if matches!(actions.0.last(), Some(Action::Authenticate(_))) {
            let parameters = inbound.parameters(&self.outbound);
            self.encoded_parameters = parameters.expect("a CONNECT").encode();
            let admission = Admission::Granted {
                user: Name::from("guest"),
                data: None,
            };
            inbound.authenticated(0, admission, &mut actions);
            // Continue with the input that the session buffered during authentication.
            inbound.receive(0, &[], &mut || 0, &mut actions);
        }
        inbound.check_invariants();
        actions.0
    }

    fn parameters(&self) -> Parameters {
        Parameters::decode(&self.encoded_parameters).expect("a ticket")
    }
}

impl Session for LeaderSession {
    fn new_relay(&self) -> Box<dyn Relay> {
        Box::new(MqttRelay::new(Arc::clone(&self.config)))
    }

    fn execute(
        &mut self,
        driver: &mut Driver,
        now_ms: u64,
        bytes: &[u8],
        client: Option<ClientId>,
        _: &mut Env,
    ) -> CheckResult<Option<u64>> {
        let actions = self.decode(bytes);
        let connection = self.inbound.connection();
        let leadership = Arc::clone(&driver.leadership);
        let mut registration_index = None;
        let mut awaited_index = None;
        driver.run_batch_with(now_ms, |shard, now, log, effects| {
            let next_index = leadership.appended() + 1;
            for action in actions {
                match action {
                    Action::Request(request) => {
                        let is_open_request = matches!(request, SessionRequest::Open(_));
                        shard.execute(
                            now,
                            Command::Session {
                                connection,
                                request,
                            },
                            log,
                            effects,
                        );
                        if is_open_request && let Some(client) = client {
                            registration_index = shard.register_client(connection, client, log);
                            self.is_registered = registration_index.is_some();
                        }
                    }
                    Action::Publish(publish) if self.is_registered => {
                        let publish = publish.borrowed();
                        shard.publish_topic_with_progress(
                            now, connection, next_index, &publish, log, effects,
                        );
                        awaited_index = Some(next_index);
                    }
                    Action::Publish(publish) => {
                        shard.publish_topic(now, connection, &publish.borrowed(), log, effects);
                    }
                    Action::Send(outgoing) => self.outbound.send(outgoing),
                    _ => {}
                }
            }
        });
        // The acknowledgements wait for this index, so the log must reach it even if the publishes
        // stored nothing.
        if let Some(index) = awaited_index {
            leadership.begin_proposal().request_commit_through(index);
        }
        Ok(registration_index)
    }

    fn handle(&mut self, effect: Effect) -> CheckResult {
        self.outbound.handle(effect);
        Ok(())
    }

    fn transmit(&mut self, committed: u64) -> (Vec<u8>, u64) {
        let mut buffer = SendBuffer::default();
        let mut bytes = Vec::new();
        self.outbound.committed(committed);
        self.outbound.flush();
        self.outbound.check_invariants();
        self.outbound.hand_over(&mut buffer);
        let mut credit = self.outbound.take_credit();
        while buffer.pending_bytes() > 0 {
            let mut slices = Vec::new();
            let before = bytes.len();
            buffer.transmit(&mut slices);
            for slice in &slices {
                bytes.extend_from_slice(slice);
            }
            credit += buffer.advance(bytes.len() - before);
        }
        (bytes, credit)
    }

    fn can_suspend(&self) -> bool {
        self.inbound.can_suspend()
    }

    fn save_connection_state(&mut self, shard: &Shard) {
        self.in_flight = shard.describe_session_client(self.inbound.connection());
    }

    fn suspend(&mut self, _: u64) -> Option<SuspendedConnection> {
        let (state, input) = self.inbound.suspend(0, &mut self.outbound)?;
        let config = Arc::clone(&self.config);
        let parameters = self.parameters();
        let relay = |in_flight| -> Box<dyn Relay> {
            Box::new(MqttRelay::after_move(
                config,
                &parameters,
                &state,
                in_flight,
            ))
        };
        Some(SuspendedConnection {
            state: state.encode(),
            input,
            relay: self.in_flight.take().map(relay),
        })
    }

    fn restore(&mut self, connection: ConnectionId, source: ResumeSource<'_>) {
        let (ResumeSource::Move(state) | ResumeSource::Crash(state)) = source;
        let parameters = self.parameters();
        let state = SuspendedState::decode(state).expect("a state");
        self.outbound = Outbound::restore(&self.config, &parameters, &state, 0);
        self.inbound = Inbound::restore(
            Arc::clone(&self.config),
            connection,
            Name::from("guest"),
            &parameters,
            &state,
            0,
        );
        self.is_registered = true;
        self.in_flight = matches!(source, ResumeSource::Crash(_)).then_some(state.in_flight);
    }

    fn rebuild(&mut self, driver: &mut Driver, now_ms: u64, client: ClientId) -> CheckResult {
        let in_flight = self.in_flight.take().expect("a restored session");
        let resumed = ResumedSessionClient {
            client_id: self.inbound.client_id(),
            user: Name::from("guest"),
            rights: None,
            in_flight: &in_flight,
        };
        let resumed = driver.run_batch_with(now_ms, |shard, now, log, effects| {
            shard.resume_session_client(
                now,
                self.inbound.connection(),
                client,
                resumed,
                log,
                effects,
            )
        });
        Ok(resumed.unwrap_or(Ok(()))?)
    }
}
