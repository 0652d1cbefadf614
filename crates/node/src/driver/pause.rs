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

/// How long a pause lasts at most: what needs no disk is not to wait for ever.
const PATIENCE: Duration = Duration::from_secs(10);

/// See the module.
pub(crate) struct Pause {
    checkpointer: Sender<Call>,
    lasts: Mutex<bool>,
    ended: Condvar,
    /// The last one renewed nothing. Only consumers can help then, so nobody waits.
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

    /// Blocks the thread if it is time for one; before a shard is taken.
    #[inline]
    pub(super) fn keep(&self, journal: &Journal<OsDisk>) {
        if journal.is_overdrawn() {
            self.wait();
        }
    }

    #[cold]
    fn wait(&self) {
        // Threads outside the runtime only finish what was begun, and the pause needs them.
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

    /// The checkpointer has done what it can.
    pub(super) fn end(&self, is_renewed: bool) {
        if !is_renewed {
            self.give_up();
        }
        *self.lasts.lock() = false;
        self.ended.notify_all();
    }

    /// The reserve is there, by whatever means: the next time a pause is worth trying.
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
