//! One timer task per shard, for message expiry, queue expiry and delayed messages.
//!
//! Long work runs in slices, with the shard released between them.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;

use crate::driver::Node;
use crate::driver::shard_driver::{FlushList, ShardDriver};
use crate::storage::commit_log;

/// The shortest interval between log reports of undeliverable delayed messages, in milliseconds.
const LOG_INTERVAL_MS: u64 = 1000;

/// The most messages logged in one report.
const LOG_LINES_MAX: usize = 8;

/// The pause between slices while the journal is behind.
const SLOWED_PAUSE: Duration = Duration::from_millis(2);

/// Runs the shard's timed work whenever it is due, until the server stops.
pub(crate) async fn timer_loop(node: Arc<Node>, shard: Arc<ShardDriver>) {
    let mut stopping = node.stopping.subscribe();
    let mut last_logged_ms = 0;
    // The guard tells a test's manual clock that timed work is running.
    while let Some(timer_guard) = node.begin_due_work().await {
        let due_ms = run_due_work(&node, &shard, &mut last_logged_ms);
        // With much work due, the next slice follows at once, so let other tasks run first.
        tokio::task::yield_now().await;
        if due_ms == 0 && commit_log::is_behind(&node.journal) {
            tokio::time::sleep(SLOWED_PAUSE).await;
        }
        drop(timer_guard);
        let sleep = async {
            let has_deadline = due_ms != u64::MAX;
            if !has_deadline {
                std::future::pending::<()>().await;
            }
            // The deadline is in the shard's time, which in a cluster differs from the node's
            // clock.
            let offset_ms = shard
                .commit_progress
                .leadership()
                .map_or(0, |leadership| leadership.clock_offset_ms);
            node.clock
                .sleep_until(due_ms.saturating_sub_signed(offset_ms))
                .await;
        };
        tokio::select! {
            () = sleep => {}
            () = shard.deadline_changed.notified() => {}
            _ = stopping.wait_for(|stopping| *stopping) => return,
        }
    }
}

/// Runs one slice of the shard's timed work, and returns the next deadline.
fn run_due_work(node: &Node, shard: &ShardDriver, last_logged_ms: &mut u64) -> u64 {
    let mut flush_list = FlushList::new();
    let mut batch = shard.batch(node);
    batch.run_timers(&mut flush_list);
    let due_ms = batch.deadline();
    let now_ms = shard.now_ms(node);
    let undelivered = if now_ms >= last_logged_ms.saturating_add(LOG_INTERVAL_MS) {
        batch.take_unroutable_delayed()
    } else {
        Vec::new()
    };
    if due_ms <= now_ms {
        batch.yield_lock();
    } else {
        drop(batch);
    }
    node.flush(&mut flush_list);

    if !undelivered.is_empty() {
        *last_logged_ms = now_ms;
    }
    for delayed in undelivered.iter().take(LOG_LINES_MAX) {
        let message = if delayed.refused {
            "a queue was full or blocked when a delayed message was due; delivery will be retried"
        } else {
            "a delayed message was unroutable when it was due"
        };
        log::warn(
            message,
            &[
                ("virtual_host", &shard.name),
                ("exchange", &delayed.exchange),
                ("routing_key", &delayed.routing_key),
                ("due_at_ms", &node.clock.to_calendar_ms(delayed.due_at)),
                ("body_bytes", &delayed.body_bytes),
            ],
        );
    }
    due_ms
}
