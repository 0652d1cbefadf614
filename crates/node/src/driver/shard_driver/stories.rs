//! Applies message traces to a shard. A *story* is the recorded steps of one traced message. The
//! driver adds what the shard does not know: the details of connections and the times of commits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use menzil_core::Shard;
use menzil_core::story::{CommitTime, ExportedSteps, Peer};
use parking_lot::Mutex;

use super::{Batch, ShardDriver};
use crate::driver::Node;
use crate::driver::connection_view::ConnectionView;
use crate::metadata::catalog::MessageTrace;

/// The most batches with traced confirms that may wait for their commit.
const PENDING_COMMITS_MAX: usize = 16_384;

pub(super) struct StoryState {
    /// When this node began to run the virtual host.
    running_since: Instant,
    /// A copy of [`menzil_core::Shard::has_stories`], written under the shard's lock.
    has_stories: AtomicBool,
    pending_commits: Mutex<Vec<PendingCommit>>,
    /// The traces of the catalog entry that was applied last. It is locked before the shard.
    stored_traces: Mutex<Vec<MessageTrace>>,
}

/// A batch with traced confirms that waits for the commit of the log up to `index`.
struct PendingCommit {
    index: u64,
    batch_ended_at: Instant,
    /// The same time in milliseconds since 1970.
    batch_ended_at_ms: u64,
    /// The cell that receives the time of the commit. The traced steps share it.
    time: CommitTime,
}

impl Default for StoryState {
    fn default() -> Self {
        Self {
            running_since: Instant::now(),
            has_stories: AtomicBool::new(false),
            pending_commits: Mutex::default(),
            stored_traces: Mutex::default(),
        }
    }
}

impl ShardDriver {
    /// Applies the catalog's traces. A running trace may have been ended early without that being
    /// stored yet, so it keeps its end time unless its catalog entry has changed.
    pub(super) fn apply_stored_traces(&self, stored: &[MessageTrace]) {
        let mut previous = self.stories.stored_traces.lock();
        let shard = &mut self.state.lock().shard;
        let running = shard.story_summary().traces;
        let mut traces = stored.to_vec();
        for trace in traces.iter_mut().filter(|trace| previous.contains(trace)) {
            if let Some(running) = running.iter().find(|running| trace.is_same_as(running)) {
                trace.ends_at = trace.ends_at.min(running.ends_at);
            }
        }
        self.replace_traces(shard, &traces);
        *previous = stored.to_vec();
    }

    pub(crate) fn set_traces(&self, traces: &[MessageTrace]) {
        self.replace_traces(&mut self.state.lock().shard, traces);
    }

    fn replace_traces(&self, shard: &mut Shard, traces: &[MessageTrace]) {
        let traces = traces.iter().map(MessageTrace::to_core).collect();
        shard.set_traces(traces, menzil_base::spans::is_export_enabled());
        self.stories
            .has_stories
            .store(shard.has_stories(), Ordering::Relaxed);
    }

    pub(crate) fn has_stories(&self) -> bool {
        self.stories.has_stories.load(Ordering::Relaxed)
    }

    /// The shard's current time as system time, in milliseconds since 1970.
    pub fn system_time_ms(&self, node: &Node) -> u64 {
        self.to_system_time(node, self.now_ms(node))
    }

    /// When this node began to run the virtual host. It has no stories from before.
    pub fn running_since_ms(&self, node: &Node) -> u64 {
        let elapsed = milliseconds(self.stories.running_since.elapsed());
        self.system_time_ms(node).saturating_sub(elapsed)
    }

    /// Removes some of the stories that are too old or exceed `bytes_max`. Returns true if more
    /// must be removed.
    pub(crate) fn trim_stories(&self, node: &Node, bytes_max: usize) -> bool {
        let mut state = self.state.lock();
        let has_more = state.shard.trim_stories(self.now_ms(node), bytes_max);
        self.stories
            .has_stories
            .store(state.shard.has_stories(), Ordering::Relaxed);
        state.unlock_fair();
        has_more
    }

    pub(crate) fn take_exported_steps(&self) -> ExportedSteps {
        self.state.lock().shard.take_exported_steps()
    }

    /// Sets the times of the traced confirms that are now committed.
    pub(super) fn record_traced_commit_times(&self, now: Instant) {
        // The index is read under the lock, so a concurrent commit cannot miss a new entry.
        let mut pending_commits = self.stories.pending_commits.lock();
        let committed = self.commit_progress.committed();
        for commit in pending_commits.extract_if(.., |commit| commit.index <= committed) {
            let waited_ms = milliseconds(now.saturating_duration_since(commit.batch_ended_at));
            commit
                .time
                .get_or_init(|| commit.batch_ended_at_ms + waited_ms);
        }
    }
}

impl Batch<'_> {
    /// Adds the connection details to this batch's traced steps, and arranges for their commit time
    /// to be recorded.
    #[cold]
    pub(super) fn complete_traced_steps(&mut self) {
        let unfinished = self.state.shard.take_unfinished_steps();
        for client in unfinished.clients {
            let connection = self.find_connection(client.connection);
            if let Some(view) = connection.cloned().and_then(ConnectionView::from_handle) {
                client.peer.get_or_init(|| Peer {
                    connection: view.name(),
                    protocol: view.protocol(),
                    client_name: view.client_name(),
                });
            }
        }
        if let Some(time) = unfinished.commit {
            let driver = self.driver;
            let now = Instant::now();
            let mut pending_commits = driver.stories.pending_commits.lock();
            if pending_commits.len() < PENDING_COMMITS_MAX {
                pending_commits.push(PendingCommit {
                    index: self.log.awaited_index.max(self.outbounds.awaited_index),
                    batch_ended_at: now,
                    batch_ended_at_ms: driver.system_time_ms(self.node),
                    time,
                });
            }
            drop(pending_commits);
            // The commit may have happened already.
            driver.record_traced_commit_times(now);
        }
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
