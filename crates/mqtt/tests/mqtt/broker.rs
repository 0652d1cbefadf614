//! An in-memory broker for tests: connections, a shard, a journal and a minimal driver.
//!
//! Idle connections and sessions are compacted after every step, so all tests cover that too.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_core::{
    Command, Effect, Effects, Log, SendBuffer, SessionOutput, SessionRequest, Shard, ShardSettings,
    TopicDelivery, TopicPublish,
};
use menzil_model::fact::{read_chunk, read_message, read_short_message};
use menzil_model::{ConnectionId, Fact, Name};
use menzil_mqtt::codec::ReasonCode;
use menzil_mqtt::{
    Action, Admission, CloseReason, CompactInbound, CompactOutbound, Inbound, Login, MqttConfig,
    Outbound, Permission, Sink,
};

/// The encoded facts, indexed from 1, and whether the disk is full.
#[derive(Default)]
pub(crate) struct MemoryLog(Vec<Vec<u8>>, bool);

impl Log for MemoryLog {
    fn append(&mut self, fact: &Fact, _: u32) -> u64 {
        let mut bytes = Vec::new();
        fact.encode(&mut bytes);
        self.0.push(bytes);
        self.0.len() as u64
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        self.append(fact, 0)
    }

    fn release(&mut self, _: u64, _: u32) {}

    fn retain_run(&mut self, _: u64, _: u64) {}

    fn has_room(&self, _: u64) -> bool {
        !self.1
    }
}

/// One connection as both ends see it.
pub(crate) struct Peer {
    pub(crate) inbound: CompactInbound,
    pub(crate) outbound: CompactOutbound,
    sending: SendBuffer,
    /// Bytes sent to the client that the test has not taken yet.
    received: Vec<u8>,
    pub(crate) closed: Option<CloseReason>,
    /// Messages that were denied.
    pub(crate) denied: u64,
}

/// A shard with its journal and connections.
pub(crate) struct Broker {
    shard: Shard,
    log: MemoryLog,
    pub(crate) now: u64,
    pub(crate) peers: BTreeMap<u64, Peer>,
    next: u64,
    /// Decides each login.
    pub(crate) admit: Box<dyn FnMut(&Login) -> Admission>,
    /// Topics and filters with this prefix are denied to all clients.
    pub(crate) forbidden: &'static [u8],
    /// Whether the journal commits automatically.
    pub(crate) commits: bool,
    committed: u64,
}

pub(crate) fn name(text: &str) -> Name {
    Name::new(text.as_bytes()).unwrap()
}

/// Accepts every login that names no authentication method.
pub(crate) fn anonymous(login: &Login) -> Admission {
    if login.step.is_some() {
        return Admission::Refused {
            reason: ReasonCode::BadAuthenticationMethod,
        };
    }
    Admission::Granted {
        user: name("anonymous"),
        data: None,
    }
}

impl Broker {
    pub(crate) fn new() -> Self {
        let mut log = MemoryLog::default();
        let mut shard = Shard::new(ShardSettings::default());
        shard.start(1_000, &name("/"), &mut log);
        Self {
            shard,
            log,
            now: 1_000,
            peers: BTreeMap::new(),
            next: 1,
            admit: Box::new(anonymous),
            forbidden: b"forbidden",
            commits: true,
            committed: 0,
        }
    }

    /// Opens a connection and returns its identifier.
    pub(crate) fn accept(&mut self, config: &Arc<MqttConfig>) -> u64 {
        let id = self.next;
        self.next += 1;
        let peer = Peer {
            inbound: CompactInbound::new(Inbound::new(
                Arc::clone(config),
                ConnectionId(id),
                self.now,
            )),
            outbound: CompactOutbound::new(Outbound::new(self.now)),
            sending: SendBuffer::default(),
            received: Vec::new(),
            closed: None,
            denied: 0,
        };
        self.peers.insert(id, peer);
        id
    }

    /// The client sends bytes.
    pub(crate) fn send(&mut self, id: u64, bytes: &[u8]) {
        self.with_inbound(id, |inbound, now, executor| {
            inbound.receive(now, bytes, &mut || 7, executor);
        });
        self.commit_and_flush();
    }

    /// Drops the client's socket without DISCONNECT.
    pub(crate) fn drop_socket(&mut self, id: u64) {
        let Some(mut peer) = self.peers.remove(&id) else {
            return;
        };
        if let Some(request) = peer.inbound.expand().disconnected() {
            self.request(id, request);
        }
        self.commit_and_flush();
    }

    /// Advances the clock and fires the timers that expire.
    pub(crate) fn advance_clock(&mut self, milliseconds: u64) {
        self.now += milliseconds;
        let mut effects = Vec::new();
        while self.shard.deadline().is_some_and(|at| at <= self.now) {
            self.shard.expire(self.now, &mut self.log, &mut effects);
        }
        for effect in effects {
            self.effect(effect);
        }
        let ids: Vec<u64> = self.peers.keys().copied().collect();
        for id in ids {
            let due = self.peers[&id].inbound.deadline();
            if due.is_some_and(|due| due <= self.now) {
                self.with_inbound(id, |inbound, now, executor| inbound.timeout(now, executor));
            }
        }
        self.commit_and_flush();
    }

    /// The server ends a connection.
    pub(crate) fn close(&mut self, id: u64, reason: ReasonCode) {
        self.with_inbound(id, |inbound, now, executor| {
            inbound.close(now, reason, executor);
        });
        self.commit_and_flush();
    }

    /// Takes the bytes that the client has received since the last call.
    pub(crate) fn take(&mut self, id: u64) -> Vec<u8> {
        std::mem::take(&mut self.peers.get_mut(&id).unwrap().received)
    }

    pub(crate) fn is_closed(&self, id: u64) -> bool {
        self.peers[&id].closed.is_some()
    }

    pub(crate) fn inbound(&mut self, id: u64) -> &Inbound {
        self.peers.get_mut(&id).unwrap().inbound.expand()
    }

    /// Commits all appended records.
    pub(crate) fn commit(&mut self) {
        self.committed = self.log.0.len() as u64;
        self.write_all();
    }

    /// Sets whether the disk is full.
    pub(crate) fn fill_disk(&mut self, is_full: bool) {
        self.log.1 = is_full;
    }

    fn with_inbound(&mut self, id: u64, work: impl FnOnce(&mut Inbound, u64, &mut Executor<'_>)) {
        let now = self.now;
        let config = Arc::new(MqttConfig::default());
        let fresh = CompactInbound::new(Inbound::new(config, ConnectionId(id), now));
        let peer = self.peers.get_mut(&id).unwrap();
        if peer.closed.is_some() {
            return;
        }
        let mut compact = std::mem::replace(&mut peer.inbound, fresh);
        let inbound = compact.expand();
        let mut executor = Executor {
            broker: self,
            id,
            pending_login: None,
        };
        work(inbound, now, &mut executor);
        while let Some(login) = executor.pending_login.take() {
            let admission = (executor.broker.admit)(&login);
            inbound.authenticated(now, admission, &mut executor);
            inbound.receive(now, &[], &mut || 7, &mut executor);
        }
        inbound.check_invariants();
        inbound.take_traffic();
        let deadline = inbound.deadline();
        compact.compact();
        assert_eq!(compact.deadline(), deadline);
        self.peers.get_mut(&id).unwrap().inbound = compact;
    }

    fn commit_and_flush(&mut self) {
        if self.commits {
            self.committed = self.log.0.len() as u64;
        }
        self.write_all();
        self.shard.compact_idle_sessions(0);
        self.shard.check_invariants();
    }

    /// Writes the output of all connections until no more is produced.
    fn write_all(&mut self) {
        let ids: Vec<u64> = self.peers.keys().copied().collect();
        let mut again = true;
        while again {
            again = false;
            for id in &ids {
                let (requests, drained, failure) = self.write(*id);
                again |= !requests.is_empty() || drained > 0;
                for request in requests {
                    self.request(*id, request);
                }
                if drained > 0 {
                    let connection = ConnectionId(*id);
                    let bytes = drained;
                    self.execute(Command::Drained { connection, bytes });
                }
                if let Some(fault) = failure {
                    again = true;
                    self.with_inbound(*id, |inbound, now, executor| {
                        inbound.fail(now, fault, executor);
                    });
                }
            }
            if self.commits {
                self.committed = self.log.0.len() as u64;
            }
        }
    }

    fn write(&mut self, id: u64) -> (Vec<SessionRequest>, u64, Option<menzil_mqtt::Fault>) {
        let committed = self.committed;
        let peer = self.peers.get_mut(&id).unwrap();
        peer.outbound.committed(committed);
        let outbound = peer.outbound.expand();
        outbound.flush();
        outbound.check_invariants();
        assert!(outbound.waits_for().is_none_or(|after| after > committed));
        let mut drained = outbound.take_credit();
        outbound.hand_over(&mut peer.sending);
        while peer.sending.pending_bytes() > 0 {
            let mut slices = Vec::new();
            peer.sending.transmit(&mut slices);
            let before = peer.received.len();
            for slice in &slices {
                peer.received.extend_from_slice(slice);
            }
            let count = peer.received.len() - before;
            drained += peer.sending.advance(count);
        }
        let failure = outbound.failure().cloned();
        let requests = outbound.take_requests();
        outbound.take_traffic();
        std::mem::take(outbound.reasons());
        peer.outbound.compact_if_low_traffic();
        (requests, drained, failure)
    }

    fn request(&mut self, id: u64, request: SessionRequest) {
        let connection = ConnectionId(id);
        self.execute(Command::Session {
            connection,
            request,
        });
    }

    fn execute(&mut self, command: Command) {
        let mut dispatcher = Dispatcher {
            peers: &mut self.peers,
            fetches: Vec::new(),
            ended: Vec::new(),
        };
        self.shard
            .execute(self.now, command, &mut self.log, &mut dispatcher);
        self.shard.finish(&mut self.log);
        let Dispatcher { fetches, ended, .. } = dispatcher;
        self.finish_effects(fetches, ended);
    }

    fn publish(&mut self, id: u64, publish: &TopicPublish<'_>) {
        let mut dispatcher = Dispatcher {
            peers: &mut self.peers,
            fetches: Vec::new(),
            ended: Vec::new(),
        };
        let connection = ConnectionId(id);
        self.shard.publish_topic(
            self.now,
            connection,
            publish,
            &mut self.log,
            &mut dispatcher,
        );
        self.shard.finish(&mut self.log);
        let Dispatcher { fetches, ended, .. } = dispatcher;
        self.finish_effects(fetches, ended);
    }

    fn effect(&mut self, effect: Effect) {
        let mut dispatcher = Dispatcher {
            peers: &mut self.peers,
            fetches: Vec::new(),
            ended: Vec::new(),
        };
        dispatcher.effect(effect);
        let Dispatcher { fetches, ended, .. } = dispatcher;
        self.finish_effects(fetches, ended);
    }

    fn finish_effects(&mut self, fetches: Vec<Effect>, ended: Vec<(u64, menzil_core::EndReason)>) {
        for fetch in fetches {
            let read = self.read(fetch);
            self.execute(read);
        }
        for (id, reason) in ended {
            // If this connection's input is being processed, its `inbound` is a placeholder.
            let peer = self.peers.get_mut(&id).unwrap();
            let mut actions = Vec::new();
            peer.inbound.expand().session_ended(reason, &mut actions);
            for action in actions {
                if let Action::Close { reason } = action {
                    peer.closed = peer.closed.take().or(Some(reason));
                }
            }
        }
    }

    fn read(&self, fetch: Effect) -> Command {
        let Effect::Fetch { queue, wanted, .. } = fetch else {
            unreachable!("only fetches are kept");
        };
        let record = |index: u64| self.log.0[index as usize - 1].as_slice();
        let messages = wanted.iter().map(|wanted| {
            let origin = record(wanted.origin.index);
            let message = if wanted.chunks.count == 0 {
                read_short_message(origin, wanted.origin.part, None)
            } else {
                let chunks = wanted
                    .chunks
                    .indexes()
                    .map(|chunk| read_chunk(record(chunk)).unwrap());
                read_message(origin, wanted.origin.part, chunks.collect())
            };
            (wanted.sequence, Some(message.unwrap()))
        });
        Command::Fetched {
            queue,
            messages: messages.collect(),
        }
    }
}

/// Dispatches effects to the outbound halves.
struct Dispatcher<'a> {
    peers: &'a mut BTreeMap<u64, Peer>,
    fetches: Vec<Effect>,
    ended: Vec<(u64, menzil_core::EndReason)>,
}

impl Effects for Dispatcher<'_> {
    fn effect(&mut self, effect: Effect) {
        let to = match &effect {
            Effect::Fetch { .. } => {
                self.fetches.push(effect);
                return;
            }
            Effect::Session { to, output, .. } => {
                if let SessionOutput::Ended(reason) = output {
                    self.ended.push((to.0, *reason));
                }
                *to
            }
            Effect::Connection { to, .. } => *to,
            Effect::Channel { .. } | Effect::Stream { .. } => unreachable!("no channel is open"),
        };
        if let Some(peer) = self.peers.get_mut(&to.0) {
            peer.outbound.handle(effect);
        }
    }

    fn deliver_copy(&mut self, copy: &TopicDelivery<'_>) {
        if let Some(peer) = self.peers.get_mut(&copy.to.0) {
            peer.outbound.expand().deliver_copy(copy);
        }
    }
}

/// Performs the actions of one connection's inbound half.
pub(crate) struct Executor<'a> {
    broker: &'a mut Broker,
    id: u64,
    pending_login: Option<Box<Login>>,
}

impl Sink for Executor<'_> {
    fn action(&mut self, action: Action) {
        match action {
            Action::Authenticate(login) => self.pending_login = Some(login),
            Action::Request(request) => self.broker.request(self.id, request),
            Action::Publish(publish) => self.broker.publish(self.id, &publish.borrowed()),
            Action::Send(outgoing) => {
                let peer = self.broker.peers.get_mut(&self.id).unwrap();
                peer.outbound.expand().send(outgoing);
            }
            Action::Denied { .. } => {
                self.broker.peers.get_mut(&self.id).unwrap().denied += 1;
            }
            Action::Close { reason } => {
                let peer = self.broker.peers.get_mut(&self.id).unwrap();
                peer.closed = Some(reason);
            }
        }
    }

    fn publish(&mut self, publish: &TopicPublish<'_>) {
        self.broker.publish(self.id, publish);
    }

    fn may_publish(&mut self, topic: &[u8]) -> bool {
        !topic.starts_with(self.broker.forbidden)
    }

    fn may_subscribe(&mut self, filter: &[u8]) -> Permission {
        if filter.starts_with(self.broker.forbidden) {
            Permission::Denied(ReasonCode::NotAuthorized)
        } else {
            Permission::Granted
        }
    }

    fn answered(&mut self) -> u64 {
        let peer = self.broker.peers.get_mut(&self.id).unwrap();
        peer.outbound.expand().answered()
    }
}
