//! The settings of a run, the parameters derived from its seed, and its report.
//!
//! A run is one simulation of a cluster. A planted bug is a deliberate error that the checks must
//! detect.

use std::collections::BTreeMap;
use std::fmt;

use menzil_core::ShardSettings;
use menzil_core::testing::MemoryScratch;

use super::{ElectionBug, RelayBug};
use crate::prng::Prng;

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The seed for all random choices. An even seed has three nodes, an odd one five.
    pub seed: u64,
    /// Steps with faults, of 10 ms each.
    pub steps: u64,
    /// A planted bug.
    pub bug: Option<Bug>,
    /// Lines of the trace to keep for a failure.
    pub trace_lines: usize,
}

/// A bug that can be planted in the simulated host; see `PLANTED.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A deposed leader releases its output when another leader commits the same index.
    OldConfirm,
    /// The uncommitted facts of a deposed leader are forwarded to its successor.
    StaleFacts,
    /// The reply to a request that wrote nothing does not wait for the next Raft entry to commit.
    NoBarrier,
    /// The journal is told that a record is no longer needed before the Raft entry that frees the
    /// record is committed.
    EarlyRelease,
    /// The entry that ends with a message's chunks is marked as the end of a batch.
    SplitBatch,
    /// A leader drops a damaged message without asking the other replicas.
    DropDamaged,
    /// When a node starts, it forgets the last votes of its removed replicas.
    NoTombstone,
    /// Confirms of the stream protocol do not wait for their commit.
    EarlyStream,
}

/// The results of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The hash of the trace.
    pub trace: u64,
    counts: BTreeMap<&'static str, u64>,
}

/// The parameters of a run that are derived from its seed.
pub(super) struct Scenario {
    pub(super) nodes: u64,
    /// The upper bound on the messages that a publisher sends at once.
    pub(super) batch_max: u64,
    pub(super) shard: ShardSettings,
    pub(super) journal: menzil_journal::Options,
    /// The amount of Raft log that is retained for followers.
    pub(super) log_bytes: u64,
    /// The bytes of log that a disk can keep for members that are absent or out of space.
    pub(super) spare_bytes: u64,
    /// The size at which a Raft entry is complete and the next entry begins.
    pub(super) entry_bytes: usize,
    /// Whether one node's disk returns damaged bodies. Groups then have at least two voters, so
    /// that a good copy exists.
    pub(super) has_read_corruption: bool,
    /// The average number of steps between two faults.
    pub(super) fault_one_in: u64,
    pub(super) checkpoint_one_in: u64,
    /// Whether the clients stay connected across changes of leader.
    pub(super) has_resuming_clients: bool,
    /// Whether the run has only those faults that must cause no election.
    pub(super) has_stable_leaders: bool,
}

impl Settings {
    /// Creates the settings for a run without a planted bug.
    pub fn new(seed: u64, steps: u64) -> Self {
        Self {
            seed,
            steps,
            bug: None,
            trace_lines: 40,
        }
    }

    /// The command that repeats this run.
    pub fn command(&self) -> String {
        self.format_command("cluster", self.bug)
    }

    /// The command that repeats this run with resuming clients.
    #[doc(hidden)]
    pub fn resuming_command(&self, bug: Option<RelayBug>) -> String {
        self.format_command("resume", bug)
    }

    /// The command that repeats this run with faults that must cause no election.
    #[doc(hidden)]
    pub fn stable_command(&self, bug: Option<ElectionBug>) -> String {
        self.format_command("stable", bug)
    }

    fn format_command(&self, mode: &str, bug: Option<impl fmt::Debug>) -> String {
        let bug = bug.map_or_else(String::new, |bug| format!(" --sabotage {bug:?}"));
        let seed = self.seed;
        let steps = self.steps;
        format!("cargo run -p menzil-sim -- {mode} --seed {seed} --steps {steps}{bug}")
    }
}

impl Bug {
    /// Looks up a bug by its variant name.
    pub fn from_name(name: &str) -> Option<Self> {
        let bugs = [
            Self::OldConfirm,
            Self::StaleFacts,
            Self::NoBarrier,
            Self::EarlyRelease,
            Self::SplitBatch,
            Self::DropDamaged,
            Self::NoTombstone,
            Self::EarlyStream,
        ];
        bugs.into_iter().find(|bug| format!("{bug:?}") == name)
    }
}

impl Report {
    /// Returns the counter named `name`. `operations` counts client requests, except those that set
    /// up a connection.
    pub fn count(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (name, count) in &other.counts {
            self.increment(name, *count);
        }
    }

    pub(super) fn increment(&mut self, name: &'static str, count: u64) {
        *self.counts.entry(name).or_default() += count;
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts = self.counts.iter();
        counts.try_for_each(|(name, count)| writeln!(f, "{count:>10} {name}"))
    }
}

impl Scenario {
    pub(super) fn new(settings: &Settings, prng: &mut Prng) -> Self {
        let mut scenario = Self::random(settings.seed, prng);
        // Small limits and frequent checkpoints expose a planted bug within a short run.
        if let Some(bug) = settings.bug {
            scenario.has_read_corruption = bug == Bug::DropDamaged;
            scenario.shard.content_bytes_max = 1000;
            scenario.entry_bytes = 300;
            scenario.batch_max = 6;
            scenario.log_bytes = 0;
            scenario.checkpoint_one_in = 10;
            scenario.fault_one_in = if bug == Bug::NoTombstone { 15 } else { 100 };
        }
        scenario
    }

    pub(super) fn prepare_resumption(&mut self, prng: &mut Prng) {
        self.has_resuming_clients = true;
        self.has_read_corruption = false;
        self.fault_one_in = prng.pick(&[20, 40, 80]);
        self.checkpoint_one_in = prng.pick(&[30, 100, 300]);
    }

    fn random(seed: u64, prng: &mut Prng) -> Self {
        Self {
            nodes: if seed.is_multiple_of(2) { 3 } else { 5 },
            batch_max: prng.pick(&[6, 20, 60]),
            shard: ShardSettings {
                content_bytes_max: prng.pick(&[1000, 20_000, 1 << 20]),
                index_page_entries: prng.pick(&[4, 64]),
                index_bytes_max: prng.pick(&[0, 1 << 20]),
                scratch: Some(MemoryScratch::shared()),
                chunk_bytes: prng.pick(&[256, 1024]),
                ..ShardSettings::default()
            },
            journal: menzil_journal::Options {
                segment_bytes: prng.pick(&[32 << 10, 64 << 10]),
                record_bytes_max: 1 << 20,
                checkpoint_reserve_bytes: 16 << 10,
                log_reserve_bytes: 16 << 10,
                evacuation_reserve_bytes: 8 << 10,
                evacuate_below_percent: 90,
                evacuate_age_segments: 1,
                ..menzil_journal::Options::default()
            },
            log_bytes: prng.pick(&[0, 32 << 10, 1 << 20]),
            spare_bytes: prng.pick(&[0, u64::MAX]),
            entry_bytes: prng.pick(&[300, 2000, 8000]),
            has_read_corruption: prng.one_in(4),
            fault_one_in: prng.pick(&[30, 80, 200]),
            checkpoint_one_in: prng.pick(&[10, 30, 100]),
            has_resuming_clients: false,
            has_stable_leaders: false,
        }
    }
}
