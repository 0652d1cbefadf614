//! A replicated shard that can hand its virtual host over to a follower.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use menzil_core::resume::ClientId;
use menzil_core::{
    Body, ChannelKey, Command, Consume, Effect, Handoff, HandoffCopy, Log, Publish, QueueDeclare,
    Request, SessionOpen, SessionOutput, SessionRequest, Shard, ShardSettings, TopicPublish,
};
use menzil_model::fact::Content;
use menzil_model::{ConnectionId, Fact, Properties, Table, Value};

use crate::support::{Records, arguments, key, name, references_of};

/// Tests name a connection by a number. Its id is that number plus `offset`, which each move raises.
pub(super) struct Leader {
    pub(super) shard: Shard,
    pub(super) log: Records,
    pub(super) now: u64,
    pub(super) offset: u64,
    /// The connections that were opened; some may be closed.
    pub(super) connections: Vec<u64>,
    /// The copy that the next export continues.
    pub(super) copy: Option<HandoffCopy>,
    settings: ShardSettings,
}

/// A follower's journal, whose reference counts the promotion recomputes.
struct Uncounted;

impl Log for Uncounted {
    fn append(&mut self, fact: &Fact, _: u32) -> u64 {
        self.append_lazy(fact)
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        panic!("a follower appended {fact:?}")
    }

    fn has_room(&self, _: u64) -> bool {
        true
    }

    fn release(&mut self, _: u64, _: u32) {}

    fn retain_run(&mut self, _: u64, _: u64) {}
}

impl Leader {
    pub(super) fn new(settings: ShardSettings) -> Self {
        let mut shard = Shard::new(settings.clone());
        let mut log = Records::default();
        shard.set_replicated();
        shard.set_resumable(true);
        shard.start(1_000, &name("/"), &mut log);
        Self {
            shard,
            log,
            now: 1_000,
            offset: 0,
            copy: None,
            connections: Vec::new(),
            settings,
        }
    }

    pub(super) fn id(&self, connection: u64) -> ConnectionId {
        ConnectionId(connection + self.offset)
    }

    pub(super) fn key(&self, (connection, channel): (u64, u16)) -> ChannelKey {
        key(connection + self.offset, channel)
    }

    pub(super) fn execute(&mut self, command: Command) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.shard
            .execute(self.now, command, &mut self.log, &mut effects);
        self.settle(effects)
    }

    /// Answers disk reads and runs due timers until nothing is left. Returns the other effects.
    pub(super) fn settle(&mut self, mut effects: Vec<Effect>) -> Vec<Effect> {
        let mut all = Vec::new();
        let mut reads = VecDeque::new();
        let mut marked = Vec::new();
        loop {
            self.shard.finish(&mut self.log);
            for effect in effects.drain(..) {
                match effect {
                    Effect::Fetch { queue, wanted, .. } => reads.push_back((queue, wanted)),
                    // A relay reads each mark at once, and no client sees it.
                    Effect::Session {
                        to,
                        output: SessionOutput::RetainedMark(_),
                        ..
                    } => marked.push(to),
                    other => all.push(other),
                }
            }
            if let Some((queue, wanted)) = reads.pop_front() {
                let read = |one| self.log.message(one, None);
                let messages = wanted.iter().map(|one| (one.sequence, read(one))).collect();
                let fetched = Command::Fetched { queue, messages };
                self.shard
                    .execute(self.now, fetched, &mut self.log, &mut effects);
            } else if let Some(connection) = marked.pop() {
                let drained = Command::Drained {
                    connection,
                    bytes: SessionOutput::MARK_CREDIT_BYTES,
                };
                self.shard
                    .execute(self.now, drained, &mut self.log, &mut effects);
            } else if self.shard.deadline().is_some_and(|at| at <= self.now) {
                self.shard.expire(self.now, &mut self.log, &mut effects);
            } else {
                self.shard.take_progress_reports();
                return all;
            }
        }
    }

    pub(super) fn request(&mut self, channel: (u64, u16), request: Request) -> Vec<Effect> {
        let channel = self.key(channel);
        let Request::Publish(publish) = &request else {
            return self.execute(Command::Request { channel, request });
        };
        let mut effects = Vec::new();
        let publish = publish.borrowed();
        self.shard
            .publish_in_place(self.now, channel, &publish, &mut self.log, &mut effects);
        self.settle(effects)
    }

    pub(super) fn connect(&mut self, connection: u64, channels: u16) {
        self.execute(Command::ConnectionOpened {
            connection: self.id(connection),
            user: name("guest"),
            cancel_notify: true,
        });
        self.register(connection);
        for channel in 1..=channels {
            self.execute(Command::ChannelOpened(self.key((connection, channel))));
        }
    }

    pub(super) fn open_session(&mut self, connection: u64, open: SessionOpen) -> Vec<Effect> {
        let effects = self.session(connection, SessionRequest::Open(Box::new(open)));
        self.register(connection);
        effects
    }

    fn register(&mut self, number: u64) {
        let connection = self.id(number);
        let client = ClientId { node: 1, number };
        self.shard
            .register_client(connection, client, &mut self.log)
            .unwrap();
        self.connections.push(number);
    }

    pub(super) fn session(&mut self, connection: u64, request: SessionRequest) -> Vec<Effect> {
        let connection = self.id(connection);
        self.execute(Command::Session {
            connection,
            request,
        })
    }

    pub(super) fn publish_topic(
        &mut self,
        connection: u64,
        publish: &TopicPublish<'_>,
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        let connection = self.id(connection);
        self.shard
            .publish_topic(self.now, connection, publish, &mut self.log, &mut effects);
        self.settle(effects)
    }

    /// Copies the next part for a later export. Disk reads fail unless `can_read` is set.
    pub(super) fn copy_part(&mut self, can_read: bool) -> Result<Option<Vec<u8>>, String> {
        let copy = self.copy.get_or_insert_with(|| HandoffCopy::new(u64::MAX));
        while copy.collect(&self.shard) {}
        let mut read = Vec::new();
        if can_read {
            let requests = copy.pending_disk_reads().iter();
            read.extend(requests.map(|one| (one.sequence, self.log.message(one, None))));
        }
        Ok(copy.encode_part(read)?.map(<[u8]>::to_vec))
    }

    /// Exports the shard with these connections.
    pub(super) fn export(&mut self, connections: &[u64]) -> Vec<u8> {
        let ids: Vec<_> = connections.iter().map(|one| self.id(*one)).collect();
        self.shard.compact_idle_sessions(0);
        let export = self
            .shard
            .export_after_copy(self.copy.take(), &ids, &mut self.log);
        let read = |one| self.log.message(one, None);
        let messages = export
            .pending_disk_reads()
            .iter()
            .map(|one| (one.sequence, read(one)));
        let messages = messages.collect();
        export.encode(messages).unwrap()
    }

    /// Promotes a follower of the whole log with the handoff. No connection has credit yet.
    pub(super) fn successor(
        &self,
        handoff: Handoff,
        has_restarted: bool,
    ) -> (Self, Result<(), String>) {
        let mut shard = Shard::new(self.settings.clone());
        shard.start_following();
        for (index, record) in (1..).zip(&self.log.records) {
            shard.follow(
                index,
                Fact::decode(record, Content::Skip).unwrap(),
                &mut Uncounted,
            );
        }
        while shard.finish_following(&mut Uncounted) {}
        if has_restarted {
            shard = self.loaded_from_checkpoint(&shard);
        }
        shard.compact_idle_sessions(0);
        let mut log = self.log.clone();
        log.references = references_of(&shard, log.records.len());
        shard.set_replicated();
        shard.set_resumable(true);
        shard.keep_transient_state();
        let renamed = |one: &u64| (self.id(*one), self.id(one + OFFSET_STEP));
        let ids: BTreeMap<_, _> = self.connections.iter().map(renamed).collect();
        let result = shard.start_after_move(self.now, &name("/"), handoff, &ids, &mut log);
        let successor = Self {
            shard,
            log,
            now: self.now,
            offset: self.offset + OFFSET_STEP,
            copy: None,
            connections: self.connections.clone(),
            settings: self.settings.clone(),
        };
        successor.check();
        (successor, result)
    }

    fn loaded_from_checkpoint(&self, follower: &Shard) -> Shard {
        let mut shard = Shard::new(self.settings.clone());
        follower.freeze().write(&mut |fact| {
            let mut bytes = Vec::new();
            fact.encode(&mut bytes);
            shard.apply(0, Fact::decode(&bytes, Content::Skip).unwrap());
        });
        shard
    }

    /// Moves to a successor with these connections, and returns what their credit releases.
    pub(super) fn move_with(&mut self, connections: &[u64], has_restarted: bool) -> Vec<Effect> {
        let handoff = Handoff::decode(&self.export(connections)).unwrap();
        let (successor, result) = self.successor(handoff, has_restarted);
        assert_eq!(result, Ok(()));
        *self = successor;
        self.give_credit()
    }

    pub(super) fn give_credit(&mut self) -> Vec<Effect> {
        let mut effects = Vec::new();
        let bytes = self.settings.credit_bytes;
        for connection in self.connections.clone() {
            let connection = self.id(connection);
            effects.extend(self.execute(Command::Drained { connection, bytes }));
        }
        effects
    }

    /// Checks the shard's invariants and the journal's reference counts.
    pub(super) fn check(&self) {
        self.shard.check_invariants();
        let needed = references_of(&self.shard, self.log.records.len());
        assert_eq!(self.log.references, needed);
    }
}

const OFFSET_STEP: u64 = 100_000;

pub(super) fn declare(queue: &str, durable: bool, fields: &[(&str, Value<'_>)]) -> QueueDeclare {
    QueueDeclare {
        queue: name(queue),
        passive: false,
        durable,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: arguments(fields),
        entropy: 0,
    }
}

pub(super) fn consume(queue: &str, tag: &str) -> Consume {
    Consume {
        queue: name(queue),
        consumer_tag: name(tag),
        no_local: false,
        no_ack: false,
        exclusive: false,
        nowait: false,
        arguments: Table::empty(),
        entropy: 0,
        reply_entropy: 0,
    }
}

/// The chunk size of the tests' shards.
pub(super) const CHUNK_BYTES: usize = 256;

pub(super) fn publish(
    exchange: &str,
    key: &str,
    body: &str,
    properties: &Properties<'_>,
) -> Request {
    let mut bytes = Vec::new();
    properties.write(&mut bytes);
    let parts = body.as_bytes().chunks(CHUNK_BYTES);
    Request::Publish(Publish {
        exchange: name(exchange),
        routing_key: name(key),
        mandatory: true,
        properties: Bytes::from(bytes),
        body: parts.map(Bytes::copy_from_slice).collect(),
    })
}

pub(super) fn session(client_id: &str, expiry: u32) -> SessionOpen {
    SessionOpen {
        repeats_refused: false,
        client_id: Bytes::copy_from_slice(client_id.as_bytes()),
        user: name("guest"),
        clean_start: false,
        expiry,
        receive_max: 3,
        will: None,
        exchange: None,
        rights: None,
    }
}

pub(super) fn topic_publish<'a>(topic: &'a str, body: &'a str) -> TopicPublish<'a> {
    TopicPublish {
        packet_id: 0,
        qos: 0,
        retain: false,
        topic: topic.as_bytes(),
        properties: b"",
        expiry: None,
        payload: Body::Whole(body.as_bytes()),
    }
}

pub(super) fn subscribe(filter: &str, qos: u8, id: u32) -> SessionRequest {
    let filter = menzil_core::Filter {
        filter: Bytes::copy_from_slice(filter.as_bytes()),
        options: menzil_core::Options(qos),
        refused: None,
    };
    SessionRequest::Subscribe {
        packet_id: 1,
        id,
        filters: vec![filter],
    }
}
