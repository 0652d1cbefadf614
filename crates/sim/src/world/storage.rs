//! The simulated actions on the journal: commits, reads, checkpoints and space reclamation.

use menzil_core::Command;
use menzil_journal::StorageError;

use super::World;

impl World {
    /// Runs one group commit.
    pub(super) fn commit(&mut self) {
        let Some(node) = &mut self.node else { return };
        let before = node.committed();
        match node.run_commit() {
            Ok(_) => {
                let committed = node.committed();
                if committed != before {
                    self.trace
                        .record(format_args!("{} committed {committed}", self.step));
                }
                self.send_committed_output();
                self.checkpoint_if_full();
            }
            Err(error) => self.on_storage_error(&error),
        }
    }

    /// Writes a checkpoint if the disk is full and one is due.
    pub(super) fn checkpoint_if_full(&mut self) {
        let Some(node) = &mut self.node else { return };
        if !node.is_checkpoint_due() {
            return;
        }
        node.begin_checkpoint();
        match node.run_commit() {
            Ok(_) => {
                self.send_committed_output();
                self.install_checkpoint();
            }
            Err(error) => self.on_storage_error(&error),
        }
    }

    /// Stops and restarts the node after a storage error. Nothing more is acknowledged, but earlier
    /// acknowledgements must remain valid.
    pub(crate) fn on_storage_error(&mut self, error: &StorageError) {
        self.trace
            .record(format_args!("{} the journal fails: {error}", self.step));
        if matches!(error, StorageError::Full) {
            self.oracle.fail("a full disk stopped the node".to_owned());
        }
        let is_power_off = self.prng.one_in(2);
        self.crash_and_restart(is_power_off);
    }

    /// Completes a random pending read from the journal.
    pub(super) fn complete_fetch(&mut self) {
        let Some(node) = &mut self.node else { return };
        if node.fetches.is_empty() {
            return;
        }
        let index = self.prng.index(node.fetches.len());
        let fetch = node.fetches.remove(index);
        let mut read_errors = Vec::new();
        let mut messages = Vec::new();
        for wanted in &fetch.wanted {
            self.fetches += 1;
            let message = match node.read(&fetch, wanted, self.fetches) {
                Ok(message) => Some(message),
                Err(error) => {
                    read_errors.push((wanted.origin, error));
                    None
                }
            };
            messages.push((wanted.sequence, message));
        }
        let queue = fetch.queue;
        self.execute(vec![Command::Fetched { queue, messages }]);
        // A read may fail only if the record is no longer needed. Otherwise the shard counts it as
        // damaged.
        let damaged = self
            .node
            .as_ref()
            .map_or(0, |node| node.shard.counters().damaged);
        if damaged > 0 {
            self.oracle
                .fail(format!("lost: cannot be read: {read_errors:?}"));
        }
    }

    /// Captures the node's state for a checkpoint.
    pub(super) fn begin_checkpoint(&mut self) {
        if let Some(node) = &mut self.node {
            node.begin_checkpoint();
        }
    }

    /// Reclaims space until no file qualifies. The next checkpoint frees the emptied files.
    pub(super) fn reclaim_space(&mut self) {
        while let Some(node) = &self.node {
            match node.reclaim_space() {
                Ok(0) => return,
                Ok(records) => {
                    self.evacuated += records;
                    self.trace
                        .record(format_args!("{} evacuated {records}", self.step));
                }
                Err(error) => {
                    self.trace
                        .record(format_args!("{} evacuation fails: {error}", self.step));
                    self.crash_and_restart(false);
                }
            }
        }
    }

    /// Writes the captured checkpoint if its records are committed, and then reclaims space.
    pub(super) fn install_checkpoint(&mut self) {
        let Some(node) = &mut self.node else { return };
        match node.install_checkpoint() {
            Ok(true) => {
                self.checkpoints += 1;
                self.trace.record(format_args!("{} checkpoint", self.step));
                self.reclaim_space();
            }
            Ok(false) => {}
            Err(error) => {
                self.trace
                    .record(format_args!("{} checkpoint fails: {error}", self.step));
                self.crash_and_restart(false);
            }
        }
    }
}
