//! Writes checkpoints, which shorten recovery and let segments be reused.
//!
//! Invariant: a failed checkpoint loses nothing; the journal keeps every record until one succeeds.

mod replicas;

pub(crate) use replicas::checkpoint_replica;

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_cluster::write_checkpoint_fact;
use menzil_journal::CheckpointError;
use menzil_model::{Fact, ShardId};

use super::Node;
use super::shard_driver::ShardDriver;
use crate::alarms::Alarm;

/// What does not wait for the checkpointer's next look.
pub(crate) enum Call {
    /// Everybody pauses until the reserve is renewed.
    Renew,
    /// The journal has grown by a part of [`early_bytes`]. No other is sent while this token lives,
    /// so calls do not pile up during a slow checkpoint.
    Grown {
        _token: Arc<()>,
    },
    Stop,
}

/// When the last checkpoint of all shards was made.
struct Last {
    /// What the journal had written by then.
    bytes: u64,
    /// How much the checkpoints took.
    size: u64,
    at_ms: u64,
    took_ms: u64,
    /// When spare segments were last trimmed.
    trimmed_ms: u64,
}

/// Looks now and then whether it is time, until the server stops.
pub(crate) fn checkpoint_loop(node: &Arc<Node>, calls: &Receiver<Call>) {
    let mut last = Last {
        bytes: node.journal.counters().bytes,
        size: 0,
        at_ms: node.clock.now_ms(),
        took_ms: 0,
        trimmed_ms: node.clock.now_ms(),
    };
    loop {
        let of_followers = (node.cluster.as_ref()).map_or(0, replicas::checkpoint_bytes);
        let expected: u64 = node
            .shards
            .all()
            .map(|shard| shard.checkpoint_bytes())
            .sum();
        node.journal
            .expect_checkpoint_bytes(expected + of_followers + node.catalog.checkpoint_bytes());
        let until = Instant::now() + LOOK_EVERY;
        let call = loop {
            match calls.recv_timeout(until.saturating_duration_since(Instant::now())) {
                Ok(Call::Grown { .. }) if !last.is_due(node, expected) => {}
                call => break call,
            }
        };
        match call {
            Ok(Call::Renew) => node.pause.end(renew_reserve(node)),
            Ok(Call::Grown { .. }) | Err(RecvTimeoutError::Timeout) => {}
            Ok(Call::Stop) | Err(RecvTimeoutError::Disconnected) => return,
        }
        if !node.journal.is_overdrawn() {
            node.pause.rearm();
        } else if node.cluster.is_some() {
            // A follower has no client that would ask for it.
            renew_reserve(node);
        }
        if last.is_due(node, expected) {
            let (before, began_ms) = (node.journal.counters(), node.clock.now_ms());
            checkpoint_all(node);
            last.bytes = before.bytes;
            last.size = node.journal.counters().checkpoint_bytes - before.checkpoint_bytes;
            last.at_ms = node.clock.now_ms();
            last.took_ms = last.at_ms.saturating_sub(began_ms);
        }
        last.trim(node);
    }
}

/// A quick checkpoint of a state below this size is written after this much data already, which
/// shortens recovery. In a cluster it is not, because a follower that lags behind a checkpoint
/// needs a snapshot.
pub(crate) fn early_bytes(node: &Node) -> Option<u64> {
    (node.cluster.is_none()).then_some(node.settings.checkpoint_bytes.0 / 8)
}

impl Last {
    fn is_due(&self, node: &Node, state_bytes: u64) -> bool {
        let bytes = node.journal.counters().bytes.saturating_sub(self.bytes);
        let age_ms = node.clock.now_ms().saturating_sub(self.at_ms);
        // On a full disk each checkpoint may set segments free that consumers have drained.
        let age_ms_max = if node.alarms.is_disk_raised() {
            FULL_AGE_MS_MAX
        } else {
            node.settings.checkpoint_seconds.saturating_mul(1000)
        };
        // A large state is not written again for little.
        let costs = self.size.saturating_mul(2);
        let unneeded = node.journal.unneeded_bytes();
        let has_dropped_replica =
            (node.cluster.as_ref()).is_some_and(|one| one.engine().wants_release());
        let is_early = |early: u64| state_bytes <= early && bytes >= early.saturating_add(costs);
        bytes >= node.settings.checkpoint_bytes.0.saturating_add(costs)
            || early_bytes(node).is_some_and(is_early)
                && age_ms >= self.took_ms * EARLY_PAUSE_FACTOR
            || bytes > 0 && age_ms >= age_ms_max
            || (unneeded > costs || has_dropped_replica) && age_ms >= RECLAIM_AGE_MS
    }

    /// Gives back the space of segments that the traffic of late had no use for.
    fn trim(&mut self, node: &Node) {
        let now_ms = node.clock.now_ms();
        let is_wanted = node.alarms.is_raised(Alarm::DiskLow);
        if now_ms.saturating_sub(self.trimmed_ms) >= TRIM_EVERY_MS || is_wanted {
            self.trimmed_ms = now_ms;
            // A failure of the journal stops the node elsewhere.
            drop(node.journal.trim_spares());
        }
    }
}

/// See [`menzil_journal::Journal::is_overdrawn`]. False where it still is.
fn renew_reserve(node: &Node) -> bool {
    (0..RENEWAL_ROUNDS).any(|_| {
        checkpoint_all(node);
        node.journal.renew_reserve().is_ok() && !node.journal.is_overdrawn()
    })
}

/// A checkpoint of every shard that has changed. One that fails for want of space is tried
/// again later; the log holds everything until then.
pub(crate) fn checkpoint_all(node: &Node) {
    let point = node.journal.resume_point();
    checkpoint_shards(node);
    if let Some(point) = point {
        // A failure of the journal stops the node elsewhere.
        drop(node.journal.save_resume_point(&point));
    }
}

fn checkpoint_shards(node: &Node) {
    if let Some(cluster) = &node.cluster {
        return replicas::checkpoint_all(node, cluster);
    }
    if let Err(error) = checkpoint_others(node) {
        log::warn(NOT_MADE, &[("why", &error.to_string())]);
    }
    for shard in node.shards.all() {
        if let Err(error) = checkpoint(node, &shard) {
            log::warn(NOT_MADE, &[("virtual_host", &shard.name), ("why", &error)]);
        }
    }
}

/// Of the shards that are no virtual hosts: the vacant ones and the catalog's.
fn checkpoint_others(node: &Node) -> Result<(), CheckpointError> {
    let mut deleted = Vec::new();
    write_checkpoint_fact(&Fact::VirtualHostDeleted, &mut deleted);
    for freeze in node.shards.freeze_vacant(node) {
        node.journal.install_checkpoint(freeze, &[&deleted])?;
    }
    if let Some((freeze, payload)) = node.catalog.freeze(&node.journal) {
        node.log.sync_journal(ShardId::CATALOG);
        node.journal.install_checkpoint(freeze, &[&payload])?;
    }
    Ok(())
}

/// The state is frozen while the shard is held; writing it holds nobody.
fn checkpoint(node: &Node, shard: &ShardDriver) -> Result<(), String> {
    let before_ms = node.clock.uptime_ms();
    let Some((frozen, freeze)) = shard.freeze(node) else {
        return Ok(());
    };
    let index = freeze.index();
    let held_ms = node.clock.uptime_ms().saturating_sub(before_ms);
    let (mut payload, mut counts) = (Vec::new(), Vec::new());
    frozen.write(&mut |fact| {
        let start = payload.len();
        write_checkpoint_fact(fact, &mut payload);
        if matches!(fact, Fact::Returned { .. }) {
            counts.push(start..payload.len());
        }
    });
    log::debug(
        "checkpoint",
        &[
            ("virtual_host", &shard.name),
            ("index", &index),
            ("bytes", &payload.len()),
            ("held_ms", &held_ms),
        ],
    );
    (node.log.committed_blocking(&shard.marks, index)).map_err(|why| why.to_string())?;
    // They alone grow without asking for room, and no message depends on them.
    if counts.is_empty() || node.journal.holds_checkpoint(payload.len() as u64) {
        counts.clear();
    } else {
        log::warn(WITHOUT_COUNTS, &[("virtual_host", &shard.name)]);
    }
    node.journal
        .install_checkpoint(freeze, &without(&payload, &counts))
        .map_err(|error| error.to_string())
}

/// What lies around these ranges, which ascend.
fn without<'a>(bytes: &'a [u8], ranges: &[Range<usize>]) -> Vec<&'a [u8]> {
    let starts = [0].into_iter().chain(ranges.iter().map(|range| range.end));
    let ends = ranges.iter().map(|range| range.start).chain([bytes.len()]);
    let around = starts.zip(ends).filter(|(start, end)| start < end);
    around
        .filter_map(|(start, end)| bytes.get(start..end))
        .collect()
}

const WITHOUT_COUNTS: &str =
    "no space for delivery counts and retry delays in a checkpoint: a restart now would reset them";
const NOT_MADE: &str = "checkpoint failed; it will be retried";
/// The two that it takes, and two that may begin before the writer has changed its segment.
const RENEWAL_ROUNDS: usize = 4;
/// Early checkpoints take at most about a tenth of the checkpointer's time.
const EARLY_PAUSE_FACTOR: u64 = 10;
const FULL_AGE_MS_MAX: u64 = 1000;
/// How long what can be set free waits for its checkpoint at most.
const RECLAIM_AGE_MS: u64 = 3000;
const TRIM_EVERY_MS: u64 = 10_000;
const LOOK_EVERY: Duration = Duration::from_millis(500);
