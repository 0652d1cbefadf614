//! Injects faults into the node and its disk.
//!
//! The *trace* is the event log of a run. Each restart compares the recovered state with the
//! simulation's reference model.

use crate::prng::Prng;
use crate::world::World;

/// A failure of the node or its disk, or a clean stop.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// The power fails between two steps.
    PowerLoss,
    /// The power fails during a step, after the given number of disk operations.
    PowerLossAfter(u64),
    /// The process is killed. Its unsynced writes stay in the page cache.
    Kill,
    /// The operator stops the node.
    CleanStop,
    /// Syncs fail, starting with the `n`th from now.
    SyncFails(u64),
    /// Writes fail, starting with the `n`th from now.
    WriteFails(u64),
    /// The disk is full for some steps.
    DiskFull {
        /// The free space in bytes.
        left: u64,
        /// The duration of the fault.
        steps: u64,
    },
    /// The node discards its in-memory state and recovers from an undisturbed disk, as a cluster
    /// member does when it loses the leadership.
    LeadershipLost,
}

impl Fault {
    /// Picks a random fault. The weights are in the order of the match arms.
    pub(crate) fn any(prng: &mut Prng, is_short_of_space: bool) -> Self {
        let disk_full_weight = if is_short_of_space { 60 } else { 3 };
        match prng.weighted_index(&[6, 6, 3, 3, 2, 2, disk_full_weight, 4]) {
            0 => Self::PowerLoss,
            1 => Self::PowerLossAfter(prng.below(8)),
            2 => Self::Kill,
            3 => Self::CleanStop,
            4 => Self::SyncFails(1 + prng.below(4)),
            5 => Self::WriteFails(1 + prng.below(4)),
            6 => Self::DiskFull {
                left: prng.below(20_000),
                steps: 200 + prng.below(2000),
            },
            _ => Self::LeadershipLost,
        }
    }
}

impl World {
    pub(crate) fn fault(&mut self, fault: Fault) {
        match fault {
            Fault::PowerLoss => self.cut_power_and_restart(),
            Fault::PowerLossAfter(operations) => self.power_off_after(operations),
            Fault::Kill => self.crash_and_restart(false),
            Fault::CleanStop => self.stop_cleanly(),
            Fault::SyncFails(nth) => {
                self.has_pending_io_fault = true;
                self.disk.fail_sync(nth);
            }
            Fault::WriteFails(nth) => {
                self.has_pending_io_fault = true;
                self.disk.fail_write(nth);
            }
            Fault::DiskFull { left, steps } => {
                self.disk.set_capacity(Some(self.disk.used() + left));
                self.disk_full_until = Some(self.step_number() + steps);
            }
            Fault::LeadershipLost if self.has_pending_io_fault => self.cut_power_and_restart(),
            Fault::LeadershipLost => {
                self.crashes += 1;
                self.node = None;
                self.drop_connections();
                self.restart(false);
            }
        }
    }

    fn cut_power_and_restart(&mut self) {
        self.crash_and_restart(true);
    }

    /// Kills the node or cuts its power, and restarts it.
    pub(crate) fn crash_and_restart(&mut self, cuts_power: bool) {
        self.crashes += 1;
        self.has_pending_io_fault = false;
        self.trace
            .record(format_args!("stop, with the power: {cuts_power}"));
        self.node = None;
        self.drop_connections();
        if cuts_power {
            let prng = &mut self.prng;
            self.disk.crash(&mut |bound| prng.below(bound));
        } else {
            self.disk.kill();
        }
        self.lift_disk_limit();
        self.restart(false);
    }

    fn lift_disk_limit(&mut self) {
        self.disk.set_capacity(None);
        self.disk_full_until = None;
    }

    /// Cuts the power after `operations` more disk operations, during a commit or a checkpoint, and
    /// restarts the node.
    fn power_off_after(&mut self, operations: u64) {
        self.disk.power_off_after(operations);
        if let Some(node) = &mut self.node {
            if self.prng.one_in(2) {
                node.begin_checkpoint();
            }
            // Errors are expected here, because the disk may lose power at any point.
            let _ = node.run_commit();
            let _ = node.install_checkpoint();
        }
        self.cut_power_and_restart();
    }

    /// Stops the node cleanly and restarts it. The power is sometimes cut in between, which must
    /// lose nothing.
    fn stop_cleanly(&mut self) {
        self.close_links();
        let Some(node) = self.node.take() else { return };
        let stopped = node.stop();
        self.drop_connections();
        match stopped {
            Ok(()) => {
                self.has_pending_io_fault = false;
                if self.prng.one_in(2) {
                    let prng = &mut self.prng;
                    self.disk.crash(&mut |bound| prng.below(bound));
                } else {
                    self.disk.kill();
                }
                self.lift_disk_limit();
                self.restart(true);
            }
            Err(error) => {
                self.trace
                    .record(format_args!("the clean stop fails: {error}"));
                self.cut_power_and_restart();
            }
        }
    }
}
