//! The health check of the continuous backup. No other check depends on the backup.

use std::time::{Duration, Instant};

use menzil_backup::{Monitor, Relation};
use menzil_node::auth::users::Tag;

use super::{failed, passed};
use crate::backup_status::{BackupState, BackupStatus};
use crate::http::prelude::*;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(10);

/// Fails unless this node's continuous backup can be restored, and lags by at most 60 seconds.
///
/// It compares the store's listing with the uploaded objects, and fails if the store is silent for
/// 10 seconds.
/// The reason includes the store's error only for a user with the `monitoring` tag.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/backup", tag = "health",
    responses((status = 200, body = schemas::HealthCheck), (status = 503, body = schemas::HealthCheck))))]
pub(crate) async fn check(State(admin): State<Admin>, caller: Caller) -> Reply {
    let has_answered = ask_store(&admin.backups.monitor).await;
    let status = BackupStatus::from_monitor(&admin.backups.monitor);
    let reason = match status.state {
        BackupState::Current if !has_answered && status.history_error.is_some() => {
            "a restore cannot read the other backups in the store: see `menzil ctl backup_status`"
                .to_owned()
        }
        BackupState::Current if !has_answered => "the backup's store has not answered".to_owned(),
        BackupState::Current if status.verified_at.is_none() => {
            "the backup has not been verified yet".to_owned()
        }
        BackupState::Current => match status.rival.map(|rival| rival.relation) {
            Some(relation @ (Relation::Replaced | Relation::Diverged | Relation::RolledBack)) => {
                relation.describe().to_owned()
            }
            // Unrelated servers may share a store.
            Some(Relation::StartedEmpty | Relation::Unrelated) | None => return passed(),
        },
        BackupState::Starting if status.id.is_some() => {
            "the backup cannot be restored yet, because its base is still being uploaded".to_owned()
        }
        BackupState::Off if menzil_base::trial::is_active() => {
            menzil_base::trial::REFUSAL.to_owned()
        }
        BackupState::Off => "there is no continuous backup: backup_url is not set".to_owned(),
        BackupState::Starting => "the backup's store has not answered yet".to_owned(),
        BackupState::Behind => {
            let seconds = status.whole_lag_seconds();
            format!("the backup is {seconds} seconds behind")
        }
        // An error can contain the URL.
        BackupState::Failing => match status.error {
            Some(error) if caller.has_tag(Tag::Monitoring) => {
                format!("the backup is failing: {error}")
            }
            _ => "the backup is failing".to_owned(),
        },
    };
    failed(&json!({"status": "failed", "reason": reason}))
}

/// Waits for a comparison with the store. Returns false if the store is silent, or if the backup is
/// already known to be unhealthy.
async fn ask_store(monitor: &Monitor) -> bool {
    let is_answered = monitor.request_check();
    let status = BackupStatus::from_monitor(monitor);
    // An error without a lag may be that of the last comparison, which this one replaces.
    if status.state != BackupState::Current && status.lag_seconds != Some(0.0) {
        return false;
    }
    let mut progress = monitor.check_progress();
    let mut progress_at = Instant::now();
    while !is_answered() {
        if monitor.check_progress() != progress {
            progress = monitor.check_progress();
            progress_at = Instant::now();
        } else if progress_at.elapsed() >= ANSWER_TIMEOUT {
            return false;
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    true
}
