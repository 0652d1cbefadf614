//! A simulated connection between a client and the node. It carries either AMQP frames, or commands
//! and effects directly.
//!
//! A *shard* is the state of one virtual host. *Commands* are the shard's input, and *effects* are
//! its output.

use std::collections::VecDeque;

use menzil_amqp::Outgoing;
use menzil_core::{ChannelKey, Command, Effect};
use menzil_model::{ChannelId, ConnectionId, Name};

use crate::amqp_transport::{AmqpTransport, Task};
use crate::message::{ClientMessage, ServerMessage};
use crate::outbox::Outbox;
use crate::prng::Prng;

/// One client connection and its transport.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) id: ConnectionId,
    transport: Transport,
    /// The bytes of deliveries sent since the last `Command::Drained`, which returns them to the
    /// shard as flow-control credit.
    pub(crate) drained_bytes: u64,
}

#[derive(Debug)]
enum Transport {
    Direct(Direct),
    Amqp(Box<AmqpTransport>),
}

/// A transport that passes commands and effects without encoding them.
#[derive(Debug)]
struct Direct {
    id: ConnectionId,
    to_node: VecDeque<ClientMessage>,
    outbox: Outbox,
    to_client: VecDeque<ServerMessage>,
    /// Whether `Command::ConnectionOpened` was issued.
    is_open: bool,
}

impl Link {
    /// Creates a connection that passes commands and effects directly. `confirms_early` plants a
    /// bug that sends confirms before their commit.
    pub(crate) fn direct(id: ConnectionId, confirms_early: bool) -> Self {
        let mut outbox = Outbox::default();
        outbox.confirms_early = confirms_early;
        let direct = Direct {
            id,
            to_node: VecDeque::new(),
            outbox,
            to_client: VecDeque::new(),
            is_open: false,
        };
        Self {
            id,
            transport: Transport::Direct(direct),
            drained_bytes: 0,
        }
    }

    /// Creates a connection that uses AMQP.
    pub(crate) fn amqp(amqp: AmqpTransport, id: ConnectionId) -> Self {
        Self {
            id,
            transport: Transport::Amqp(Box::new(amqp)),
            drained_bytes: 0,
        }
    }

    /// Queues a message from the client to the node.
    pub(crate) fn client_send(&mut self, message: ClientMessage) {
        match &mut self.transport {
            Transport::Direct(direct) => direct.to_node.push_back(message),
            Transport::Amqp(amqp) => amqp.client.send(message),
        }
    }

    pub(crate) fn has_client_output(&self) -> bool {
        match &self.transport {
            Transport::Direct(direct) => !direct.to_node.is_empty() || !direct.is_open,
            Transport::Amqp(amqp) => amqp.client.has_client_output(),
        }
    }

    pub(crate) fn has_node_output(&self) -> bool {
        match &self.transport {
            Transport::Direct(direct) => !direct.to_client.is_empty(),
            Transport::Amqp(amqp) => amqp.has_node_output(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        let awaits_commit = match &self.transport {
            Transport::Direct(direct) => !direct.outbox.is_empty(),
            Transport::Amqp(amqp) => amqp.awaits_commit(),
        };
        !self.has_client_output() && !self.has_node_output() && !awaits_commit
    }

    /// Passes a random amount of the client's output to the node, as one socket read.
    pub(crate) fn node_receive(&mut self, now: u64, prng: &mut Prng) -> Vec<Task> {
        match &mut self.transport {
            Transport::Direct(direct) => direct.node_receive(prng),
            Transport::Amqp(amqp) => amqp.node_receive(now, prng),
        }
    }

    /// Queues an effect of the shard for the client.
    pub(crate) fn handle(&mut self, effect: Effect) {
        match &mut self.transport {
            Transport::Direct(direct) => direct.outbox.handle(effect),
            Transport::Amqp(amqp) => amqp.handle(effect),
        }
    }

    /// Queues output of the protocol session for the client.
    pub(crate) fn send(&mut self, outgoing: Outgoing) {
        if let Transport::Amqp(amqp) = &mut self.transport {
            amqp.send(outgoing);
        }
    }

    /// Sends the output whose records are committed.
    pub(crate) fn send_committed(&mut self, now: u64, committed: u64) {
        self.drained_bytes += match &mut self.transport {
            Transport::Direct(direct) => direct
                .outbox
                .release_committed(committed, &mut direct.to_client),
            Transport::Amqp(amqp) => amqp.send_committed(now, committed),
        };
    }

    /// Passes a random amount of the node's output to the client.
    pub(crate) fn transfer_to_client(&mut self, prng: &mut Prng) {
        if let Transport::Amqp(amqp) = &mut self.transport {
            amqp.transfer_to_client(prng);
        }
    }

    /// Returns the next message that the client has received.
    pub(crate) fn client_receive(&mut self) -> Option<ServerMessage> {
        match &mut self.transport {
            Transport::Direct(direct) => direct.to_client.pop_front(),
            Transport::Amqp(amqp) => amqp.client.next_message(),
        }
    }

    /// Returns the node's first protocol violation, if any.
    pub(crate) fn failure(&self) -> Option<&str> {
        match &self.transport {
            Transport::Direct(_) => None,
            Transport::Amqp(amqp) => amqp.client.failure(),
        }
    }

    /// Handles the loss of the connection. Returns the command that informs the shard.
    pub(crate) fn on_disconnect(&mut self) -> Option<Command> {
        match &mut self.transport {
            Transport::Direct(direct) => direct.is_open.then_some(Command::ConnectionClosed {
                connection: self.id,
            }),
            Transport::Amqp(amqp) => amqp.on_disconnect(),
        }
    }
}

impl Direct {
    fn node_receive(&mut self, prng: &mut Prng) -> Vec<Task> {
        let mut commands = Vec::new();
        if !self.is_open {
            self.is_open = true;
            commands.push(Command::ConnectionOpened {
                connection: self.id,
                user: Name::from("guest"),
                cancel_notify: true,
            });
        }
        let count = 1 + prng.index(self.to_node.len().min(12));
        let outgoing: Vec<ClientMessage> = self
            .to_node
            .drain(..count.min(self.to_node.len()))
            .collect();
        commands.extend(outgoing.into_iter().map(|message| self.to_command(message)));
        commands.into_iter().map(Task::Command).collect()
    }

    fn channel_key(&self, channel: u16) -> ChannelKey {
        ChannelKey {
            connection: self.id,
            channel: ChannelId::new(channel).expect("clients number channels from 1"),
        }
    }

    fn to_command(&self, message: ClientMessage) -> Command {
        match message {
            ClientMessage::OpenChannel(channel) => {
                Command::ChannelOpened(self.channel_key(channel))
            }
            ClientMessage::CloseChannel(channel) => {
                Command::ChannelClosed(self.channel_key(channel))
            }
            ClientMessage::Request(channel, request) => Command::Request {
                channel: self.channel_key(channel),
                request,
            },
            ClientMessage::CloseConnection => Command::ConnectionClosed {
                connection: self.id,
            },
        }
    }
}
