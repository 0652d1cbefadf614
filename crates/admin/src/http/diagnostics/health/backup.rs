//! The health check of the continuous backup. No other check depends on the backup.

use menzil_node::auth::users::Tag;

use super::{failed, passed};
use crate::backup_status::{BackupState, BackupStatus};
use crate::http::prelude::*;

/// Fails unless this node's continuous backup is set up, works, and lags by at most 60 seconds.
///
/// The reason includes the store's error only for a user with the `monitoring` tag.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/backup", tag = "health",
    responses((status = 200, body = schemas::HealthCheck), (status = 503, body = schemas::HealthCheck))))]
pub(crate) async fn check(State(admin): State<Admin>, caller: Caller) -> Reply {
    let status = BackupStatus::from_monitor(&admin.backups.monitor);
    let reason = match status.state {
        BackupState::Current => return passed(),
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
