//! A running node. Each `run_` method simulates one iteration of a server thread.
//!
//! The engine replicates one Raft group for each virtual host, and one for the catalog, which holds
//! the plan (the desired layout of the cluster). A driver executes the commands of a virtual host
//! that this node leads. Time is counted in steps of the simulation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use menzil_cluster::{
    Engine, Event, GroupId, Leadership, LogRead, Message, NodeId, RecordCopy, Recovery, Resources,
    TICK_MS, Warning,
};
use menzil_core::Shard;
use menzil_journal::{Damage, Journal, Replay, Space};
use menzil_model::{Class, Position, RecordIndex, ShardId};

use super::disk::NodeDisk;
use super::driver::{Driver, Input};
use super::network;
use super::resume::{Move, StoredHandoff};
use super::storage::{Job, Storage};
use super::world::{Env, STEP_MS};
use super::{Bug, CheckResult, ElectionBug, elections, ensure, plan};

/// The length of the prefix of each message that enters the hash of the run's trace.
const HASHED_BYTES_MAX: usize = 16;

/// The running process of one node. A crash discards it, and only the disk survives.
pub(super) struct Host {
    pub(super) id: NodeId,
    /// The step at which the node started.
    pub(super) start_step: u64,
    pub(super) disk: NodeDisk,
    pub(super) journal: Arc<Journal<NodeDisk>>,
    pub(super) engine: Engine<NodeDisk>,
    pub(super) drivers: BTreeMap<GroupId, Driver>,
    pub(super) catalog_leadership: Option<Arc<Leadership>>,
    /// The state that leaders have exported in planned transfers, kept until this node becomes
    /// leader.
    pub(super) handoffs: BTreeMap<GroupId, Rc<StoredHandoff>>,
    /// The groups for which this node has seen a leader since it started. The set is updated only
    /// periodically, so it can miss a leader that the engine saw briefly.
    pub(super) groups_with_known_leader: BTreeSet<GroupId>,
    /// The version of the plan in the node's catalog.
    pub(super) plan_version: Option<usize>,
    pub(super) storage: Storage,
    /// Events for the leadership thread.
    leadership_events: VecDeque<Event>,
    /// The reads of the Raft log that the engine has requested.
    reads: VecDeque<LogRead>,
    /// The node's clock at step 0.
    pub(super) epoch_ms: u64,
    /// The step at which the engine's timers run next.
    tick_step: u64,
    /// Whether the engine had work left after its last iteration.
    pub(super) has_pending_work: bool,
    pub(super) paused_until: u64,
    /// The journal writer makes no progress before this step.
    pub(super) stalled_until: u64,
    pub(super) memory_alarm_until: u64,
    /// No shard finishes its promotion before this step.
    pub(super) slow_promotion_until: u64,
    /// The shards stay in one batch of commands until this step.
    pub(super) long_batch_until: u64,
}

impl Host {
    pub(super) fn start(
        id: NodeId,
        disk: &NodeDisk,
        epoch_ms: u64,
        env: &mut Env,
    ) -> CheckResult<Self> {
        let scenario = &env.scenario;
        let mut replay = HostRecovery {
            recovery: Recovery::new(scenario.shard.clone()),
            bug: env.bug,
        };
        let journal = Journal::open(disk.clone(), scenario.journal.clone(), &mut replay);
        let journal =
            Arc::new(journal.map_err(|error| format!("cannot open the journal: {error}"))?);
        let recovered = replay.recovery.finish();
        ensure(recovered.quarantined.is_empty(), || {
            format!("quarantined records: {:?}", recovered.quarantined)
        })?;
        let options = menzil_cluster::Options {
            node: id,
            seed: env.prng.next(),
            log_retention_bytes: scenario.log_bytes,
            entry_bytes: scenario.entry_bytes,
            node_timeout_ms: 1000,
            shard: scenario.shard.clone(),
        };
        let now_ms = epoch_ms + env.step * STEP_MS;
        // The wake-up callback does nothing, because the simulation polls the engine.
        let mut engine = Engine::new(Arc::clone(&journal), recovered, options, now_ms, || ())
            .map_err(|error| error.to_string())?;
        let missing = engine.counters().records_missing;
        ensure(missing == 0 || env.has_lossy_snapshot, || {
            format!("{missing} records that queues need cannot be read")
        })?;
        engine.set_nodes(&env.plans.last().expect("a first plan").nodes);
        engine.set_prepares_transfers(env.scenario.has_resuming_clients);
        Ok(Self {
            id,
            start_step: env.step,
            disk: disk.clone(),
            journal,
            engine,
            drivers: BTreeMap::new(),
            catalog_leadership: None,
            handoffs: BTreeMap::new(),
            groups_with_known_leader: BTreeSet::new(),
            plan_version: None,
            storage: Storage::default(),
            leadership_events: VecDeque::new(),
            reads: VecDeque::new(),
            epoch_ms,
            tick_step: 0,
            has_pending_work: false,
            paused_until: 0,
            stalled_until: 0,
            memory_alarm_until: 0,
            slow_promotion_until: 0,
            long_batch_until: 0,
        })
    }

    pub(super) fn now_ms(&self, env: &Env) -> u64 {
        self.epoch_ms + env.step * STEP_MS
    }

    /// Whether the node executes the commands of clients.
    pub(super) fn is_serving(&self, env: &Env) -> bool {
        self.paused_until.max(self.long_batch_until) <= env.step
            && !self.journal.is_reserve_exhausted()
    }

    /// Returns the leadership whose slow promotion is under way, if any.
    fn slow_promotion(&self, env: &Env) -> Option<&Arc<Leadership>> {
        match self.leadership_events.front()? {
            Event::Promoted {
                leadership,
                shard: Some(_),
            } if env.step < self.slow_promotion_until => Some(leadership),
            _ => None,
        }
    }

    /// Chooses the leaderships whose shards are in a batch of commands while the engine runs.
    fn busy_leaderships(&self, env: &mut Env) -> Vec<Arc<Leadership>> {
        let mut busy: Vec<_> = self.slow_promotion(env).cloned().into_iter().collect();
        if env.step < self.long_batch_until || env.prng.one_in(8) {
            busy.extend(
                self.drivers
                    .values()
                    .map(|driver| Arc::clone(&driver.leadership)),
            );
        }
        busy
    }

    fn receive(&mut self, from: NodeId, message: Message, env: &Env) -> CheckResult {
        if env.election_bug == Some(ElectionBug::WokenFollower) && elections::is_claims(&message) {
            // Without its claims, a follower cannot tell an idle leader from a lost one.
            return Ok(());
        }
        self.engine
            .receive(from, message, self.now_ms(env))
            .map_err(|error| error.to_string())
    }

    pub(super) fn run_engine(&mut self, env: &mut Env) -> CheckResult {
        let busy = self.busy_leaderships(env);
        let _batches: Vec<_> = busy
            .iter()
            .map(|leadership| leadership.begin_proposal())
            .collect();

        let now_ms = self.now_ms(env);
        while let Some(input) = env.network.receive(self.id, env.step) {
            match input {
                network::Input::ConnectionLost(node) => self.engine.mark_lost(node),
                network::Input::Frame(from, frame) => {
                    for message in Message::decode_all(from, &frame).ok_or("a malformed frame")? {
                        self.receive(from, message, env)?;
                    }
                }
            }
        }
        if env.step >= self.tick_step {
            self.tick_step = env.step + TICK_MS / STEP_MS;
            self.engine.set_resources(Resources {
                has_disk_space: self.journal.space() == Space::Ample,
                has_memory_alarm: env.step < self.memory_alarm_until,
                spare_bytes: env.scenario.spare_bytes,
                catch_up_bytes: u64::MAX,
            });
            self.engine.tick(now_ms);
            if env.scenario.has_resuming_clients {
                self.record_known_leaders();
            }
        }
        self.has_pending_work = self
            .engine
            .process_pending(now_ms)
            .map_err(|error| error.to_string())?;
        self.dispatch(env)
    }

    /// Sends the engine's messages, in one bulk frame and one ordinary frame for each peer, and
    /// queues its other events for the simulated threads.
    fn dispatch(&mut self, env: &mut Env) -> CheckResult {
        let mut frames: BTreeMap<(NodeId, bool), Vec<u8>> = BTreeMap::new();
        for event in self.engine.take_events() {
            env.elections.check_leadership(&event)?;
            match event {
                Event::Suspended(_) => env.report.increment("leaderships suspended", 1),
                Event::Continued(_) => env.report.increment("leaderships continued", 1),
                Event::Send { to, message } => {
                    let frame = frames.entry((to, message.is_bulk())).or_default();
                    let start = frame.len();
                    message.encode(frame);
                    env.elections.record_message(self.id, to, &frame[start..])?;
                    env.trace
                        .hash_bytes(&frame[start..frame.len().min(start + HASHED_BYTES_MAX)]);
                }
                Event::Committed(leadership) => self.record_voters(leadership.group, env),
                Event::Reload(group) => self.storage.jobs.push_back(Job::Reload(group)),
                Event::SnapshotRequested { group, to } => {
                    self.storage.jobs.push_back(Job::Snapshot(group, to));
                }
                Event::FollowerDiskFull { group, node } => {
                    let has_started = self.engine.rebuild_follower(group, node);
                    env.report.increment("replicas rebuilt", has_started.into());
                }
                Event::Read(read) => self.reads.push_back(read),
                Event::Warning {
                    group,
                    node,
                    what: Warning::Diverged,
                } => {
                    return Err(format!(
                        "node {node} seems to have another history of {group:?}"
                    ));
                }
                Event::ViewChanged | Event::Warning { .. } => {}
                change => self.leadership_events.push_back(change),
            }
        }
        for ((to, _), frame) in frames {
            env.network
                .send(self.id, to, &frame.into(), env.step, &mut env.prng);
        }
        Ok(())
    }

    fn record_known_leaders(&mut self) {
        let groups = self.engine.groups();
        self.groups_with_known_leader
            .retain(|group| groups.contains(group));
        for group in groups {
            let leader = self.engine.status(group).and_then(|status| status.leader);
            if leader.is_some_and(|leader| leader != self.id) {
                self.groups_with_known_leader.insert(group);
            }
        }
    }

    fn record_voters(&self, group: GroupId, env: &mut Env) {
        if let Some(status) = self.engine.status(group) {
            env.history.record_voters(group, status.members.voters);
        }
    }

    /// Handles the next change of leadership or of the catalog.
    pub(super) fn run_leadership(&mut self, env: &mut Env) -> CheckResult {
        if self.slow_promotion(env).is_some() {
            return Ok(());
        }
        match self.leadership_events.pop_front() {
            Some(Event::Promoted { leadership, shard }) => {
                self.become_leader(leadership, shard, env)?;
            }
            Some(Event::TransferPlanned { leadership, to, .. }) => {
                if let Some(driver) = self.drivers.get_mut(&leadership.group) {
                    driver.planned_move = Some(Move::new(to));
                }
            }
            Some(Event::Demoted(leadership)) => self.step_down(&leadership, env),
            Some(Event::CatalogCommitted { facts, .. }) => {
                if let Some(version) = facts.iter().filter_map(plan::decode_version).next_back() {
                    self.apply_plan(version, env)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Starts to lead a group. Only the catalog has no shard.
    fn become_leader(
        &mut self,
        leadership: Arc<Leadership>,
        shard: Option<Box<Shard>>,
        env: &mut Env,
    ) -> CheckResult {
        let group = leadership.group;
        let term = leadership.term;
        env.trace_event(format_args!(
            "node {} leads {group:?} in term {term}",
            self.id
        ));
        env.elections.record_leader(group, term, self.id)?;
        self.record_voters(group, env);
        let Some(shard) = shard else {
            self.catalog_leadership = Some(leadership);
            return Ok(());
        };
        // Only `Bug::StaleFacts` leaves uncommitted facts of the previous leader here.
        for fact in env.stale_facts.remove(&group).unwrap_or_default() {
            leadership.begin_proposal().append_encoded(&fact);
        }
        let mut driver = Driver::new(leadership, shard, Arc::clone(&self.journal), env.bug);
        if env.scenario.has_resuming_clients {
            self.prepare_resumption(&mut driver, env)?;
        }
        // An empty batch executes the start command that a new driver has queued.
        driver.run_batch(self.now_ms(env), Vec::new());
        self.drivers.insert(group, driver);
        Ok(())
    }

    fn step_down(&mut self, leadership: &Leadership, env: &mut Env) {
        let group = leadership.group;
        env.trace_event(format_args!("node {} no longer leads {group:?}", self.id));
        if group == GroupId::CATALOG {
            self.catalog_leadership = None;
            return;
        }
        // With this planted bug, the deposed leader continues to serve its clients.
        if env.bug == Some(Bug::OldConfirm) {
            return;
        }
        let stale = self
            .drivers
            .remove(&group)
            .into_iter()
            .flat_map(|driver| driver.facts)
            .filter(|(index, _)| *index > leadership.committed());
        env.stale_facts
            .insert(group, stale.map(|(_, fact)| fact).collect());
    }

    fn apply_plan(&mut self, version: usize, env: &Env) -> CheckResult {
        ensure(self.plan_version <= Some(version), || {
            "the catalog goes back".into()
        })?;
        self.plan_version = Some(version);
        let plan = &env.plans[version];
        self.engine.set_nodes(&plan.nodes);
        self.engine
            .set_groups(plan.placements.clone(), plan.next_group)
            .map_err(|error| error.to_string())?;
        Ok(())
    }

    pub(super) fn run_reads(&mut self, env: &mut Env) -> CheckResult {
        let Some(read) = self.reads.pop_front() else {
            return Ok(());
        };
        env.report.increment("reads of the log", 1);
        self.engine
            .finish_read(read.run(&self.journal))
            .map_err(|error| error.to_string())
    }

    /// Runs the timers and queued commands of the shards that this node leads.
    pub(super) fn run_shards(&mut self, env: &Env) {
        let now_ms = self.now_ms(env);
        for driver in self.drivers.values_mut() {
            if env.is_recovering {
                // A higher memory limit lets the queues drain quickly at the end of the run.
                driver.shard.set_content_bytes_max(1 << 20);
            }
            if driver.has_work(now_ms) && !self.journal.is_reserve_exhausted() {
                driver.run_batch(now_ms, vec![Input::Expire]);
            }
        }
    }

    /// Reads a record on behalf of a replica that cannot read its own copy.
    pub(super) fn read_record_for_peer(&self, group: GroupId, fact: u64) -> RecordCopy {
        match self.engine.locate_fact(group, fact) {
            Some(location) => self
                .journal
                .payload(location.shard, RecordIndex(location.index))
                .map_or(RecordCopy::Damaged, RecordCopy::Found),
            None => RecordCopy::Unknown,
        }
    }
}

/// The real recovery, unless [`Bug::NoTombstone`] is planted.
struct HostRecovery {
    recovery: Recovery,
    bug: Option<Bug>,
}

impl Replay for HostRecovery {
    fn checkpoint(&mut self, shard: ShardId, index: u64, payload: &[u8]) -> CheckResult {
        // A removed replica leaves a `Retired` record, which preserves its last vote. The record
        // starts with 0xC1, 5 after a four-byte length. The planted bug drops the vote.
        let payload = match (self.bug, payload) {
            (Some(Bug::NoTombstone), [_, _, _, _, 0xC1, 5, ..]) => &[0, 0, 0, 3, 0xC1, 5, 0],
            _ => payload,
        };
        self.recovery.checkpoint(shard, index, payload)
    }

    fn record(&mut self, position: Position, class: Class, payload: &[u8]) -> CheckResult {
        self.recovery.record(position, class, payload)
    }

    fn quarantined(&mut self, position: Position, class: Class, what: &Damage) {
        self.recovery.quarantined(position, class, what);
    }
}
