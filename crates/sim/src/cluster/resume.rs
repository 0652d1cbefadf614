//! AMQP 0-9-1 and MQTT clients that stay connected across changes of leader (ADR 0037). They
//! exchange bytes with the server's real code. The ledger checks their delivery guarantees.
//!
//! ```text
//! application ◄─► connection (relay) ◄─► served (session) ◄─► driver (shard)
//!      │                                    │
//!      └───────────────► ledger ◄───────────┘ ◄─── archive
//! ```
//!
//! An *entry node* holds a client's socket, and never fails in this simulation. Its *relay*
//! forwards the input to the leader, in pieces of random size, and keeps it for resending.
//!
//! The leader stores a *record* of how much of each client's input it has executed. A client can
//! be resumed once it has a *ticket*. A *handoff* is the state that a leader passes to its
//! successor in a planned transfer.
//!
//! The *ledger* records what clients know about each message. The *archive* is a queue that is read
//! only at the end of the run, and so shows what was stored. On a leader, a *driver* executes
//! commands on the *shard*, which is the state of one virtual host.

mod amqp;
mod connection;
mod ledger;
mod moves;
mod mqtt;
mod protocol;
mod served;
mod workers;

use std::collections::BTreeMap;

use menzil_cluster::{GroupId, NodeId};
use menzil_model::ConnectionId;

pub(super) use self::amqp::ArchiveReader;
use self::connection::Connection;
pub(super) use self::ledger::Ledger;
pub(super) use self::moves::{Move, MovedClient, StoredHandoff};
use self::protocol::{Application, Session};
use super::CheckResult;
use super::client::close_commands;
use super::driver::Driver;
use super::host::Host;
use super::world::{Env, World};

/// A bug that can be planted in the simulated entry node; see `PLANTED.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayBug {
    /// The relay ignores the leader's reports of executed input, so executed publishes are sent
    /// again after a crash.
    ResentPublish,
    /// A delivery tag from before a crash is treated as a tag that the new leader issued.
    StaleTag,
    /// The new leader is not told which consumers hold deliveries from before a crash.
    ForgottenHolder,
}

impl RelayBug {
    /// Looks up a bug by its variant name.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::ResentPublish, Self::StaleTag, Self::ForgottenHolder]
            .into_iter()
            .find(|bug| format!("{bug:?}") == name)
    }
}

/// A client that connects again whenever its connection has ended.
pub(super) struct ResumingClient {
    pub(super) group: GroupId,
    kind: Kind,
    connection: Option<Connection>,
}

#[derive(Clone, Copy)]
enum Kind {
    /// An AMQP client with one channel for each role.
    Amqp(&'static [amqp::Role]),
    Mqtt,
}

impl Kind {
    /// Creates both ends of the connection of the client with that number.
    fn start(
        self,
        group: GroupId,
        number: u64,
        connection: ConnectionId,
        env: &mut Env,
    ) -> (Box<dyn Application>, Box<dyn Session>) {
        match self {
            Self::Amqp(roles) => (
                Box::new(amqp::AmqpApplication::new(group, roles)),
                Box::new(amqp::LeaderSession::new(connection, env)),
            ),
            Self::Mqtt => (
                Box::new(mqtt::MqttApplication::new(group, number, env)),
                Box::new(mqtt::LeaderSession::new(connection, env)),
            ),
        }
    }
}

impl ResumingClient {
    /// Creates all resuming clients of `group`.
    pub(super) fn all_for_group(group: GroupId, env: &Env) -> impl Iterator<Item = Self> + use<> {
        // The planted bugs are in the entry node of an AMQP client.
        let mqtt_clients = if env.relay_bug.is_none() { 2 } else { 0 };
        let mqtt = std::iter::repeat_n(Kind::Mqtt, mqtt_clients);
        amqp::CLIENTS
            .into_iter()
            .map(Kind::Amqp)
            .chain(mqtt)
            .map(move |kind| Self {
                group,
                kind,
                connection: None,
            })
    }

    fn run(&mut self, hosts: &mut BTreeMap<NodeId, Host>, env: &mut Env) -> CheckResult {
        let Some(connection) = &mut self.connection else {
            self.connection = Connection::open(self.group, self.kind, hosts, env);
            return Ok(());
        };
        let id = connection.id.number;
        let is_open = connection
            .run(hosts, env)
            .map_err(|error| format!("client {id}: {error}"))?;
        let leaves_at_random = is_open && !env.is_recovering && env.prng.one_in(2000);
        if !is_open || leaves_at_random {
            env.trace_event(format_args!("client {id} ends"));
            env.ledger.resumable_clients.remove(&id);
            self.connection = None;
        } else if connection.has_ticket {
            env.ledger.resumable_clients.insert(id);
        }
        Ok(())
    }

    /// Checks that the client has no outstanding work.
    pub(super) fn check_done(&self, ledger: &Ledger) -> CheckResult {
        let connection = self
            .connection
            .as_ref()
            .ok_or("a client is not connected")?;
        connection.check_done(ledger)
    }
}

impl World {
    /// Runs a random resuming client, with its entry node and its task on the leader.
    pub(super) fn run_resuming_client(&mut self) -> CheckResult {
        let index = self.env.prng.index(self.resuming_clients.len());
        self.resuming_clients[index].run(&mut self.hosts, &mut self.env)
    }

    /// Makes each leader close the connections and discard the records of clients that have ended.
    pub(super) fn end_lost_clients(&mut self) {
        let live: Vec<&Connection> = self
            .resuming_clients
            .iter()
            .filter_map(|client| client.connection.as_ref())
            .collect();
        for host in self.hosts.values_mut() {
            let now_ms = host.now_ms(&self.env);
            if !host.is_serving(&self.env) {
                continue;
            }
            // The clients that a deposed leader has lost may be connected to its successor.
            let terms = &self.env.ledger.terms;
            for driver in host.drivers.values_mut() {
                let is_current_leader = terms[&driver.leadership.group] == driver.leadership.term;
                if is_current_leader {
                    remove_lost_clients(driver, &live, now_ms);
                }
            }
        }
    }
}

/// Removes the connections and records of `driver` that belong to no client in `live`.
fn remove_lost_clients(driver: &mut Driver, live: &[&Connection], now_ms: u64) {
    let is_live = |id| live.iter().any(|client| client.id == id);
    driver.moved_connections.retain(|id, _| is_live(*id));
    let is_lost = |id: &ConnectionId| {
        live.iter()
            .all(|client| client.leader_side.connection != *id)
            && driver
                .moved_connections
                .values()
                .all(|client| client.connection != *id)
    };
    let lost: Vec<_> = driver
        .progress_reports
        .keys()
        .copied()
        .filter(is_lost)
        .collect();
    for connection in lost {
        driver.progress_reports.remove(&connection);
        driver.outputs.remove(&connection);
        driver.queued_commands.extend(close_commands(connection));
    }
    let pending = driver.shard.pending_clients().into_iter();
    for (id, _) in pending.filter(|(id, _)| !is_live(*id)) {
        driver.run_batch_with(now_ms, |shard, now, log, effects| {
            shard.abandon_client(now, id, log, effects);
        });
    }
}
