//! Tells the shards how short memory and disk space are, has them review their backlogs, and logs
//! the blocks (ADR 0022). A shard without a quota is not locked unless a limit is near.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_core::{BacklogKind, BacklogName, Stage, Survey, Weights};

use super::replica_pressure::apply_pressure;
use super::{stored_blocks, unacked};
use crate::driver::Node;
use crate::driver::shard_driver::{InstanceId, ShardDriver};

/// A review that takes more slices than this makes the monitor skip checks in proportion.
const SLICES_PER_CHECK: usize = 40;
/// The least time between two searches of all queues for large backlogs.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// The size of a backlog of small messages can be up to this multiple of their disk space.
const SHARING_FACTOR: u64 = 4;
/// The most small backlogs that are blocked at a start, because each block takes memory.
const SMALL_BLOCKS_MAX: usize = 20_000;
/// The end of blocking is logged after this time, because a backlog with a slow consumer is blocked
/// again and again.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// The maximum number of backlogs that the log names for one period of blocking in a virtual host.
const LOGGED_MAX: usize = 10;

#[derive(Default)]
pub(super) struct BacklogMonitor {
    checks_to_skip: usize,
    surveyed_at: Option<Instant>,
    /// The sum of the shards' counts of ended blocks.
    unblock_count: u64,
    periods: BTreeMap<InstanceId, BlockingPeriod>,
}

/// What has been logged since a virtual host began to block publishers.
struct BlockingPeriod {
    last_blocked_at: Instant,
    logged: Vec<BacklogName>,
    has_logged_quota: bool,
    has_logged_sessions: bool,
}

/// Applies the pressure to shards, and blocks their larger abandoned backlogs if those together
/// exceed the headroom. Call it when shards start, because most blocks are not stored.
pub(crate) fn block_abandoned(node: &Node, shards: impl IntoIterator<Item = Arc<ShardDriver>>) {
    let mut shards: Vec<_> = shards.into_iter().collect();
    for shard in &shards {
        stored_blocks::restore_quota(node, shard);
        unacked::limit_starting_shard(node, shard);
    }
    shards.retain(|shard| apply_pressure(node, shard).is_near_limit());
    if shards.is_empty() {
        return;
    }
    // Collections that are much smaller than the stored messages have not used up the space.
    let collection_bytes_min = stored_bytes(node) / 2;
    for shard in &shards {
        stored_blocks::restore(node, shard);
        shard.block_large_retained();
        shard.watch_large_collections(collection_bytes_min);
    }
    block_larger(node, &shards, Survey::AbandonedQueues);
    block_larger(node, &shards, Survey::Small);

    // Until the shards know the sums of their blocked backlogs, ever new ones would be admitted.
    shards.retain(|shard| shard.has_blocks());
    let mut weights = *node.alarms.known_weights.lock();
    for shard in &shards {
        shard.review_backlogs(&Weights::default(), &mut weights);
    }
    let known = weights.only_blocked();
    *node.alarms.known_weights.lock() = known;
    for shard in &shards {
        shard.review_backlogs(&known, &mut Weights::default());
    }
}

fn block_larger(node: &Node, shards: &[Arc<ShardDriver>], survey: Survey) {
    let mut surveys = Vec::new();
    let mut sizes = Vec::new();
    for shard in shards {
        if let Stage::Blocking { headroom_bytes } = apply_pressure(node, shard).disk {
            let backlogs: Vec<_> = shard.survey_backlogs(survey).collect();
            sizes.extend(backlogs.iter().map(|(_, bytes)| *bytes));
            surveys.push((shard, headroom_bytes, backlogs));
        }
    }
    if sizes.is_empty() || (survey == Survey::Small && may_be_shared(node, &sizes)) {
        return;
    }
    merge_shared(&mut sizes, stored_bytes(node));
    let total_bytes: u64 = sizes.iter().sum();
    let count = sizes.len() as u64;
    if !matches!(survey, Survey::Abandoned | Survey::AbandonedQueues)
        && count < Weights::MANY_BACKLOGS
    {
        return;
    }
    let mut blocked_count = 0;
    for (shard, headroom_bytes, backlogs) in surveys {
        for (queue, bytes) in backlogs {
            let has_room = survey != Survey::Small || blocked_count < SMALL_BLOCKS_MAX;
            if total_bytes >= headroom_bytes && bytes >= total_bytes / count / 2 && has_room {
                shard.block_backlog(queue, survey);
                blocked_count += 1;
            }
        }
    }
}

/// Whether small backlogs are larger than what is stored beside the large ones.
fn may_be_shared(node: &Node, sizes: &[u64]) -> bool {
    let mut other_bytes = stored_bytes(node);
    for shard in node.shards.all() {
        for (_, bytes) in shard.survey_backlogs(Survey::Large) {
            other_bytes = other_bytes.saturating_sub(bytes);
        }
    }
    sizes.iter().sum::<u64>() > other_bytes + other_bytes / 4
}

/// Backlogs whose sizes add up to much more than is stored share their messages. Those of about the
/// same size then count as one.
fn merge_shared(sizes: &mut Vec<u64>, stored_bytes: u64) {
    if sizes.iter().sum::<u64>() / SHARING_FACTOR > stored_bytes {
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        sizes.dedup_by_key(|bytes| bytes.leading_zeros());
    }
}

/// Returns the disk space of all messages on this node.
fn stored_bytes(node: &Node) -> u64 {
    let files = node.journal.segments();
    files.iter().map(|file| file.used_bytes).sum::<u64>() + node.pager.usage().used_bytes
}

/// Returns the size of the incomplete messages that are not held. They may soon be on the disk.
pub(super) fn arriving_bytes(node: &Node) -> u64 {
    let bytes = node.assembling_bytes.load(Ordering::Relaxed);
    bytes.saturating_sub(node.alarms.held_bytes.load(Ordering::Relaxed))
}

/// Whether so many large messages are arriving together that their growth would be seen too late.
fn is_burst_arriving(node: &Node, disk: Stage) -> bool {
    matches!(disk, Stage::Blocking { headroom_bytes } if arriving_bytes(node) >= headroom_bytes / 8)
}

impl BacklogMonitor {
    /// Blocks the thread.
    pub(super) fn check(&mut self, node: &Node) {
        let mut reviewed = Vec::new();
        let mut is_throttling = false;
        for shard in node.shards.all() {
            let pressure = apply_pressure(node, &shard);
            is_throttling |= pressure.is_near_limit() || shard.has_blocks();
            // The report of a shard that has had blocks must be brought up to date.
            if shard.needs_backlog_review() || self.periods.contains_key(&shard.instance_id()) {
                reviewed.push((shard, pressure));
            }
        }
        node.alarms
            .is_throttling
            .store(is_throttling, Ordering::Relaxed);

        if self.checks_to_skip > 0 {
            self.checks_to_skip -= 1;
        } else {
            let mut weights = Weights::default();
            let mut slice_count = 0;
            let known = *node.alarms.known_weights.lock();
            for (shard, _) in &reviewed {
                slice_count += shard.review_backlogs(&known, &mut weights);
            }
            *node.alarms.known_weights.lock() = weights.only_blocked();
            self.checks_to_skip = slice_count / SLICES_PER_CHECK;

            let has_many_causes = reviewed.iter().any(|(_, pressure)| {
                weights.exceed_jointly(*pressure) || is_burst_arriving(node, pressure.disk)
            });
            if has_many_causes
                && self
                    .surveyed_at
                    .is_none_or(|time| time.elapsed() >= SURVEY_INTERVAL)
            {
                let shards: Vec<_> = node.shards.all().collect();
                for survey in [Survey::Abandoned, Survey::Drained] {
                    block_larger(node, &shards, survey);
                }
                self.surveyed_at = Some(Instant::now());
            }

            let mut previous = std::mem::take(&mut self.periods);
            for (shard, pressure) in &reviewed {
                if weights.exceed(*pressure) {
                    shard.review_backlogs(&weights, &mut Weights::default());
                }
                let id = shard.instance_id();
                if let Some(period) = log_changes(shard, previous.remove(&id)) {
                    self.periods.insert(id, period);
                }
            }
        }

        let unblock_count = node.shards.all().map(|shard| shard.unblock_count()).sum();
        if std::mem::replace(&mut self.unblock_count, unblock_count) != unblock_count {
            wake_held_connections(node);
        }
    }
}

/// Lets held publishes be tried again. Other connections are not woken, because a backlog with a
/// slow consumer can end a block at every check.
fn wake_held_connections(node: &Node) {
    for connection in node.connections.lock().values() {
        if connection.flow.is_held() {
            connection.wake.notify_one();
        }
    }
}

/// Logs new blocks, or the end of the period. Returns the period unless it is over.
fn log_changes(shard: &ShardDriver, period: Option<BlockingPeriod>) -> Option<BlockingPeriod> {
    let report = shard.block_report();
    let reached_quota = report.quota.filter(|quota| quota.is_reached);
    if report.blocked_count == 0 && reached_quota.is_none() && report.abandoned_sessions.is_none() {
        if period.as_ref()?.last_blocked_at.elapsed() < QUIET_TIME {
            return period;
        }
        log::info(
            "no backlog or quota blocks publishers any longer",
            &[("virtual_host", &shard.name)],
        );
        return None;
    }

    let now = Instant::now();
    let mut period = period.unwrap_or(BlockingPeriod {
        last_blocked_at: now,
        logged: Vec::new(),
        has_logged_quota: false,
        has_logged_sessions: false,
    });
    period.last_blocked_at = now;
    if let Some(quota) = reached_quota
        && !period.has_logged_quota
    {
        period.has_logged_quota = true;
        log::warn(
            "a virtual host has reached max-bytes: its publishers are blocked, consumers continue",
            &[
                ("virtual_host", &shard.name),
                ("bytes", &quota.used_bytes),
                ("limit", &quota.bytes_max),
            ],
        );
    }
    if let Some(sessions) = report.abandoned_sessions
        && !std::mem::replace(&mut period.has_logged_sessions, true)
    {
        log::warn(
            "abandoned MQTT sessions are using up the space: their users can create no more durable sessions",
            &[
                ("virtual_host", &shard.name),
                ("sessions", &sessions.count),
                ("bytes", &sessions.bytes),
            ],
        );
    }
    for blocked in report.largest {
        let is_group = blocked.cause.kind == BacklogKind::OfflineSessions;
        if (is_group || period.logged.len() < LOGGED_MAX) && !period.logged.contains(&blocked.cause)
        {
            log::warn(
                "a backlog is using up the space: its publishers are blocked, all others continue",
                &[
                    ("virtual_host", &shard.name),
                    ("backlog", &blocked.cause.to_string()),
                    ("resource", &blocked.resource.name()),
                    ("bytes", &blocked.bytes),
                    ("blocked_backlogs", &report.blocked_count),
                ],
            );
            period.logged.push(blocked.cause);
        }
    }
    Some(period)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recipients_of_a_broadcast_count_as_one() {
        let mut sizes = vec![2 << 20; 1000];
        sizes.push(300 << 20);
        merge_shared(&mut sizes, 2300 << 20);
        assert_eq!(sizes.len(), 1001);
        merge_shared(&mut sizes, 302 << 20);
        assert_eq!(sizes, [300 << 20, 2 << 20]);
    }
}
