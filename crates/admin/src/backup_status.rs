//! The state of this node's continuous backup, as the API, the health check and the doctor see it.
//!
//! The continuous backup uploads the journal to an object store, called the *store* here. The
//! *doctor* is the node's periodic check for problems.

use menzil_backup::{LAG_SECONDS_MAX, Monitor, Rival};
use serde::Serialize;

/// The continuous backup of one node.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct BackupStatus {
    /// Whether `backup_url` is set.
    enabled: bool,
    /// Whether the server is a trial restore, which ignores `backup_url`.
    trial: bool,
    /// The links that started, if this is the first start after a restore or a promotion. Only
    /// `/api/backup/status` has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) restored_links: Option<Vec<String>>,
    pub(crate) state: BackupState,
    pub(crate) url: Option<String>,
    /// The backup's ID in `menzil restore --list`. Null until the store has answered.
    pub(crate) id: Option<String>,
    pub(crate) encrypted: bool,
    /// The age of the oldest record that is not in the store; 0 if there is none. Null if the
    /// backup is off.
    pub(crate) lag_seconds: Option<f64>,
    /// Why the last request failed, until it succeeds, or else the `damage`.
    pub(crate) error: Option<String>,
    /// Why expired objects could not be deleted. The backup itself continues.
    pub(crate) retention_error: Option<String>,
    /// The newest point that was found to be restorable, in milliseconds since 1970. Null before
    /// the first verification, without a base, and while there is `damage`.
    restorable_until: Option<u64>,
    /// When the store's listing showed that, in milliseconds since 1970.
    pub(crate) verified_at: Option<u64>,
    /// The newest point whose objects have all been read back, in milliseconds since 1970.
    read_back_until: Option<u64>,
    /// When the first of those objects may have been read, in milliseconds since 1970. Later damage
    /// can be unknown if the store's listing does not show it.
    read_back_since: Option<u64>,
    /// The damage in the newest base or its log, until a new base has repaired it.
    pub(crate) damage: Option<String>,
    /// The damage that affects only earlier restore points, until those expire.
    pub(crate) older_damage: Option<String>,
    /// The number of repairs since the node started.
    repairs: u64,
    /// Whether a full base is waiting or being uploaded.
    full_base_pending: bool,
    /// The bytes uploaded since the node started.
    uploaded_bytes: u64,
    /// Requests and reads that failed since the node started.
    failures: u64,
    /// Whether `restore_if_empty` found no backup, so that the node started without data.
    pub(crate) started_empty: bool,
    /// Why a restore would not take this backup by default. Null if it would.
    history_problem: Option<String>,
    /// Why another backup in the store could not be compared with this one.
    pub(crate) history_error: Option<String>,
    #[serde(skip)]
    pub(crate) rival: Option<Rival>,
}

/// `starting`: the store has not answered yet, or the backup has no complete base. `behind`: the
/// lag is above 60 seconds. `failing`: the last request failed or the backup is damaged, whatever
/// the lag.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum BackupState {
    #[default]
    Off,
    Starting,
    Current,
    Behind,
    Failing,
}

impl BackupStatus {
    pub(crate) fn from_monitor(monitor: &Monitor) -> Self {
        let Some(status) = monitor.status() else {
            return Self {
                trial: menzil_base::trial::is_active(),
                ..Self::default()
            };
        };
        let lag_seconds = status.lag_seconds();
        let rival = monitor.histories.rival();
        let state = if status.error.is_some() || status.verification.damage.is_some() {
            BackupState::Failing
        } else if lag_seconds > LAG_SECONDS_MAX {
            BackupState::Behind
        } else if status.id.is_empty() || status.verification.lacks_base {
            BackupState::Starting
        } else {
            BackupState::Current
        };
        Self {
            enabled: true,
            trial: false,
            restored_links: None,
            state,
            url: Some(status.url),
            id: Some(status.id).filter(|id| !id.is_empty()),
            encrypted: status.is_encrypted,
            lag_seconds: Some(lag_seconds),
            error: status.error.or_else(|| status.verification.damage.clone()),
            restorable_until: status.verification.restorable_ms,
            verified_at: status.verification.verified_ms,
            read_back_until: status.verification.read_back_ms,
            read_back_since: status.verification.read_since_ms,
            damage: status.verification.damage,
            older_damage: status.verification.older_damage,
            repairs: status.verification.repairs,
            full_base_pending: status.verification.is_full_base_pending,
            retention_error: status.retention_error,
            uploaded_bytes: status.uploaded_bytes,
            failures: status.failures,
            started_empty: status.started_empty,
            history_problem: rival
                .as_ref()
                .map(|rival| rival.relation.describe().to_owned()),
            history_error: monitor.histories.error().map(|error| error.to_string()),
            rival,
        }
    }

    /// The lag in whole seconds, rounded down.
    pub(crate) fn whole_lag_seconds(&self) -> u64 {
        let lag = std::time::Duration::try_from_secs_f64(self.lag_seconds.unwrap_or_default());
        lag.unwrap_or_default().as_secs()
    }
}

#[cfg(test)]
mod tests {
    use menzil_base::clock::system_ms;

    use super::*;

    #[test]
    fn only_a_store_that_has_answered_and_keeps_up_is_current() {
        let monitor = Monitor::default();
        let state = || serde_json::json!(BackupStatus::from_monitor(&monitor).state);
        assert_eq!(state(), "off");
        monitor.update(|status| status.behind_since_ms = Some(system_ms()));
        assert_eq!(state(), "starting");
        monitor.update(|status| status.id = "0123456789abcdef".to_owned());
        assert_eq!(state(), "current");
        monitor.update(|status| status.behind_since_ms = Some(system_ms() - 90_000));
        assert_eq!(state(), "behind");
        monitor.update(|status| status.error = Some("refused".to_owned()));
        assert_eq!(state(), "failing");
    }
}
