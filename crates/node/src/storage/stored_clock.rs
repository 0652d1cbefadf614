//! Stores the node's clock, so that a restart does not set it back.
//!
//! The node's time usually equals the system time, which every journal batch records. While the two
//! times differ, the catalog holds the node's time. The catalog does not hold an offset, because a
//! stale offset would be added to a corrected system clock and expire everything. The manual clock
//! of a test is not stored, because it keeps its time when the node restarts.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::clock::{Clock, system_ms};
use menzil_base::log;
use menzil_model::Name;

use crate::driver::Node;
use crate::driver::recovery::Recovery;
use crate::metadata::catalog::Catalog;
use crate::metadata::changes::CatalogLock;

/// Keeps the clock from going back before the recovered time. If no state depends on time, it may
/// go back, which lets a clock that once ran far ahead return to the system time.
pub(crate) fn resume(clock: &mut Clock, recovery: &mut Recovery, last_batch_seconds: u32) {
    if clock.is_manual() {
        return;
    }
    let recovered_ms =
        stored_ms(&recovery.catalog).unwrap_or_else(|| u64::from(last_batch_seconds) * 1000);
    let would_go_back = recovered_ms >= clock.now_ms();
    let is_plausible = recovered_ms < RECOVERED_MS_MAX;
    if !(would_go_back && is_plausible && recovery.depends_on_time()) {
        return;
    }
    // The recovered time may be up to `RESOLUTION_MS` older than the end of the previous run.
    clock.advance_to(recovered_ms + RESOLUTION_MS);
    recovery.set_clock_lead(clock.calendar_offset_ms());
    log::warn(
        "the system clock is earlier than in the previous run: stored messages keep their \
         remaining TTLs and delays",
        &[("seconds", &(clock.calendar_offset_ms() / 1000))],
    );
}

/// Keeps the stored time up to date until the server stops.
pub(crate) async fn renew_loop(node: Arc<Node>) {
    while let Some(_timer_guard) = node
        .wait_for_next_run(Duration::from_millis(RESOLUTION_MS))
        .await
    {
        if needs_renewal(&node) {
            let node = Arc::clone(&node);
            let _ = tokio::task::spawn_blocking(move || renew(&node)).await;
        }
    }
}

/// Writes or removes the stored time, without using a full disk's reserve. Blocks the thread.
pub(crate) fn renew(node: &Node) {
    if !needs_renewal(node) || !node.journal.make_room(RECORD_BYTES) {
        return;
    }

    // No user makes this change, so the user name is empty.
    let lock = CatalogLock::acquire(node, &Name::empty());
    let mut draft = lock.draft();
    let now_ms = node.clock.now_ms();
    if differs_from_system(now_ms) {
        // This section has a single entry, whose key has no names.
        draft.catalog.clock.set([], now_ms);
    } else {
        draft.catalog.clock.remove(NO_KEY);
    }
    // A failure is harmless: with an outdated stored time, messages only expire later.
    let _ = lock.commit(draft);
}

/// Whether the stored time must be written or removed.
fn needs_renewal(node: &Node) -> bool {
    // A cluster needs no stored time, because every Raft entry records the time of its group.
    if node.cluster.is_some() || node.clock.is_manual() {
        return false;
    }
    let now_ms = node.clock.now_ms();
    let is_behind = now_ms + RESOLUTION_MS < system_ms();
    match stored_ms(&node.catalog.read()) {
        None => differs_from_system(now_ms),
        Some(at_ms) => !is_behind || now_ms.abs_diff(at_ms) >= BEHIND_INTERVAL_MS,
    }
}

fn differs_from_system(now_ms: u64) -> bool {
    now_ms.abs_diff(system_ms()) > RESOLUTION_MS
}

fn stored_ms(catalog: &Catalog) -> Option<u64> {
    catalog.clock.get(NO_KEY).copied()
}

const NO_KEY: [&str; 0] = [];
const RECORD_BYTES: u64 = 4096;
/// How far the time in a journal batch or in the catalog may lag behind the actual time.
const RESOLUTION_MS: u64 = 1000;
/// The update interval while the node's clock is behind, as after a suspend. The next start is then
/// unlikely to need the stored time.
const BEHIND_INTERVAL_MS: u64 = 60_000;
/// The start of the year 2100. A later recovered time is ignored, because time-ordered sequence
/// numbers overflow in 2109.
const RECOVERED_MS_MAX: u64 = 4_102_444_800_000;
