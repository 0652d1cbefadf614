//! Isolates a server whose data directory was created by `menzil restore --trial`.
//!
//! Features that the start depends on, or that would only fail repeatedly, are turned off here.
//! Authentication backends and `ingest_url` stay configured and find their servers unreachable,
//! because removing them could admit other users or store documents elsewhere.

use std::mem::take;

use menzil_admin::definitions::at_start;
use menzil_backup::trial::{is_marked, is_unfinished};
use menzil_base::config::Settings;
use menzil_base::{log, trial};
use menzil_peers::Credentials;

use crate::error::StartErrorKind;

/// Applies [`restrict`] at the start of a server, and logs the result.
pub(crate) fn prepare(settings: &mut Settings) -> Result<(), StartErrorKind> {
    if is_unfinished(&settings.data_dir) {
        return Err(StartErrorKind::Failed(format!(
            "the trial restore into {} has not finished: run `menzil restore` again, or delete \
             the directory",
            settings.data_dir.display()
        )));
    }
    let ignored = restrict(settings);
    if trial::is_active() {
        log::warn(trial::REFUSAL, &[("ignored_settings", &ignored.join(","))]);
    }
    Ok(())
}

/// Begins the trial if the directory is marked. In a trial, turns off the settings that reach other
/// systems, and returns the names of those that were set.
pub(crate) fn restrict(settings: &mut Settings) -> Vec<&'static str> {
    if is_marked(&settings.data_dir) {
        trial::begin();
    }
    if !trial::is_active() {
        return Vec::new();
    }
    // The trial of a cluster has the address that `menzil cluster init` gave it.
    let member = Credentials::load(&settings.data_dir).ok().flatten();
    settings.cluster = member.map_or_default(|member| member.peer().address);

    let downloads_definitions = at_start::is_url(&settings.definitions);
    let cleared = [
        ("backup_url", clear(&mut settings.backup_url)),
        ("restore_if_empty", clear(&mut settings.restore_if_empty)),
        ("standby", clear(&mut settings.standby)),
        ("cluster_join", clear(&mut settings.cluster_join)),
        ("cluster_peers", clear(&mut settings.cluster_peers)),
        // With the secret, a new node of the original cluster could join the trial.
        ("cluster_secret", clear(&mut settings.cluster_secret)),
        (
            "cluster_secret_file",
            clear(&mut settings.cluster_secret_file),
        ),
        (
            "definitions",
            downloads_definitions && clear(&mut settings.definitions),
        ),
        ("alert_url", clear(&mut settings.alert_url)),
        ("log_syslog", clear(&mut settings.log_syslog)),
        ("log_otlp_url", clear(&mut settings.log_otlp_url)),
        ("trace_otlp_url", clear(&mut settings.trace_otlp_url)),
        (
            "reverse_dns_lookups",
            clear(&mut settings.reverse_dns_lookups),
        ),
    ];
    cleared
        .into_iter()
        .filter_map(|(name, was_set)| was_set.then_some(name))
        .collect()
}

/// Empties a setting, and returns whether it was set.
fn clear<T: Default + PartialEq>(setting: &mut T) -> bool {
    take(setting) != T::default()
}
