//! Starts a node on a copy of a disk and drains every queue, as a client would.
//!
//! The oracle, which is the reference model of the broker, compares the result with what the broker
//! promised to its clients.

use std::collections::BTreeMap;

use bytes::Bytes;
use menzil_core::{
    ChannelKey, Command, Effect, ExchangeDeclare, Output, Publish, Refusal, Request, credit_bytes,
};
use menzil_journal::testing::MemoryDisk;
use menzil_model::{ChannelId, ConnectionId, Name, Table};

use crate::body;
use crate::node::{Node, NodeSettings};
use crate::oracle::{RecoveredState, Resource};
use crate::policy;
use crate::topology::{FeatureLevel, QUEUES, queue_number, queues, routes};
use crate::workload::{DYNAMIC_EXCHANGES, DYNAMIC_QUEUES};

/// Returns the state that a node recovers from `disk`. Draining changes the disk, so pass a copy.
pub(crate) fn recover_state(
    disk: &MemoryDisk,
    settings: &NodeSettings,
    now: u64,
) -> RecoveredState {
    disk.set_capacity(None);
    let mut settings = settings.clone();
    settings.journal.prepared_segments = 1;
    settings.free_bytes_min = None;
    match Node::start(disk, &settings, now) {
        Ok(node) => Auditor::new(node, now, settings.feature_level).run(),
        Err(error) => RecoveredState {
            error: Some(format!("the node does not start: {error}")),
            ..RecoveredState::default()
        },
    }
}

/// A client that reads the whole state of a recovered node.
struct Auditor {
    node: Node,
    now: u64,
    /// The set of features that the run uses. Level 0 has no dead-lettering.
    level: FeatureLevel,
    /// The number of channels opened so far.
    channel_count: u16,
    recovered: RecoveredState,
}

impl Auditor {
    fn new(node: Node, now: u64, level: FeatureLevel) -> Self {
        Self {
            node,
            now,
            level,
            channel_count: 0,
            recovered: RecoveredState::default(),
        }
    }

    fn run(mut self) -> RecoveredState {
        self.node.shard.check_invariants();
        self.execute(Command::ConnectionOpened {
            connection: CONNECTION,
            user: Name::from("auditor"),
            cancel_notify: false,
        });
        self.record_dynamic_resources();

        let mut key = self.open_channel();
        let has_dead_lettering = self.level > 0;
        if has_dead_lettering {
            self.run_until_idle();
            while self.drain_all(&mut key) || self.has_ready_messages() {
                self.run_until_idle();
            }
        } else {
            // Without dead-lettering no message moves between queues, so one pass is enough.
            self.drain_all(&mut key);
        }
        self.recovered.policy = policy::length_limit(&self.node.shard);
        self.await_delays(&mut key);
        if self.node.shard.counters().damaged > 0 {
            self.fail("a message was damaged".to_owned());
        }
        self.probe_routes(key);
        self.node.shard.check_invariants();
        self.recovered
    }

    /// Records which *dynamic* queues and exchanges exist. Clients declare and delete these at
    /// random.
    fn record_dynamic_resources(&mut self) {
        for queue in self.node.shard.queues() {
            if DYNAMIC_QUEUES
                .iter()
                .any(|name| name.as_bytes() == queue.name.as_bytes())
            {
                self.recovered
                    .resources
                    .insert(Resource::Queue(queue.name.to_string()));
            }
        }
        for exchange in DYNAMIC_EXCHANGES {
            if self.has_exchange(exchange) {
                self.recovered
                    .resources
                    .insert(Resource::Exchange(exchange.to_owned()));
            }
        }
    }

    /// Advances the clock until all delayed messages have been routed, and drains them.
    fn await_delays(&mut self, key: &mut ChannelKey) {
        let before = self.recovered.queues.clone();
        for _ in 0..DELAY_SECONDS_MAX {
            if self.node.shard.summary().delayed == 0 {
                break;
            }
            self.now += 1000;
            self.run_until_idle();
            self.drain_all(key);
        }
        if self.node.shard.summary().delayed > 0 {
            self.fail("delayed messages do not come".to_owned());
        }
        for (queue, messages) in &self.recovered.queues {
            let drained_before = before.get(queue).map_or(0, Vec::len);
            let delayed = messages
                .iter()
                .skip(drained_before)
                .map(|(number, _)| (*queue, *number));
            self.recovered.still_delayed.extend(delayed);
        }
    }

    /// Drains all queues. Returns whether any had a message, in which case the caller must drain
    /// again: dead letters may have been waiting for room in that queue.
    fn drain_all(&mut self, key: &mut ChannelKey) -> bool {
        let mut had_messages = false;
        for queue in self.node.shard.queues() {
            if let Some(number) = queue_number(queue.name.as_bytes()) {
                let messages = self.drain(*key, &queue.name);
                had_messages |= !messages.is_empty();
                self.recovered
                    .queues
                    .entry(number)
                    .or_default()
                    .extend(messages);
                *key = self.open_channel();
            }
        }
        had_messages
    }

    /// Whether a queue has received dead letters since it was drained.
    fn has_ready_messages(&self) -> bool {
        let queues = self.node.shard.queues();
        queues
            .iter()
            .any(|queue| queue_number(queue.name.as_bytes()).is_some() && queue.ready > 0)
    }

    /// Runs due timers and pending reads until none is left, which dead-letters expired messages.
    fn run_until_idle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            let is_due = |at: u64| at <= self.now;
            if !self.node.shard.deadline().is_some_and(is_due) && self.node.fetches.is_empty() {
                return;
            }
            self.commit();
            self.node.run_timers(self.now);
            let fetched = self.fetch();
            for command in fetched {
                self.execute(command);
            }
        }
        self.fail("it never comes to rest".to_owned());
    }

    /// Commits pending records and prepares a segment, so that the journal has room for more.
    fn commit(&mut self) {
        let result = self
            .node
            .run_commit()
            .and_then(|_| self.node.journal.prepare());
        if let Err(error) = result {
            self.fail(format!("the journal fails: {error}"));
        }
    }

    /// Reads the messages that the shard has requested from the journal.
    fn fetch(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        for fetch in std::mem::take(&mut self.node.fetches) {
            let mut messages = Vec::new();
            for wanted in &fetch.wanted {
                // The last argument is a read counter, which only planted bugs use.
                let read = self.node.read(&fetch, wanted, 1);
                if let Err(error) = &read {
                    let index = wanted.origin.index;
                    self.fail(format!("record {index} cannot be read: {error}"));
                }
                messages.push((wanted.sequence, read.ok()));
            }
            let queue = fetch.queue;
            commands.push(Command::Fetched { queue, messages });
        }
        commands
    }

    fn fail(&mut self, what: String) {
        self.recovered.error.get_or_insert(what);
    }

    fn open_channel(&mut self) -> ChannelKey {
        self.channel_count += 1;
        let key = ChannelKey {
            connection: CONNECTION,
            channel: ChannelId::new(self.channel_count).expect("channels are numbered from 1"),
        };
        self.execute(Command::ChannelOpened(key));
        key
    }

    /// Executes a command and the journal reads that it causes.
    fn execute(&mut self, command: Command) -> Vec<Output> {
        self.commit();
        let mut outputs = Vec::new();
        let mut commands = vec![command];
        while !commands.is_empty() {
            self.node
                .run_batch(self.now, commands, &mut |_, _, effects| {
                    outputs.extend(effects.into_iter().filter_map(|effect| match effect {
                        Effect::Channel { output, .. } => Some(output),
                        Effect::Connection { .. }
                        | Effect::Session { .. }
                        | Effect::Stream { .. }
                        | Effect::Fetch { .. } => None,
                    }));
                });
            commands = self.fetch();
        }
        outputs
    }

    fn request(&mut self, channel: ChannelKey, request: Request) -> Vec<Output> {
        self.execute(Command::Request { channel, request })
    }

    fn has_exchange(&mut self, name: &'static str) -> bool {
        let key = self.open_channel();
        let declare = ExchangeDeclare {
            exchange: Name::from(name),
            kind: Name::from("direct"),
            passive: true,
            durable: true,
            auto_delete: false,
            internal: false,
            nowait: false,
            arguments: Table::empty(),
        };
        let outputs = self.request(key, Request::ExchangeDeclare(declare));
        !outputs.iter().any(|output| {
            matches!(
                output,
                Output::Refused {
                    refusal: Refusal::NotFound(_),
                    ..
                }
            )
        })
    }

    /// Empties a queue with `basic.get`. Returns the `redelivered` flag of each message, paired
    /// with the number that identifies the message in the simulation.
    fn drain(&mut self, key: ChannelKey, queue: &Name) -> Vec<(u64, bool)> {
        let mut messages = Vec::new();
        loop {
            let get = Request::Get {
                queue: queue.clone(),
                no_ack: true,
            };
            let outputs = self.request(key, get);
            let Some(Output::GetOk {
                redelivered,
                message,
                ..
            }) = outputs.into_iter().next()
            else {
                return messages;
            };
            // The auditor consumes the message at once, so its credit is returned.
            self.execute(Command::Drained {
                connection: key.connection,
                bytes: credit_bytes(&message),
            });
            let parts: Vec<Bytes> = message.body_parts().collect();
            match body::verify_body(&parts) {
                Ok((number, _)) => messages.push((number, redelivered)),
                Err(error) => self.fail(format!("in queue {queue}: {error}")),
            }
        }
    }

    /// Publishes on each route to check that no binding of the fixed topology is lost.
    fn probe_routes(&mut self, key: ChannelKey) {
        for route in routes(self.level) {
            let before = self.ready_counts();
            let publish = Publish {
                exchange: Name::from(route.exchange),
                routing_key: Name::from(route.key),
                mandatory: false,
                // The only property is delivery mode 1 (transient).
                properties: Bytes::from_static(&[0x10, 0, 1]),
                body: vec![Bytes::from_static(b"!")],
            };
            self.request(key, Request::Publish(publish));
            let after = self.ready_counts();
            let reached: Vec<usize> = after
                .iter()
                .filter(|(queue, ready)| before.get(queue).is_none_or(|before| *ready > before))
                .map(|(queue, _)| *queue)
                .collect();
            let expected: Vec<usize> = route
                .queues
                .iter()
                .copied()
                .filter(|queue| QUEUES[*queue].durable)
                .collect();
            if reached != expected {
                self.fail(format!(
                    "bindings are lost: '{}' with '{}' reaches {reached:?} instead of \
                     {expected:?}",
                    route.exchange, route.key
                ));
            }
            self.purge_durable_queues(key);
        }
    }

    fn purge_durable_queues(&mut self, key: ChannelKey) {
        for queue in queues(self.level) {
            let purge = Request::QueuePurge {
                queue: Name::from(queue.name),
                nowait: true,
            };
            if queue.durable {
                self.request(key, purge);
            }
        }
    }

    /// Returns the number of ready messages in each queue, by the queue's index in [`QUEUES`].
    fn ready_counts(&self) -> BTreeMap<usize, u64> {
        self.node
            .shard
            .queues()
            .iter()
            .filter_map(|queue| Some((queue_number(queue.name.as_bytes())?, queue.ready)))
            .collect()
    }
}

/// The most timer rounds that the node may need to become idle.
const ROUNDS_MAX: usize = 10_000;

/// The seconds within which all delayed messages must be routed.
const DELAY_SECONDS_MAX: usize = 20;

const CONNECTION: ConnectionId = ConnectionId(1);
