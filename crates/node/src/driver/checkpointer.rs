//! Writes checkpoints, which shorten recovery and let segments be reused.
//!
//! The journal's *reserve* is disk space that is set aside so that consumers can continue on a full
//! disk. To *renew* it is to free used segments by checkpoints and make them available again.
//!
//! Invariant: a failed checkpoint loses nothing; the journal keeps every record until one succeeds.
//!
//! A *checkpoint* is a stored copy of a shard's durable state. Recovery replays only the records
//! that follow it. To *freeze* a shard is to copy its state together with its journal position.

mod batch;
mod replicas;
mod round;

pub(crate) use replicas::checkpoint_replica;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_cluster::write_checkpoint_fact;
use menzil_journal::{CheckpointError, Space};
use menzil_model::{Fact, ShardId};

use self::batch::CheckpointBatch;
use self::round::Round;
use super::Node;
use super::shard_driver::ShardDriver;
use crate::resources::alarms::Alarm;

/// A request that wakes the checkpointer before its next periodic check.
pub(crate) enum CheckpointRequest {
    /// Renew the journal's disk reserve. Clients are paused until that is done.
    RenewReserve,
    /// The journal has grown by a fraction of [`growth_threshold_bytes`]. No further request of
    /// this kind is sent while the token lives, so requests do not pile up during a slow
    /// checkpoint.
    JournalGrew {
        _token: Arc<()>,
    },
    Stop,
}

/// The time and size of the last checkpoint of all shards.
struct LastCheckpoint {
    /// Total bytes that the journal had written at that time.
    journal_bytes: u64,
    /// The size of those checkpoints in bytes.
    size: u64,
    at_ms: u64,
    took_ms: u64,
    /// When spare segments were last trimmed.
    trimmed_ms: u64,
}

/// Writes checkpoints whenever they are due, until the server stops.
pub(crate) fn checkpoint_loop(node: &Arc<Node>, requests: &Receiver<CheckpointRequest>) {
    let mut last = LastCheckpoint {
        journal_bytes: node.journal.counters().bytes,
        size: 0,
        at_ms: node.clock.now_ms(),
        took_ms: 0,
        trimmed_ms: node.clock.now_ms(),
    };
    loop {
        let state_bytes = update_size_estimate(node);

        let deadline = Instant::now() + CHECK_INTERVAL;
        // Wait for the next periodic check. A report of growth ends the wait only if a checkpoint
        // is due.
        let request = loop {
            match requests.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(CheckpointRequest::JournalGrew { .. }) if !last.is_due(node, state_bytes) => {}
                request => break request,
            }
        };
        match request {
            Ok(CheckpointRequest::RenewReserve) => node.reserve_pause.end(renew_reserve(node)),
            Ok(CheckpointRequest::JournalGrew { .. }) | Err(RecvTimeoutError::Timeout) => {}
            Ok(CheckpointRequest::Stop) | Err(RecvTimeoutError::Disconnected) => return,
        }

        if !node.journal.is_reserve_exhausted() {
            // The reserve is available, so its next exhaustion may pause clients again.
            node.reserve_pause.rearm();
        } else if node.cluster.is_some() {
            // A follower has no client that would request the renewal.
            renew_reserve(node);
        }

        // The journal's next segment may itself have raised the alarm. No publisher would then fill
        // the active one, so it would never be freed. A failure of the journal stops the node elsewhere.
        drop(node.journal.set_below_limit(node.alarms.has_disk_alarm()));
        if last.is_due(node, state_bytes) {
            checkpoint_and_measure(node, &mut last);
        }
        last.trim_spare_segments(node);
    }
}

/// Tells the journal how large the next checkpoints will be. Returns the part of that size that
/// belongs to the shards that this node serves.
fn update_size_estimate(node: &Node) -> u64 {
    let follower_bytes = node.cluster.as_ref().map_or(0, replicas::checkpoint_bytes);
    let state_bytes: u64 = node
        .shards
        .all()
        .map(|shard| shard.checkpoint_bytes())
        .sum();
    let bytes = state_bytes + follower_bytes + node.catalog.checkpoint_bytes();
    node.journal.expect_checkpoint_bytes(bytes);
    let copy_bytes = node
        .shards
        .all()
        .map(|shard| shard.checkpoint_copy_bytes())
        .max();
    let memory_bytes = bytes + copy_bytes.unwrap_or(0);
    node.alarms.checkpoint_bytes.store(memory_bytes, Relaxed);
    state_bytes
}

/// The threshold for early checkpoints, which shorten recovery: a state below this size is
/// checkpointed after this many journal bytes. `None` in a cluster, because a follower that lags
/// behind a checkpoint needs a snapshot.
fn early_checkpoint_bytes(node: &Node) -> Option<u64> {
    node.cluster
        .is_none()
        .then_some(node.settings.checkpoint_bytes.0 / 8)
}

/// The threshold for urgent checkpoints, which free segments while the disk is short of space.
fn urgent_checkpoint_bytes(node: &Node) -> Option<u64> {
    node.journal
        .is_short_of_space()
        .then_some(node.settings.segment_bytes.0 / 2)
}

/// The least growth of the journal for which a checkpoint must not wait for the periodic check.
pub(crate) fn growth_threshold_bytes(node: &Node) -> Option<u64> {
    [early_checkpoint_bytes(node), urgent_checkpoint_bytes(node)]
        .into_iter()
        .flatten()
        .min()
}

/// Whether the journal can allocate at most one more segment without raising the alarm.
pub(crate) fn is_in_last_segments(node: &Node) -> bool {
    let usage = node.alarms.usage();
    let headroom_bytes = usage.disk_free.saturating_sub(usage.disk_free_limit);
    node.journal.is_short_of_space()
        && (1..2 * node.settings.segment_bytes.0).contains(&headroom_bytes)
}

impl LastCheckpoint {
    fn is_due(&self, node: &Node, state_bytes: u64) -> bool {
        let growth_bytes = node
            .journal
            .counters()
            .bytes
            .saturating_sub(self.journal_bytes);
        let age_ms = node.clock.now_ms().saturating_sub(self.at_ms);
        // On a full disk each checkpoint may free segments that consumers have drained.
        let age_ms_max = if node.alarms.has_disk_alarm() {
            DISK_ALARM_AGE_MS_MAX
        } else {
            node.settings.checkpoint_seconds.saturating_mul(1000)
        };
        // The growth of the journal, or the space to free, is weighed against twice the size of the
        // last checkpoint, so that a large state is not rewritten for a small gain.
        let checkpoint_cost_bytes = self.size.saturating_mul(2);
        let unneeded = node.journal.unneeded_bytes();
        let has_dropped_replica = node
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.engine().has_unreleased_shards());

        let has_grown = growth_bytes
            >= node
                .settings
                .checkpoint_bytes
                .0
                .saturating_add(checkpoint_cost_bytes);
        let is_due_early = early_checkpoint_bytes(node).is_some_and(|threshold| {
            state_bytes <= threshold
                && growth_bytes >= threshold.saturating_add(checkpoint_cost_bytes)
                && age_ms >= self.took_ms * EARLY_PAUSE_FACTOR
        });
        let is_old = growth_bytes > 0 && age_ms >= age_ms_max;
        let frees_space =
            (unneeded > checkpoint_cost_bytes || has_dropped_replica) && age_ms >= RECLAIM_AGE_MS;
        // A segment that a few messages keep needs two checkpoints: before and after their copy.
        let is_urgent = urgent_checkpoint_bytes(node).is_some_and(|threshold| {
            unneeded.max(growth_bytes) >= checkpoint_cost_bytes.max(threshold)
                && (age_ms >= self.took_ms || is_in_last_segments(node))
        });
        // Only a checkpoint finds out that a follower or a snapshot no longer needs the log.
        let may_release_log = node.cluster.is_some()
            && node.journal.is_short_of_space()
            && age_ms >= LOG_RELEASE_AGE_MS.max(self.took_ms * EARLY_PAUSE_FACTOR);
        has_grown || is_due_early || is_old || frees_space || is_urgent || may_release_log
    }

    /// Releases the disk space of spare segments that recent traffic did not need.
    fn trim_spare_segments(&mut self, node: &Node) {
        let now_ms = node.clock.now_ms();
        let is_disk_low = node.alarms.is_raised(Alarm::DiskLow);
        if now_ms.saturating_sub(self.trimmed_ms) >= TRIM_EVERY_MS || is_disk_low {
            self.trimmed_ms = now_ms;
            // A failure of the journal stops the node elsewhere.
            drop(node.journal.trim_spares());
        }
    }
}

fn checkpoint_and_measure(node: &Node, last: &mut LastCheckpoint) {
    let before = node.journal.counters();
    let began_ms = node.clock.now_ms();
    checkpoint_all(node);
    last.journal_bytes = before.bytes;
    last.size = node.journal.counters().checkpoint_bytes - before.checkpoint_bytes;
    last.at_ms = node.clock.now_ms();
    last.took_ms = last.at_ms.saturating_sub(began_ms);
}

/// Renews the journal's reserve. Returns false if the reserve is still exhausted.
fn renew_reserve(node: &Node) -> bool {
    for _ in 0..RENEWAL_ROUNDS {
        checkpoint_all(node);
        if node.journal.renew_reserve().is_ok() && !node.journal.is_reserve_exhausted() {
            return true;
        }
    }
    false
}

/// Checkpoints every shard that has changed. A checkpoint that fails for lack of space is retried
/// later; the journal keeps all records until then.
pub(crate) fn checkpoint_all(node: &Node) {
    // The resume point shortens the next recovery. It is taken first, so that the checkpoints cover
    // everything before it.
    let resume_point = node.journal.resume_point();
    node.alarms.is_checkpointing.store(true, Relaxed);
    checkpoint_shards(node);
    node.alarms.is_checkpointing.store(false, Relaxed);
    if let Some(resume_point) = resume_point {
        // A failure of the journal stops the node elsewhere.
        drop(node.journal.save_resume_point(&resume_point));
    }
}

fn checkpoint_shards(node: &Node) {
    if let Some(cluster) = &node.cluster {
        return replicas::checkpoint_all(node, cluster);
    }
    if let Err(error) = checkpoint_vacant_and_catalog(node) {
        log::warn(CHECKPOINT_FAILED, &[("why", &error.to_string())]);
    }
    let mut round = Round::begin(node);
    let mut shards = node.shards.all();
    while checkpoint_batch(node, &mut shards) {
        let mut due = round.take_due_shards(node).into_iter();
        while checkpoint_batch(node, &mut due) {}
    }
}

/// Checkpoints as many of the shards as fit in one batch. Returns whether any may be left.
fn checkpoint_batch(node: &Node, shards: &mut impl Iterator<Item = Arc<ShardDriver>>) -> bool {
    let mut batch = CheckpointBatch::new();
    for shard in shards {
        if let Err(error) = add_checkpoint(node, &shard, &mut batch) {
            log_failure(&shard, &error);
        }
        if batch.is_full(node) {
            install_batch(node, &mut batch);
            return true;
        }
    }
    install_batch(node, &mut batch);
    false
}

fn install_batch(node: &Node, batch: &mut CheckpointBatch<Arc<ShardDriver>>) {
    for (shard, result) in batch.install(node) {
        if let Err(error) = result {
            log_failure(&shard, &error.to_string());
        }
    }
}

fn log_failure(shard: &ShardDriver, error: &str) {
    log::warn(
        CHECKPOINT_FAILED,
        &[("virtual_host", &shard.name), ("why", &error)],
    );
}

/// Checkpoints the catalog and the vacant shards, whose virtual hosts were deleted.
fn checkpoint_vacant_and_catalog(node: &Node) -> Result<(), CheckpointError> {
    let mut deleted = Vec::new();
    write_checkpoint_fact(&Fact::VirtualHostDeleted, &mut deleted);
    let vacant: Vec<_> = node
        .shards
        .freeze_vacant(node)
        .into_iter()
        .map(|freeze| (freeze, deleted.clone()))
        .collect();
    for result in node.journal.install_checkpoints(&vacant) {
        result?;
    }
    if let Some((freeze, payload)) = node.catalog.freeze(&node.journal) {
        node.log.sync_journal(ShardId::CATALOG);
        node.journal.install_checkpoint(freeze, &[&payload])?;
    }
    Ok(())
}

/// Adds a shard's checkpoint to the batch. The state is copied under the shard's lock, and encoded
/// without it.
fn add_checkpoint(
    node: &Node,
    shard: &Arc<ShardDriver>,
    batch: &mut CheckpointBatch<Arc<ShardDriver>>,
) -> Result<(), String> {
    let before_ms = node.clock.uptime_ms();
    let Some((frozen, freeze)) = shard.freeze(node) else {
        return Ok(());
    };
    let index = freeze.index();
    let locked_ms = node.clock.uptime_ms().saturating_sub(before_ms);

    let mut payload = Vec::new();
    let mut delivery_count_ranges = Vec::new();
    frozen.write(&mut |fact| {
        let start = payload.len();
        write_checkpoint_fact(fact, &mut payload);
        if matches!(fact, Fact::Returned { .. }) {
            delivery_count_ranges.push(start..payload.len());
        }
    });
    log::debug(
        "checkpoint",
        &[
            ("virtual_host", &shard.name),
            ("index", &index),
            ("bytes", &payload.len()),
            ("held_ms", &locked_ms),
        ],
    );

    if node.journal.space() == Space::Full && node.journal.committed(shard.id) < index {
        // The commit may need the space that the earlier checkpoints free.
        install_batch(node, batch);
    }
    // A checkpoint must not include facts that are not on disk yet.
    node.log
        .wait_for_commit_blocking(&shard.commit_progress, index)
        .map_err(|error| error.to_string())?;
    // Delivery counts are left out if the checkpoint would not fit. They are the only state that
    // grows without reserving space, and no message is lost without them.
    let fits = |bytes: usize| node.journal.holds_checkpoint(bytes as u64);
    if !delivery_count_ranges.is_empty() && !fits(batch.bytes() + payload.len()) {
        install_batch(node, batch);
        if !fits(payload.len()) {
            log::warn(DELIVERY_COUNTS_OMITTED, &[("virtual_host", &shard.name)]);
            payload = excluding_ranges(&payload, &delivery_count_ranges).concat();
        }
    }
    batch.push(Arc::clone(shard), freeze, payload);
    Ok(())
}

/// Returns the parts of `bytes` outside `ranges`, which must be in ascending order.
fn excluding_ranges<'a>(bytes: &'a [u8], ranges: &[Range<usize>]) -> Vec<&'a [u8]> {
    let starts = [0].into_iter().chain(ranges.iter().map(|range| range.end));
    let ends = ranges.iter().map(|range| range.start).chain([bytes.len()]);
    starts
        .zip(ends)
        .filter(|(start, end)| start < end)
        .filter_map(|(start, end)| bytes.get(start..end))
        .collect()
}

const DELIVERY_COUNTS_OMITTED: &str =
    "no space for delivery counts and retry delays in a checkpoint: a restart now would reset them";
const CHECKPOINT_FAILED: &str = "checkpoint failed; it will be retried";
/// A renewal needs two rounds of checkpoints after the journal's writer has switched segments. Two
/// more rounds are allowed, because they may start before that switch.
const RENEWAL_ROUNDS: usize = 4;
/// Early checkpoints take at most about a tenth of the checkpointer's time.
const EARLY_PAUSE_FACTOR: u64 = 10;
/// The longest interval between checkpoints during a disk alarm.
const DISK_ALARM_AGE_MS_MAX: u64 = 1000;
/// The longest time that reclaimable space waits for the checkpoint that frees it.
const RECLAIM_AGE_MS: u64 = 3000;
const LOG_RELEASE_AGE_MS: u64 = 10_000;
const TRIM_EVERY_MS: u64 = 10_000;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
