//! The settings of a run, and the parameters derived from its seed.
//!
//! A run is one simulation of a single node. A field whose name ends in `_one_in` gives an event
//! the probability of one in that number.

use menzil_core::ShardSettings;
use menzil_core::testing::MemoryScratch;
use menzil_journal::Options;

use crate::node::NodeSettings;
use crate::prng::Prng;
use crate::sabotage::Sabotage;

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The seed for all random choices.
    pub seed: u64,
    /// The number of steps to run.
    pub steps: u64,
    /// The planted bug, if any.
    pub sabotage: Option<Sabotage>,
    /// The feature level. Level 1 adds dead-lettering and priorities. Level 2 also adds delays,
    /// delivery limits, message groups, deduplication and policies.
    pub later: usize,
    /// Lines of the trace to keep for a failure; 0 keeps none.
    pub trace_lines: usize,
}

impl Settings {
    /// The highest feature level.
    pub const LATER_MAX: usize = 2;

    /// Creates the settings for a run at feature level 0, without a planted bug.
    pub fn new(seed: u64, steps: u64) -> Self {
        Self {
            seed,
            steps,
            sabotage: None,
            later: 0,
            trace_lines: 40,
        }
    }

    /// The command that repeats this run.
    pub fn command(&self) -> String {
        let sabotage = self
            .sabotage
            .map_or_else(String::new, |bug| format!(" --sabotage {bug:?}"));
        let later = match self.later {
            0 => String::new(),
            level => format!(" --later {level}"),
        };
        format!(
            "cargo run -p menzil-sim -- --seed {} --steps {}{later}{sabotage}",
            self.seed, self.steps
        )
    }

    /// Sets the feature level, from 0 to [`Self::LATER_MAX`].
    #[must_use]
    pub fn later(mut self, level: usize) -> Self {
        self.later = level.min(Self::LATER_MAX);
        self
    }

    /// Plants a bug.
    #[must_use]
    pub fn with(mut self, sabotage: Sabotage) -> Self {
        self.sabotage = Some(sabotage);
        self
    }
}

/// The parameters of a run that are derived from its seed.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) node: NodeSettings,
    pub(crate) chunk_bytes: usize,
    /// Whether clients use AMQP sessions instead of sending commands directly to the shard.
    pub(crate) uses_amqp: bool,
    /// The approximate maximum size of a large message body.
    pub(crate) large_bytes: usize,
    /// The maximum number of unconfirmed publishes on a channel.
    pub(crate) unconfirmed_max: u64,
    pub(crate) transient_one_in: u64,
    pub(crate) purge_one_in: u64,
    /// The percentage of traffic that goes to the queues of feature levels 1 and 2.
    pub(crate) feature_percent: u64,
    pub(crate) close_channel_one_in: u64,
    pub(crate) clients: u64,
    /// A fault occurs in one of this many steps, on average.
    pub(crate) fault_one_in: u64,
    /// Whether the disk is full most of the time.
    pub(crate) is_short_of_space: bool,
    pub(crate) disconnect_one_in: u64,
    /// The policy changes in one of this many steps, on average.
    pub(crate) policy_one_in: u64,
    /// A copy of the disk is recovered and checked in one of this many steps, on average.
    pub(crate) audit_one_in: u64,
    /// The broker's invariants are checked in one of this many batches of commands, on average.
    pub(crate) check_one_in: u64,
    /// The relative probability that a step is a journal commit.
    pub(crate) commit_weight: u64,
    /// The relative probability that a step is a client action.
    pub(crate) client_action_weight: u64,
}

impl Scenario {
    pub(crate) fn new(settings: &Settings, prng: &mut Prng) -> Self {
        let chunk_bytes = prng.pick(&[1024, 4096]);
        Self {
            node: random_node_settings(settings, chunk_bytes, prng),
            chunk_bytes,
            uses_amqp: !prng.one_in(3),
            large_bytes: 9000,
            unconfirmed_max: prng.pick(&[1, 8, 30]),
            transient_one_in: prng.pick(&[2, 6, 20]),
            purge_one_in: prng.pick(&[8, 60]),
            feature_percent: if settings.later > 0 {
                prng.pick(&[40, 90])
            } else {
                0
            },
            close_channel_one_in: prng.pick(&[50, 300, 2000]),
            clients: 3 + prng.below(4),
            fault_one_in: prng.pick(&[200, 600, 1500]),
            is_short_of_space: prng.one_in(4),
            disconnect_one_in: prng.pick(&[100, 400, 3000]),
            audit_one_in: prng.pick(&[80, 250]),
            policy_one_in: 150,
            check_one_in: 8,
            commit_weight: prng.pick(&[1, 5, 20]),
            client_action_weight: prng.pick(&[5, 15, 30]),
        }
    }
}

fn random_node_settings(settings: &Settings, chunk_bytes: usize, prng: &mut Prng) -> NodeSettings {
    let shard = ShardSettings {
        reply_bytes_max: 64 << 20,
        content_bytes_max: prng.pick(&[0, 0, 4000, 1 << 20]),
        index_page_entries: prng.pick(&[1, 4, 4, 64]),
        index_bytes_max: prng.pick(&[0, 0, 200, 1 << 20]),
        scratch: Some(MemoryScratch::shared()),
        credit_bytes: prng.pick(&[500, 4000, 1 << 20]),
        transaction_bytes_max: 1 << 20,
        chunk_bytes,
        consumers_per_channel_max: 100,
        dead_letter_counts_client_headers: false,
        ..ShardSettings::default()
    };
    let journal = Options {
        segment_bytes: prng.pick(&[16 << 10, 16 << 10, 64 << 10]),
        record_bytes_max: 1 << 20,
        checkpoint_reserve_bytes: 8 << 10,
        prepared_segments: 2,
        spare_segments_max: 2,
        log_reserve_bytes: 8 << 10,
        evacuation_reserve_bytes: 4 << 10,
        evacuate_below_percent: 90,
        evacuate_age_segments: 1,
        evacuate_bytes: 8 << 10,
        ..Options::default()
    };
    // A publish requires enough free space for the chunks of the largest message and their
    // overhead.
    let free_bytes_min = Some(12_000);
    NodeSettings {
        shard,
        journal,
        bug: settings.sabotage,
        seed: settings.seed,
        free_bytes_min,
        feature_level: settings.later,
    }
}
