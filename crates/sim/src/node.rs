//! One node: a shard and its journal, driven as the server drives them, one step at a time.
//!
//! The shard is the state of the virtual host. A planted bug ([`Sabotage`]) is a deliberate error
//! that the simulation must detect.
//!
//! A *fetch* is a queue's request to read messages back from the journal. A message's *origin* is
//! its position there, and a large body is stored in separate *chunk* records.

use std::sync::Arc;

use menzil_core::{
    ChannelKey, Command, Effect, FetchRequest, Rejection, Request, Shard, ShardSettings,
};
use menzil_journal::testing::{MemoryDisk, freeze_at};
use menzil_journal::{CheckpointError, Freeze, Journal, Options, Space, StorageError};
use menzil_model::fact::{Content, Origin, Published};
use menzil_model::{DeliveryTag, Fact, Message, Name, Properties, QueueId, RecordIndex};

use crate::disk::SimDisk;
use crate::log::{NodeLog, SHARD};
use crate::policy;
use crate::prng::Prng;
use crate::recovery::{Recovery, write_checkpoint_fact};
use crate::requeue_at_tail::RequeueAtTail;
use crate::sabotage::Sabotage;
use crate::topology::FeatureLevel;

/// The configuration of a node.
#[derive(Clone, Debug)]
pub(crate) struct NodeSettings {
    pub(crate) shard: ShardSettings,
    pub(crate) journal: Options,
    pub(crate) bug: Option<Sabotage>,
    pub(crate) seed: u64,
    /// The features that the run uses.
    pub(crate) feature_level: FeatureLevel,
    /// The free journal space that a publish requires. `None` disables the check.
    pub(crate) free_bytes_min: Option<u64>,
}

impl NodeSettings {
    fn open_log<'a>(&self, journal: &'a Journal<SimDisk>, prng: &'a mut Prng) -> NodeLog<'a> {
        NodeLog::new(journal, self.bug, self.free_bytes_min, prng)
    }
}

/// Messages to read for a queue.
#[derive(Clone, Debug)]
pub(crate) struct Fetch {
    pub(crate) queue: QueueId,
    pub(crate) wanted: Vec<FetchRequest>,
}

/// A callback that receives each command before it is executed, and its effects afterwards.
pub(crate) type CommandObserver<'a> = dyn FnMut(&Shard, Option<&Command>, Vec<Effect>) + 'a;

/// A checkpoint that cannot be installed until its last record is committed.
#[derive(Debug)]
struct PendingCheckpoint {
    freeze: Freeze,
    payload: Vec<u8>,
}

/// A running node: its shard, journal and pending reads.
pub(crate) struct Node {
    pub(crate) shard: Shard,
    pub(crate) journal: Journal<SimDisk>,
    pub(crate) fetches: Vec<Fetch>,
    /// The checkpoint that is captured but not installed yet.
    pending_checkpoint: Option<PendingCheckpoint>,
    /// The number of batches that the journal had written at the last checkpoint.
    batches_at_checkpoint: u64,
    requeue_at_tail: RequeueAtTail,
    prng: Prng,
    settings: NodeSettings,
}

impl Node {
    /// Starts a node, recovering its state from `disk`.
    pub(crate) fn start(
        disk: &MemoryDisk,
        settings: &NodeSettings,
        now: u64,
    ) -> Result<Self, String> {
        let mut recovery = Recovery::new(settings.shard.clone(), settings.bug, settings.seed ^ now);
        let disk = SimDisk::new(disk.clone(), settings.bug);
        let journal = Journal::open(disk, settings.journal.clone(), &mut recovery)
            .map_err(|error| error.to_string())?;
        if !recovery.quarantined.is_empty() {
            return Err(format!("quarantined records: {:?}", recovery.quarantined));
        }
        // Tell the journal which records the recovered queues refer to, so that it can free the
        // others.
        let mut shard = recovery.shard;
        shard.for_each_reference(&mut |first, count, references| {
            journal.restore_references(SHARD, first, count, references);
        });
        journal.finish_restoring_references();
        let mut prng = Prng::new(settings.seed ^ now);
        let mut log = settings.open_log(&journal, &mut prng);
        shard.start(now, &Name::from("/"), &mut log);
        drop(log);
        Ok(Self {
            shard,
            journal,
            fetches: Vec::new(),
            pending_checkpoint: None,
            batches_at_checkpoint: 0,
            requeue_at_tail: RequeueAtTail::default(),
            prng,
            settings: settings.clone(),
        })
    }

    pub(crate) fn committed(&self) -> u64 {
        self.journal.committed(SHARD)
    }

    pub(crate) fn appended(&self) -> u64 {
        self.journal.appended(SHARD)
    }

    /// Executes the commands from one socket read, and passes their effects to `observer`.
    /// Consecutive acknowledgements are executed together. Returns whether the journal committed
    /// during the batch.
    pub(crate) fn run_batch(
        &mut self,
        now: u64,
        commands: Vec<Command>,
        observer: &mut CommandObserver<'_>,
    ) -> bool {
        let mut log = self.settings.open_log(&self.journal, &mut self.prng);
        let mut commands = commands.into_iter().peekable();
        while let Some(command) = commands.next() {
            observer(&self.shard, Some(&command), Vec::new());
            let mut effects = Vec::new();
            if let Some((channel, first)) = single_ack(&command) {
                let mut tags = vec![first];
                while let Some((next, tag)) = commands.peek().and_then(single_ack)
                    && next == channel
                {
                    observer(&self.shard, commands.next().as_ref(), Vec::new());
                    tags.push(tag);
                }
                self.shard
                    .acknowledge_each(now, channel, &tags, &mut log, &mut effects);
            } else if self.settings.bug == Some(Sabotage::RequeueAtEnd) {
                self.requeue_at_tail
                    .execute(&mut self.shard, now, command, &mut log, &mut effects);
            } else {
                let command = sabotage_rejection(self.settings.bug, command);
                self.shard.execute(now, command, &mut log, &mut effects);
            }
            collect_fetches(&mut self.fetches, &effects);
            observer(&self.shard, None, effects);
        }
        self.shard.finish(&mut log);
        log.has_committed
    }

    /// Whether the shard released more references to a record than it held. This is ignored with a
    /// planted bug, which must be caught by its visible symptoms.
    pub(crate) fn has_excess_releases(&self) -> bool {
        self.settings.bug.is_none() && self.journal.counters().released_unknown > 0
    }

    /// Runs the shard's due timers.
    pub(crate) fn run_timers(&mut self, now: u64) -> Vec<Effect> {
        let mut log = self.settings.open_log(&self.journal, &mut self.prng);
        let mut effects = Vec::new();
        self.shard.expire(now, &mut log, &mut effects);
        collect_fetches(&mut self.fetches, &effects);
        effects
    }

    /// Sets or clears the policy. Returns the record index of the change, if there was one.
    pub(crate) fn set_policy(&mut self, now: u64, limit: Option<u64>) -> Option<u64> {
        let mut log = self.settings.open_log(&self.journal, &mut self.prng);
        let mut effects = Vec::new();
        let shard = &mut self.shard;
        let index = if let Some(limit) = limit {
            let policy = policy::policy(limit);
            shard.set_policy(now, policy, &mut log, &mut effects).ok()
        } else {
            let name = Name::from(policy::POLICY);
            let is_operator_policy = false;
            shard.clear_policy(now, &name, is_operator_policy, &mut log, &mut effects)
        };
        debug_assert!(effects.is_empty(), "nobody hears of a policy");
        index
    }

    /// Reads one message of a fetch. `read_count` counts the reads, so that planted bugs can affect
    /// only some.
    pub(crate) fn read(
        &self,
        fetch: &Fetch,
        wanted: &FetchRequest,
        read_count: u64,
    ) -> Result<Arc<Message>, String> {
        let mut origin = wanted.origin;
        if self.settings.bug == Some(Sabotage::FetchSwapped) && read_count.is_multiple_of(5) {
            let others = self
                .fetches
                .iter()
                .chain([fetch])
                .flat_map(|fetch| &fetch.wanted);
            if let Some(other) = others
                .map(|other| other.origin)
                .find(|candidate| *candidate != origin)
            {
                origin = other;
            }
        }
        let mut chunks: Vec<u64> = wanted.chunks.indexes().collect();
        if self.settings.bug == Some(Sabotage::ChunkMissing) && read_count.is_multiple_of(3) {
            chunks.pop();
        }
        let message = read_message(&self.journal, origin, &chunks)?;
        if self.settings.bug == Some(Sabotage::GroupForgotten) {
            return Ok(Arc::new(without_headers(&message)));
        }
        Ok(message)
    }

    /// Freezes the state for a checkpoint, unless one is already pending.
    pub(crate) fn begin_checkpoint(&mut self) {
        if self.pending_checkpoint.is_some() {
            return;
        }
        let mut log = self.settings.open_log(&self.journal, &mut self.prng);
        self.shard.finish(&mut log);
        drop(log);
        let mut payload = Vec::new();
        self.shard
            .freeze()
            .write(&mut |fact| write_checkpoint_fact(fact, &mut payload));
        if self.settings.bug == Some(Sabotage::LiveSegmentRecycled) {
            self.release_half();
        }
        let mut freeze = self.journal.freeze(SHARD);
        if self.settings.bug == Some(Sabotage::CheckpointUncommitted) {
            freeze = freeze_at(freeze, self.committed());
        }
        self.pending_checkpoint = Some(PendingCheckpoint { freeze, payload });
    }

    /// Releases half of the records that are still needed, for a planted bug.
    fn release_half(&self) {
        let mut needed = Vec::new();
        self.shard
            .for_each_reference(&mut |first, count, references| {
                needed.extend((first..first + count).map(|index| (index, references)));
            });
        needed.sort_unstable();
        let half = needed.len() / 2;
        for (index, references) in needed.into_iter().skip(half) {
            self.journal.batch().release(SHARD, index, references);
        }
    }

    /// Whether a full disk calls for a checkpoint now. The server then writes one each second,
    /// which the simulation approximates by [`FULL_BATCHES_MAX`] journal batches.
    pub(crate) fn is_checkpoint_due(&self) -> bool {
        let written = self.journal.counters().batches - self.batches_at_checkpoint;
        self.journal.space() == Space::Full && written >= FULL_BATCHES_MAX
    }

    /// Installs the pending checkpoint if its records are committed. Returns whether it did.
    pub(crate) fn install_checkpoint(&mut self) -> Result<bool, String> {
        let committed = self.committed();
        let Some(pending_checkpoint) = self
            .pending_checkpoint
            .take_if(|pending_checkpoint| pending_checkpoint.freeze.index() <= committed)
        else {
            return Ok(false);
        };
        let payload: &[&[u8]] = &[&pending_checkpoint.payload];
        self.batches_at_checkpoint = self.journal.counters().batches;
        let result = self
            .journal
            .install_checkpoint(pending_checkpoint.freeze, payload);
        match result {
            Ok(()) => Ok(true),
            Err(CheckpointError::Full | CheckpointError::Older { .. }) => Ok(false),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Runs one step of space reclamation. Returns the number of records moved.
    pub(crate) fn reclaim_space(&self) -> Result<u64, String> {
        let evacuated = self.journal.reclaim_step();
        evacuated
            .map(|evacuated| evacuated.map_or(0, |evacuated| evacuated.records))
            .map_err(|error| error.to_string())
    }

    /// Runs one group commit. Returns whether there was anything to commit.
    pub(crate) fn run_commit(&self) -> Result<bool, StorageError> {
        self.journal.step().map(|commit| commit.is_some())
    }

    /// Stops the node cleanly.
    pub(crate) fn stop(mut self) -> Result<(), StorageError> {
        let mut log = self.settings.open_log(&self.journal, &mut self.prng);
        self.shard.stop(&mut log);
        drop(log);
        self.journal.finish()
    }
}

/// The number of journal batches between checkpoints on a full disk. It must stay below the 15
/// batches that fit into the segment that the journal reserves for this case.
const FULL_BATCHES_MAX: u64 = 4;

/// Returns the channel and delivery tag if the command acknowledges a single delivery.
fn single_ack(command: &Command) -> Option<(ChannelKey, DeliveryTag)> {
    let Command::Request { channel, request } = command else {
        return None;
    };
    let Request::Ack {
        delivery_tag,
        multiple: false,
    } = request
    else {
        return None;
    };
    Some((*channel, *delivery_tag))
}

fn collect_fetches(fetches: &mut Vec<Fetch>, effects: &[Effect]) {
    for effect in effects {
        if let Effect::Fetch { queue, wanted, .. } = effect {
            fetches.push(Fetch {
                queue: *queue,
                wanted: wanted.clone(),
            });
        }
    }
}

/// Reads a message and its body chunks from the journal.
pub(crate) fn read_message(
    journal: &Journal<SimDisk>,
    origin: Origin,
    chunks: &[u64],
) -> Result<Arc<Message>, String> {
    let record = read_record(journal, origin.index)?;
    let published = extract_publish(record, origin.part).ok_or("the record holds no message")?;
    let message = published.message.ok_or("the record holds no content")?;
    if chunks.is_empty() {
        return Ok(message);
    }
    let mut parts = Vec::with_capacity(chunks.len());
    for chunk in chunks {
        match read_record(journal, *chunk)? {
            Fact::Chunk(part) => parts.push(part),
            other => return Err(format!("record {chunk} is no part of a body: {other:?}")),
        }
    }
    let whole = Message::new(
        &Name::truncated_from(message.exchange()),
        &Name::truncated_from(message.routing_key()),
        message.properties(),
        parts,
        0,
    );
    Ok(Arc::new(whole.with_notes(message.notes())))
}

/// Turns `basic.reject` into `basic.nack`, which does not count towards the delivery limit, for
/// [`Sabotage::LimitIgnored`].
fn sabotage_rejection(sabotage: Option<Sabotage>, mut command: Command) -> Command {
    if sabotage == Some(Sabotage::LimitIgnored)
        && let Command::Request {
            request: Request::Reject { method, .. },
            ..
        } = &mut command
    {
        *method = Rejection::Nack;
    }
    command
}

/// Removes a message's headers, for [`Sabotage::GroupForgotten`].
fn without_headers(message: &Message) -> Message {
    let (_, encoded) = Properties::split(message.properties());
    let properties = Properties::parse(encoded).unwrap_or_default();
    let mut bytes = Vec::new();
    Properties {
        headers: None,
        ..properties
    }
    .write(&mut bytes);
    let plain = Message::new(
        &Name::truncated_from(message.exchange()),
        &Name::truncated_from(message.routing_key()),
        &bytes,
        message.body_parts().collect(),
        0,
    );
    plain.with_notes(message.notes())
}

fn read_record(journal: &Journal<SimDisk>, index: u64) -> Result<Fact, String> {
    let bytes = journal
        .payload(SHARD, RecordIndex(index))
        .map_err(|error| error.to_string())?;
    Fact::decode(&bytes, Content::Keep).map_err(|error| error.to_string())
}

/// Extracts the publish at position `part` of a record, which may be a group of facts.
fn extract_publish(record: Fact, part: u32) -> Option<Published> {
    match record {
        Fact::Published(published) if part == 0 => Some(published),
        Fact::Group(facts) => match facts.into_iter().nth(usize::try_from(part).ok()?) {
            Some(Fact::Published(published)) => Some(published),
            _ => None,
        },
        _ => None,
    }
}
