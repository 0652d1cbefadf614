//! Pauses clients and timers while the reserve of a full disk is renewed (ADR 0003). The *reserve*
//! is journal space that lets consumers continue on a full disk. *Renewing* it means writing
//! checkpoints so that its segments can be used again.
//!
//! A checkpoint waits for the records appended before it. Without the pause, those records could
//! wait for space that only the checkpoint can free, which is a deadlock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use menzil_base::log;
use menzil_journal::{Journal, OsDisk};
use parking_lot::{Condvar, Mutex};

use super::checkpointer::CheckpointRequest;

/// The longest pause, so that work that needs no disk is not blocked indefinitely.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Blocks the runtime's threads while the checkpointer renews the disk reserve.
pub(crate) struct ReservePause {
    checkpointer: Sender<CheckpointRequest>,
    is_active: Mutex<bool>,
    ended: Condvar,
    /// The last pause failed to renew the reserve. Only consumers can free space then, so no thread
    /// pauses.
    has_failed: AtomicBool,
}

impl ReservePause {
    pub(crate) fn new(checkpointer: Sender<CheckpointRequest>) -> Self {
        Self {
            checkpointer,
            is_active: Mutex::new(false),
            ended: Condvar::new(),
            has_failed: AtomicBool::new(false),
        }
    }

    /// Blocks the thread while the reserve needs renewing. Call it before locking a shard.
    #[inline]
    pub(super) fn wait_if_needed(&self, journal: &Journal<OsDisk>) {
        if journal.is_reserve_exhausted() {
            self.wait();
        }
    }

    #[cold]
    fn wait(&self) {
        // Threads outside the runtime only finish work in progress, and the renewal needs them.
        if self.has_failed.load(Ordering::Acquire) || tokio::runtime::Handle::try_current().is_err()
        {
            return;
        }
        let mut is_active = self.is_active.lock();
        if !*is_active {
            *is_active = self
                .checkpointer
                .send(CheckpointRequest::RenewReserve)
                .is_ok();
        }
        if *is_active && self.ended.wait_for(&mut is_active, PAUSE_MAX).timed_out() {
            self.give_up();
        }
    }

    /// Ends the pause after the checkpointer's attempt to renew the reserve.
    pub(super) fn end(&self, is_renewed: bool) {
        if !is_renewed {
            self.give_up();
        }
        *self.is_active.lock() = false;
        self.ended.notify_all();
    }

    /// Enables pauses again, once the reserve is available.
    pub(super) fn rearm(&self) {
        self.has_failed.store(false, Ordering::Release);
    }

    fn give_up(&self) {
        if !self.has_failed.swap(true, Ordering::AcqRel) {
            log::error(
                "the disk is full and its reserved space is exhausted: consumers may be blocked \
                 too; free some space",
                &[],
            );
        }
    }
}
