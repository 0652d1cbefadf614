//! Creates and connects the simulated clients, and sends their requests. A link is one client
//! connection.

use menzil_model::ConnectionId;

use super::World;
use crate::amqp_transport::AmqpTransport;
use crate::channel::Role;
use crate::client::Client;
use crate::describe;
use crate::link::Link;
use crate::message::ClientMessage;
use crate::prng::Prng;
use crate::sabotage::Sabotage;
use crate::workload::Workload;

impl World {
    pub(super) fn connect(&mut self, client: usize) {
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

    pub(super) fn with_client(
        &mut self,
        index: usize,
        act: impl FnOnce(&mut Client, &mut Workload<'_>),
    ) {
        let client = &mut self.clients[index];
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
                "{} client {index} {}",
                self.step,
                describe::client_message(&message)
            ));
            link.client_send(message);
        }
    }

    /// Lets a random client connect, disconnect or send requests.
    pub(super) fn run_random_client(&mut self) {
        let index = self.prng.index(self.clients.len());
        if self.clients[index].connection.is_none() {
            self.connect(index);
            // The first client declares the topology again, because a restart may have removed the
            // transient queues.
            if index == 0 {
                self.declare_topology();
            }
            return;
        }
        if self.clients[index].is_closing_connection {
            return;
        }
        if self.prng.one_in(400) {
            self.clients[index].is_closing_connection = true;
            if let Some(link) = self.clients[index]
                .connection
                .and_then(|id| self.links.get_mut(&id))
            {
                link.client_send(ClientMessage::CloseConnection);
            }
            self.trace
                .record(format_args!("{} client {index} leaves", self.step));
            return;
        }
        self.with_client(index, |client, workload| {
            let channel = workload.prng.index(client.channels.len());
            workload.act(&mut client.channels[channel]);
        });
    }
}

/// Creates a client with random roles. The first two clients always publish, and the second also
/// changes the topology.
pub(super) fn random_client(number: u64, prng: &mut Prng) -> Client {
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
