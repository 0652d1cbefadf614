//! Pauses clients and timers while the reserve of a full disk is renewed (ADR 0003).
//!
//! A checkpoint waits for the records appended before it. Without the pause, those records could
//! wait for space that only the checkpoint can free, which is a deadlock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use menzil_base::log;
use menzil_journal::{Journal, OsDisk};
use parking_lot::{Condvar, Mutex};

use super::checkpointer::Call;

/// The longest pause, so that work that needs no disk is not blocked indefinitely.
const PATIENCE: Duration = Duration::from_secs(10);

/// Blocks the runtime's threads while the checkpointer renews the disk reserve.
pub(crate) struct Pause {
    checkpointer: Sender<Call>,
    lasts: Mutex<bool>,
    ended: Condvar,
    /// The last pause failed to renew the reserve. Only consumers can free space then, so no thread
    /// pauses.
    is_in_vain: AtomicBool,
}

impl Pause {
    pub(crate) fn new(checkpointer: Sender<Call>) -> Self {
        Self {
            checkpointer,
            lasts: Mutex::new(false),
            ended: Condvar::new(),
            is_in_vain: AtomicBool::new(false),
        }
    }

    /// Blocks the thread while the reserve needs renewing. Call it before locking a shard.
    #[inline]
    pub(super) fn keep(&self, journal: &Journal<OsDisk>) {
        if journal.is_overdrawn() {
            self.wait();
        }
    }

    #[cold]
    fn wait(&self) {
        // Threads outside the runtime only finish work in progress, and the renewal needs them.
        if self.is_in_vain.load(Ordering::Acquire) || tokio::runtime::Handle::try_current().is_err()
        {
            return;
        }
        let mut lasts = self.lasts.lock();
        *lasts = *lasts || self.checkpointer.send(Call::Renew).is_ok();
        if *lasts && self.ended.wait_for(&mut lasts, PATIENCE).timed_out() {
            self.give_up();
        }
    }

    /// Ends the pause after the checkpointer's attempt to renew the reserve.
    pub(super) fn end(&self, is_renewed: bool) {
        if !is_renewed {
            self.give_up();
        }
        *self.lasts.lock() = false;
        self.ended.notify_all();
    }

    /// Enables pauses again, once the reserve is available.
    pub(super) fn rearm(&self) {
        self.is_in_vain.store(false, Ordering::Release);
    }

    fn give_up(&self) {
        if !self.is_in_vain.swap(true, Ordering::AcqRel) {
            log::error(
                "the disk is full and its reserved space is exhausted: consumers may be blocked \
                 too; free some space",
                &[],
            );
        }
    }
}
