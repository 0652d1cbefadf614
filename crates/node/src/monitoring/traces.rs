//! Message traces: starts and stops them, and limits and exports their stories (ADR 0039).
//!
//! A *trace* watches a queue, an exchange or a topic filter for a limited time. It records a
//! *story* for each message, which lists the message's *steps*, such as its delivery. A *review*
//! ends the traces that may no longer run.

mod export;
pub mod text;

use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_core::story::{RETENTION_MS, STORIES_BYTES_MAX, TraceKind};
use menzil_model::{Name, text_of};
use tokio::task::JoinHandle;

use crate::auth::owners::traces::{stop_invalid, stored_traces};
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::metadata::catalog::MessageTrace;
use crate::metadata::changes::{CatalogDraft, ChangeError, change_catalog};

/// The most traces that can run in a virtual host.
const TRACES_MAX: usize = 8;
/// The most traces that a virtual host stores, including those that have ended.
const STORED_TRACES_MAX: usize = 2 * TRACES_MAX;
/// The memory for all stories on a node. It is divided equally among the virtual hosts that have
/// stories.
const NODE_BYTES_MAX: usize = 64 << 20;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its last review, which may need a quorum.
const LAST_REVIEW_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts a trace, or sets the end of the running one with the same kind and name.
///
/// Only an administrator takes over, extends or shortens the trace of another user.
pub fn start(
    draft: &mut CatalogDraft<'_>,
    vhost: &str,
    trace: MessageTrace,
    is_administrator: bool,
) -> Result<(), ChangeError> {
    let now = trace.started_at;
    let mut traces = draft.catalog.vhost(vhost.as_bytes()).message_traces.clone();
    let is_same = |other: &MessageTrace| other.kind == trace.kind && other.name == trace.name;
    let earlier = traces.extract_if(.., |other| is_same(other)).next();
    let running = earlier.filter(|earlier| earlier.ends_at > now);
    if traces.iter().filter(|other| other.ends_at > now).count() >= TRACES_MAX {
        return Err(format!(
            "a virtual host can run at most {TRACES_MAX} traces: stop one with `menzil trace stop`, \
             or ask an administrator, because you see only the traces of what you may read"
        )
        .into());
    }

    let updated = match running {
        Some(running) if running.user != trace.user && !is_administrator => {
            if trace.ends_at > running.ends_at {
                let reason = "another user is running this trace, and you can already read its \
                              stories: ask that user or an administrator to extend it";
                return Err(ChangeError::Invalid(reason.to_owned()));
            }
            running
        }
        Some(running) => MessageTrace {
            started_at: running.started_at,
            ..trace
        },
        None => trace,
    };
    traces.push(updated);

    // An ended trace is stored for as long as its stories are retained.
    traces.retain(|other| other.ends_at + RETENTION_MS > now);
    traces.sort_by_key(|other| std::cmp::Reverse(other.ends_at));
    traces.truncate(STORED_TRACES_MAX);
    draft.change_vhost(vhost, |entry| entry.message_traces = traces)
}

/// The outcome of [`stop`].
pub enum StopOutcome {
    Stopped,
    NotRunning,
    NotOwner,
}

/// Ends a trace at `now`, if `may_stop` allows that.
pub fn stop(
    draft: &mut CatalogDraft<'_>,
    vhost: &str,
    kind: TraceKind,
    name: &str,
    now: u64,
    may_stop: impl Fn(&MessageTrace) -> bool,
) -> Result<StopOutcome, ChangeError> {
    let mut traces = draft.catalog.vhost(vhost.as_bytes()).message_traces.clone();
    let running = traces
        .iter_mut()
        .find(|trace| trace.kind == kind && trace.name == name && trace.ends_at > now);
    let Some(trace) = running else {
        return Ok(StopOutcome::NotRunning);
    };
    if !may_stop(trace) {
        return Ok(StopOutcome::NotOwner);
    }
    trace.ends_at = now;
    draft.change_vhost(vhost, |entry| entry.message_traces = traces)?;
    Ok(StopOutcome::Stopped)
}

/// Ends the traces whose queue or exchange was deleted, or whose creator has lost the permission.
/// Blocks the thread.
pub fn stop_invalid_traces(node: &Node, shard: &ShardDriver) -> Result<(), ChangeError> {
    // Check a copy first, so that the catalog is locked only if a trace must end.
    if stop_invalid(node, shard, &mut stored_traces(node, shard)).is_empty() {
        return Ok(());
    }
    let mut ended = Vec::new();
    change_catalog(node, &Name::from("menzil"), |draft| {
        draft.change_vhost(&text_of(shard.name.as_bytes()), |entry| {
            ended = stop_invalid(node, shard, &mut entry.message_traces);
        })
    })?;
    for (name, reason) in ended {
        log::info(
            "a message trace was stopped",
            &[
                ("virtual_host", &shard.name),
                ("name", &name),
                ("why", &reason),
            ],
        );
    }
    Ok(())
}

fn review_all(node: &Node) {
    for shard in node.shards.all().filter(|shard| shard.has_stories()) {
        // A change that fails is repeated in the next round.
        let _ = stop_invalid_traces(node, &shard);
    }
}

/// Stores the end times of traces that were stopped only in memory. Call it while the node still
/// accepts changes.
pub async fn persist_end_times(node: &Arc<Node>) {
    if node.shards.all().any(|shard| shard.has_stories()) {
        let node = Arc::clone(node);
        let review_task = tokio::task::spawn_blocking(move || review_all(&node));
        let _ = tokio::time::timeout(LAST_REVIEW_TIMEOUT, review_task).await;
    }
}

/// Reviews the traces, keeps the stories within their limits and exports their steps, until the
/// server stops.
pub(crate) async fn maintain(node: Arc<Node>) {
    let mut exporter = export::Exporter::default();
    let mut review_task: Option<JoinHandle<()>> = None;
    while let Some(_timer_guard) = node.wait_for_next_run(MAINTENANCE_INTERVAL).await {
        let shards: Vec<_> = node
            .shards
            .all()
            .filter(|shard| shard.has_stories())
            .collect();
        let bytes_max = STORIES_BYTES_MAX.min(NODE_BYTES_MAX / shards.len().max(1));
        // A review may wait for a quorum, so it runs in its own task and does not delay the
        // trimming of stories.
        if !shards.is_empty() && review_task.as_ref().is_none_or(JoinHandle::is_finished) {
            let node = Arc::clone(&node);
            // The guard lets a test wait for this background work.
            let timer_guard = node.clock.begin_timer_work();
            review_task = Some(tokio::task::spawn_blocking(move || {
                review_all(&node);
                drop(timer_guard);
            }));
        }

        for shard in shards {
            exporter.add(&shard.name, shard.take_exported_steps());
            // Each call does a bounded amount of work, and returns true while more remains.
            while shard.trim_stories(&node, bytes_max) {
                tokio::task::yield_now().await;
            }
        }

        if exporter.has_work() {
            let send = move || {
                exporter.send();
                exporter
            };
            exporter = tokio::task::spawn_blocking(send).await.unwrap_or_default();
        }
    }
}
