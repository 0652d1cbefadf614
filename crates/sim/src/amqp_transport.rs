//! An AMQP connection: the client's codec, the broker's protocol session, and the bytes between
//! them, which arrive in pieces of random size. The broker is also called the *node*, and its
//! *shard* is the state machine that executes commands.

use std::sync::Arc;

use menzil_amqp::{Action, AmqpSession, Outgoing, SessionConfig};
use menzil_core::{Command, Effect};
use menzil_model::{ConnectionId, Name};

use crate::codec::Codec;
use crate::prng::Prng;

/// Work that the broker must do after reading from a connection.
#[derive(Debug)]
pub(crate) enum Task {
    /// Execute a command on the shard.
    Command(Command),
    /// Pass output to the session for sending.
    Send(Outgoing),
}

/// Both ends of an AMQP connection.
#[derive(Debug)]
pub(crate) struct AmqpTransport {
    pub(crate) client: Codec,
    session: AmqpSession,
    /// Bytes that the broker has sent and the client has not received yet.
    to_client: Vec<u8>,
    /// Whether to plant a bug that sends confirms without waiting for their commit.
    confirms_early: bool,
}

impl AmqpTransport {
    pub(crate) fn new(
        id: ConnectionId,
        now: u64,
        chunk_bytes: usize,
        confirms_early: bool,
    ) -> Self {
        let config = SessionConfig {
            chunk_bytes,
            // The handshake must not time out, however far the simulated clock advances.
            handshake_ms: 1 << 40,
            ..SessionConfig::default()
        };
        Self {
            client: Codec::new(),
            session: AmqpSession::new(Arc::new(config), id, now),
            to_client: Vec::new(),
            confirms_early,
        }
    }

    /// Passes a random number of the client's bytes to the broker's session.
    pub(crate) fn node_receive(&mut self, now: u64, prng: &mut Prng) -> Vec<Task> {
        let count = read_size(self.client.outgoing_bytes(), prng);
        let bytes = self.client.take_outgoing(count);
        let mut actions = Vec::new();
        let mut entropy = prng.clone();
        // Advance the main generator once, however many numbers the session takes from the clone.
        prng.next();
        let mut random = || u128::from(entropy.next()) << 64 | u128::from(entropy.next());
        self.session.receive(now, &bytes, &mut random, &mut actions);
        let mut tasks = Vec::new();
        // Every login is granted. The session pauses until it has the answer, so it is then called
        // with no new bytes to process the input that it has buffered.
        while !actions.is_empty() {
            for action in std::mem::take(&mut actions) {
                match action {
                    Action::Command(command) => tasks.push(Task::Command(command)),
                    Action::Send(outgoing) => tasks.push(Task::Send(outgoing)),
                    Action::Authenticate { .. } => {
                        let user = Ok(Name::from("guest"));
                        self.session.inbound.authenticated(now, user, &mut actions);
                        self.session.receive(now, &[], &mut random, &mut actions);
                    }
                    Action::Open { .. } => {
                        self.session.inbound.opened(now, Ok(()), &mut actions);
                        self.session.receive(now, &[], &mut random, &mut actions);
                    }
                    Action::Close { .. } => {}
                }
            }
        }
        self.session.inbound.check_invariants();
        tasks
    }

    pub(crate) fn send(&mut self, outgoing: Outgoing) {
        self.session.send(outgoing);
    }

    pub(crate) fn handle(&mut self, mut effect: Effect) {
        if let Effect::Channel {
            after,
            output: menzil_core::Output::Confirm { .. },
            ..
        } = &mut effect
            && self.confirms_early
        {
            // The confirm now waits for journal index 0, which needs no commit.
            *after = 0;
        }
        self.session.handle(effect);
    }

    /// Sends the output whose records are committed. Returns the flow-control credit, in bytes,
    /// that the sent deliveries give back to the shard.
    pub(crate) fn send_committed(&mut self, now: u64, committed: u64) -> u64 {
        self.session.committed(committed);
        let (bytes, credit) = self.session.poll_transmit(now);
        self.session.outbound.check_invariants();
        self.to_client.extend_from_slice(&bytes);
        credit
    }

    pub(crate) fn awaits_commit(&self) -> bool {
        self.session.outbound.waits_for().is_some()
    }

    pub(crate) fn has_node_output(&self) -> bool {
        !self.to_client.is_empty() || self.client.has_received()
    }

    /// Passes a random number of the broker's bytes to the client.
    pub(crate) fn transfer_to_client(&mut self, prng: &mut Prng) {
        let count = read_size(self.to_client.len(), prng);
        let bytes: Vec<u8> = self.to_client.drain(..count).collect();
        self.client.receive(&bytes);
    }

    /// Handles the closed socket. Returns the command that informs the shard.
    pub(crate) fn on_disconnect(&mut self) -> Option<Command> {
        self.session.inbound.disconnected()
    }
}

/// Picks how many of the available `bytes` one socket read returns.
fn read_size(bytes: usize, prng: &mut Prng) -> usize {
    let bytes_max = match prng.below(8) {
        0 => 1,
        1 => 20,
        2..=4 => 500,
        _ => 60_000,
    };
    (1 + prng.index(bytes_max)).min(bytes)
}
