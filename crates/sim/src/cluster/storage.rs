//! The storage jobs of a simulated node: checkpoints, reloads of replicas, and the start of
//! snapshots. One job runs at a time, as under the server's storage lock. Jobs are split into
//! stages, so that other threads and faults can act between them.
//!
//! A *checkpoint* writes a replica's state to the local disk, a *reload* rebuilds the state from
//! that disk, and a *snapshot* sends it to another node. The *engine* runs Raft. On a leader, a
//! *driver* executes commands on the *shard*, which is the state of one virtual host.

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_cluster::{
    Checkpoint, GroupId, Leadership, NodeId, Reload, ReloadResult, SnapshotSender, SnapshotSource,
    VacantShard,
};
use menzil_core::Frozen;
use menzil_journal::CheckpointError;

use super::CheckResult;
use super::driver::Driver;
use super::host::Host;
use super::transfer::Transfer;
use super::world::Env;

#[derive(Default)]
pub(super) struct Storage {
    pub(super) jobs: VecDeque<Job>,
    stage: Option<Stage>,
    /// The snapshot that follows the current checkpoint: group, receiver and source.
    snapshot: Option<(GroupId, NodeId, SnapshotSource)>,
}

pub(super) enum Job {
    Checkpoint(GroupId),
    /// Frees the journal space of a shard that no replica uses.
    Release(VacantShard),
    /// Restores the disk space that the journal reserves for a full disk.
    RenewReserve,
    Reload(GroupId),
    Snapshot(GroupId, NodeId),
}

#[expect(clippy::large_enum_variant, reason = "a host has one")]
enum Stage {
    /// Captures a follower's state for a checkpoint.
    Freeze(GroupId),
    /// Captures a leader's state, which its driver holds instead of the engine.
    FreezeLeader(GroupId),
    /// Waits for the log position that matches the captured state.
    AwaitPosition(Arc<Leadership>, Box<Frozen>),
    Install(Box<Checkpoint>),
    Installed(Box<Checkpoint>),
    /// Reports a release to the engine. The flag says whether the shard was removed.
    Released(VacantShard, bool),
    Reload(Reload),
    Reloaded(ReloadResult),
}

impl Storage {
    pub(super) fn is_idle(&self) -> bool {
        self.jobs.is_empty() && self.stage.is_none() && self.snapshot.is_none()
    }

    pub(super) fn has_just_installed(&self) -> bool {
        matches!(self.stage, Some(Stage::Installed(_)))
    }
}

impl Host {
    pub(super) fn checkpoint_all(&mut self) {
        let checkpoints = self.engine.groups().into_iter().map(Job::Checkpoint);
        let releases = self.engine.vacant_shards().into_iter().map(Job::Release);
        self.storage
            .jobs
            .extend(checkpoints.chain(releases).chain([Job::RenewReserve]));
    }

    pub(super) fn run_storage(&mut self, env: &mut Env) -> CheckResult {
        if let Some(stage) = self.storage.stage.take() {
            self.storage.stage = self.run_stage(stage, env)?;
        } else if let Some((group, to, source)) = self.storage.snapshot.take() {
            match SnapshotSender::open(&self.journal, source, &env.scenario.shard) {
                Ok(outgoing) => env.transfers.push(Transfer::new(self, group, to, outgoing)),
                Err(_) => self.engine.end_snapshot(group, to, false),
            }
        } else if let Some(job) = self.storage.jobs.pop_front() {
            self.storage.stage = self.begin_job(job)?;
        }
        Ok(())
    }

    /// Starts a job. Returns its first stage, or `None` if nothing remains to be done.
    fn begin_job(&mut self, job: Job) -> CheckResult<Option<Stage>> {
        Ok(match job {
            Job::Checkpoint(group) => self
                .engine
                .needs_checkpoint(group)
                .then_some(Stage::Freeze(group)),
            Job::Release(shard) => {
                let is_removed = tolerate_full_disk(shard.release(&self.journal))?;
                is_removed.map(|is_removed| Stage::Released(shard, is_removed))
            }
            Job::RenewReserve => {
                if self.journal.is_reserve_exhausted() {
                    // The error is ignored here, because the journal's writer reports a lack of
                    // space.
                    drop(self.journal.renew_reserve());
                }
                None
            }
            Job::Reload(group) => self.engine.begin_reload(group).map(Stage::Reload),
            Job::Snapshot(group, to) => {
                let source = if self.engine.has_disk_space(to) {
                    self.engine.snapshot_source(group)
                } else {
                    None
                };
                let Some(source) = source else {
                    self.engine.end_snapshot(group, to, false);
                    return Ok(None);
                };
                self.storage.snapshot = Some((group, to, source));
                return self.begin_job(Job::Checkpoint(group));
            }
        })
    }

    /// Runs one stage. Returns the next stage, or `None` when the job has ended.
    fn run_stage(&mut self, stage: Stage, env: &mut Env) -> CheckResult<Option<Stage>> {
        let id = self.id;
        let now_ms = self.now_ms(env);
        Ok(match stage {
            Stage::Freeze(group) => Some(match self.engine.freeze(group) {
                Some(checkpoint) => Stage::Install(Box::new(checkpoint)),
                None => Stage::FreezeLeader(group),
            }),
            Stage::FreezeLeader(group) => self
                .drivers
                .get_mut(&group)
                .map(|driver| freeze_leader(driver, now_ms)),
            Stage::AwaitPosition(leadership, frozen) => match leadership.take_checkpoint_position()
            {
                Some(position) => {
                    Some(Stage::Install(Box::new(Checkpoint::new(position, *frozen))))
                }
                None => (!leadership.is_log_closed())
                    .then_some(Stage::AwaitPosition(leadership, frozen)),
            },
            Stage::Install(mut checkpoint) => {
                let installed = tolerate_full_disk(checkpoint.install(&self.journal))?;
                if installed.is_none()
                    && let Some((group, to, _)) = self.storage.snapshot.take()
                {
                    self.engine.end_snapshot(group, to, false);
                }
                installed.map(|()| Stage::Installed(checkpoint))
            }
            Stage::Installed(checkpoint) => {
                self.engine.record_checkpoint(&checkpoint);
                env.report.increment("checkpoints", 1);
                None
            }
            Stage::Released(shard, is_removed) => {
                self.engine.record_release(&shard, is_removed);
                None
            }
            Stage::Reload(reload) => {
                env.trace_event(format_args!("node {id} reloads"));
                env.report.increment("reloads", 1);
                let reloaded = self
                    .disk
                    .without_corruption(|| reload.run(&self.journal))
                    .map_err(|error| error.to_string())?;
                Some(Stage::Reloaded(reloaded))
            }
            Stage::Reloaded(reloaded) => {
                self.engine.finish_reload(reloaded);
                None
            }
        })
    }
}

fn freeze_leader(driver: &mut Driver, now_ms: u64) -> Stage {
    // Execute the queued commands before the state is captured.
    driver.run_batch(now_ms, Vec::new());
    let frozen = Box::new(driver.shard.freeze());
    driver.leadership.begin_proposal().request_checkpoint();
    Stage::AwaitPosition(Arc::clone(&driver.leadership), frozen)
}

/// Returns `None` if a checkpoint failed for lack of space. Any other failure is a violation.
fn tolerate_full_disk<T>(outcome: Result<T, CheckpointError>) -> CheckResult<Option<T>> {
    match outcome {
        Ok(value) => Ok(Some(value)),
        Err(CheckpointError::Full) => Ok(None),
        Err(error) => Err(format!("a checkpoint fails: {error}")),
    }
}
