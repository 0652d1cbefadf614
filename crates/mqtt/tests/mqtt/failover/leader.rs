//! A replicated shard with its connections, whose log is committed and cut at the ends of batches.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_core::resume::{ClientId, Progress};
use menzil_core::{
    Command, Effect, FetchRequest, Handoff, Log, ResumedSessionClient, SendBuffer, SessionOutput,
    SessionRequest, Shard, ShardSettings, TopicPublish,
};
use menzil_model::fact::{Content, read_short_message};
use menzil_model::{ConnectionId, Fact, Message, Name, Sequence};
use menzil_mqtt::codec::ReasonCode;
use menzil_mqtt::{
    Action, Admission, Inbound, MqttConfig, Outbound, Outgoing, Parameters, Sink, SuspendedState,
};

#[derive(Default)]
struct BatchedLog {
    facts: Vec<Vec<u8>>,
    /// The number of facts before the current batch.
    batch_start: usize,
}

impl BatchedLog {
    fn read(&self, wanted: &FetchRequest) -> (Sequence, Option<Arc<Message>>) {
        let fact = &self.facts[wanted.origin.index as usize - 1];
        (
            wanted.sequence,
            read_short_message(fact, wanted.origin.part, None).ok(),
        )
    }
}

impl Log for BatchedLog {
    fn append(&mut self, fact: &Fact, _: u32) -> u64 {
        let mut bytes = Vec::new();
        fact.encode(&mut bytes);
        self.facts.push(bytes);
        self.facts.len() as u64
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        self.append(fact, 0)
    }

    fn has_appended(&self) -> bool {
        self.facts.len() > self.batch_start
    }

    fn release(&mut self, _: u64, _: u32) {}

    fn retain_run(&mut self, _: u64, _: u64) {}

    fn has_room(&self, _: u64) -> bool {
        true
    }
}

struct Link {
    inbound: Option<Inbound>,
    outbound: Outbound,
    progress: Vec<(u64, Progress)>,
}

/// Each client's connection has the number of its [`ClientId`].
pub(super) struct Leader {
    pub(super) shard: Shard,
    pub(super) config: Arc<MqttConfig>,
    /// Whether the next leader has got its state as a snapshot.
    pub(super) uses_checkpoints: bool,
    /// Whether new clients get no record, as if they were connected directly.
    pub(super) accepts_directly: bool,
    log: BatchedLog,
    /// The ends of the batches that are not committed.
    uncommitted: Vec<usize>,
    committed: usize,
    links: BTreeMap<u64, Link>,
    /// What the tickets say.
    parameters: BTreeMap<u64, Vec<u8>>,
}

const NOW: u64 = 1000;

pub(super) fn client_id(number: u64) -> ClientId {
    ClientId { node: 1, number }
}

impl Leader {
    pub(super) fn new(config: MqttConfig) -> Self {
        let mut leader = Self {
            shard: Shard::new(ShardSettings::default()),
            config: Arc::new(config),
            uses_checkpoints: false,
            accepts_directly: false,
            log: BatchedLog::default(),
            uncommitted: Vec::new(),
            committed: 0,
            links: BTreeMap::new(),
            parameters: BTreeMap::new(),
        };
        leader.crash(0);
        leader
    }

    /// Starts the next leader, which has that many of the uncommitted batches.
    pub(super) fn crash(&mut self, batches: usize) {
        self.replace_shard(batches);
        self.shard.start(NOW, &Name::from("/"), &mut self.log);
        self.end_batch();
        self.commit(usize::MAX);
    }

    /// Starts the next leader with a handoff that leaves out every connection.
    pub(super) fn move_without_connections(&mut self) {
        let export = self.shard.export_handoff(&[], &mut self.log);
        self.end_batch();
        let read = export
            .pending_disk_reads()
            .iter()
            .map(|request| self.log.read(request))
            .collect();
        let handoff = Handoff::decode(&export.encode(read).unwrap()).unwrap();
        self.replace_shard(usize::MAX);
        let name = Name::from("/");
        let ids = BTreeMap::new();
        self.shard
            .start_after_move(NOW, &name, handoff, &ids, &mut self.log)
            .unwrap();
        self.end_batch();
        self.commit(usize::MAX);
    }

    fn replace_shard(&mut self, batches: usize) {
        self.commit(batches);
        self.log.facts.truncate(self.committed);
        self.uncommitted.clear();
        self.links.clear();
        self.shard = Shard::new(ShardSettings::default());
        for (index, bytes) in (1..).zip(&self.log.facts) {
            self.shard
                .apply(index, Fact::decode(bytes, Content::Keep).unwrap());
        }
        if self.uses_checkpoints {
            let mut copy = Shard::new(ShardSettings::default());
            self.shard
                .freeze()
                .write(&mut |fact| copy.apply(0, fact.clone()));
            self.shard = copy;
        }
        self.shard.set_replicated();
        self.shard.set_resumable(true);
        self.shard.keep_transient_state();
    }

    pub(super) fn commit(&mut self, batches: usize) {
        let ends = self
            .uncommitted
            .drain(..batches.min(self.uncommitted.len()));
        self.committed = ends.max().unwrap_or(self.committed);
    }

    pub(super) fn accept(&mut self, id: u64) {
        let inbound = Inbound::new(Arc::clone(&self.config), ConnectionId(id), NOW);
        self.add_link(id, inbound, Outbound::new(NOW));
    }

    /// Gives a direct client its record, as a move does.
    pub(super) fn register(&mut self, id: u64) {
        self.shard
            .register_client(ConnectionId(id), client_id(id), &mut self.log)
            .unwrap();
        self.end_batch();
    }

    fn add_link(&mut self, id: u64, inbound: Inbound, outbound: Outbound) {
        let link = Link {
            inbound: Some(inbound),
            outbound,
            progress: Vec::new(),
        };
        self.links.insert(id, link);
    }

    fn restore(&mut self, id: u64, state: &[u8]) -> (Parameters, SuspendedState) {
        let parameters = Parameters::decode(&self.parameters[&id]).unwrap();
        let state = SuspendedState::decode(state).unwrap();
        let config = parameters.resumed_config(&self.config).unwrap();
        let outbound = Outbound::restore(&config, &parameters, &state, NOW);
        let inbound = Inbound::restore(
            config,
            ConnectionId(id),
            Name::from("user"),
            &parameters,
            &state,
            NOW,
        );
        self.add_link(id, inbound, outbound);
        (parameters, state)
    }

    /// Rebuilds a connection from the state that its relay has sent.
    pub(super) fn resume(&mut self, id: u64, state: &[u8]) -> Result<(), &'static str> {
        let (parameters, state) = self.restore(id, state);
        let resumed = ResumedSessionClient {
            client_id: &parameters.client_id,
            user: Name::from("user"),
            rights: None,
            in_flight: &state.in_flight,
        };
        let mut effects = Vec::new();
        self.shard.resume_session_client(
            NOW,
            ConnectionId(id),
            client_id(id),
            resumed,
            &mut self.log,
            &mut effects,
        )?;
        self.dispatch(effects);
        let connection = ConnectionId(id);
        let bytes = u64::MAX;
        self.execute(Command::Drained { connection, bytes });
        self.end_batch();
        Ok(())
    }

    pub(super) fn abandon(&mut self, id: u64) {
        let mut effects = Vec::new();
        self.shard
            .abandon_client(NOW, client_id(id), &mut self.log, &mut effects);
        self.dispatch(effects);
        self.end_batch();
    }

    /// Replaces both halves of a connection as a move does. Returns the old ones' last output.
    pub(super) fn suspend_and_restore(&mut self, id: u64) -> Vec<u8> {
        self.commit(usize::MAX);
        let output = self.take_output(id);
        let mut link = self.links.remove(&id).unwrap();
        let mut inbound = link.inbound.unwrap();
        let parameters = inbound.parameters(&link.outbound).unwrap();
        assert_eq!(parameters.encode(), self.parameters[&id]);
        let (state, input) = inbound.suspend(NOW, &mut link.outbound).unwrap();
        assert!(inbound.disconnected().is_none());
        self.restore(id, &state.encode());
        self.links.get_mut(&id).unwrap().progress = link.progress;
        self.receive(id, &input);
        output
    }

    /// Executes input as one batch.
    pub(super) fn receive(&mut self, id: u64, bytes: &[u8]) {
        let mut inbound = self.links.get_mut(&id).unwrap().inbound.take().unwrap();
        inbound.receive(NOW, bytes, &mut || 7, &mut Executor(self, id));
        if !inbound.wants_bytes() {
            let parameters = inbound.parameters(&self.links[&id].outbound).unwrap();
            self.parameters.insert(id, parameters.encode());
            let user = Name::from("user");
            let data = None;
            inbound.authenticated(
                NOW,
                Admission::Granted { user, data },
                &mut Executor(self, id),
            );
            inbound.receive(NOW, &[], &mut || 7, &mut Executor(self, id));
        }
        inbound.check_invariants();
        self.links.get_mut(&id).unwrap().inbound = Some(inbound);
        self.end_batch();
    }

    pub(super) fn take_output(&mut self, id: u64) -> Vec<u8> {
        let outbound = &mut self.links.get_mut(&id).unwrap().outbound;
        let mut sending = SendBuffer::default();
        let mut slices = Vec::new();
        outbound.committed(self.committed as u64);
        outbound.flush();
        outbound.hand_over(&mut sending);
        sending.transmit(&mut slices);
        slices.iter().flat_map(|slice| slice.to_vec()).collect()
    }

    pub(super) fn take_progress(&mut self, id: u64) -> Vec<Progress> {
        let progress = &mut self.links.get_mut(&id).unwrap().progress;
        let count = progress.partition_point(|(after, _)| *after <= self.committed as u64);
        progress.drain(..count).map(|(_, one)| one).collect()
    }

    /// The index that the replies of the current batch wait for.
    fn barrier(&self) -> u64 {
        self.log.batch_start as u64 + 1
    }

    fn end_batch(&mut self) {
        self.shard.finish(&mut self.log);
        if !self.log.has_appended() {
            let exchange = 0;
            let queue = 0;
            self.log.append(&Fact::Numbering { exchange, queue }, 0);
        }
        self.log.batch_start = self.log.facts.len();
        self.uncommitted.push(self.log.batch_start);
        for (connection, after, progress) in self.shard.take_progress_reports() {
            let link = self.links.get_mut(&connection.0).unwrap();
            link.progress.push((after, progress));
        }
        self.shard.compact_idle_sessions(0);
        self.shard.check_invariants();
    }

    fn execute(&mut self, command: Command) {
        let mut effects = Vec::new();
        self.shard
            .execute(NOW, command, &mut self.log, &mut effects);
        self.dispatch(effects);
    }

    fn dispatch(&mut self, effects: Vec<Effect>) {
        let barrier = self.barrier();
        let mut reads = Vec::new();
        for mut effect in effects {
            if let Effect::Session { to, after, output } = &mut effect {
                if !matches!(
                    output,
                    SessionOutput::Copy(_) | SessionOutput::RetainedMark(_)
                ) {
                    *after = barrier.max(*after);
                }
                self.links.get_mut(&to.0).unwrap().outbound.handle(effect);
            } else if let Effect::Fetch { queue, wanted, .. } = effect {
                let messages = wanted
                    .iter()
                    .map(|request| self.log.read(request))
                    .collect();
                reads.push(Command::Fetched { queue, messages });
            }
        }
        for read in reads {
            self.execute(read);
        }
    }
}

struct Executor<'a>(&'a mut Leader, u64);

impl Sink for Executor<'_> {
    fn action(&mut self, action: Action) {
        let Self(leader, id) = self;
        let connection = ConnectionId(*id);
        if let Action::Request(request) = action {
            let opens = matches!(request, SessionRequest::Open(_));
            leader.execute(Command::Session {
                connection,
                request,
            });
            if opens && !leader.accepts_directly {
                let shard = &mut leader.shard;
                let log = &mut leader.log;
                shard
                    .register_client(connection, client_id(*id), log)
                    .unwrap();
            }
        } else if let Action::Send(outgoing) = action {
            leader.links.get_mut(id).unwrap().outbound.send(outgoing);
        } else if let Action::Close { reason } = action {
            assert!(
                matches!(reason, menzil_mqtt::CloseReason::Goodbye(_)),
                "{reason:?}"
            );
        }
    }

    fn publish(&mut self, publish: &TopicPublish<'_>) {
        let Self(leader, id) = self;
        let after = leader.barrier();
        let mut effects = Vec::new();
        leader.shard.publish_topic_with_progress(
            NOW,
            ConnectionId(*id),
            after,
            publish,
            &mut leader.log,
            &mut effects,
        );
        leader.dispatch(effects);
    }

    fn discard(&mut self, reason: ReasonCode, answer: Option<Outgoing>) {
        let Self(leader, id) = self;
        let after = leader.barrier();
        leader
            .shard
            .count_discarded_publish(ConnectionId(*id), reason.number());
        if let Some(answer) = answer {
            leader
                .links
                .get_mut(id)
                .unwrap()
                .outbound
                .send_after(after, answer);
        }
    }

    fn may_publish(&mut self, topic: &[u8]) -> bool {
        topic != b"t/denied"
    }
}
