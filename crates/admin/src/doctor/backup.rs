//! Problems of the continuous backup.
//!
//! The continuous backup uploads the journal to an object store, called the *store* here. A
//! *finding* describes a problem and suggests a fix.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_backup::Monitor;
use menzil_base::host;
use menzil_node::driver::Node;

use super::finding::{Finding, Kind};
use super::report::{Audience, Report};
use super::words::{format_duration, quoted, shell_quote};
use crate::backup_status::{BackupState, BackupStatus};
use crate::cluster_status::{PeerReports, Reports};

/// How long the doctor reports that the server has started without data.
const STARTED_EMPTY_SECONDS: u64 = 86_400;

/// The status of this node's backup at one examination.
pub(crate) struct BackupSample {
    status: BackupStatus,
    /// Whether the server started empty although the store had other backups, so that a restore
    /// would now choose this server's backup.
    supersedes_other_backups: bool,
    /// The reports of the other cluster nodes. They are collected only if this node has a backup.
    peer_reports: Reports,
}

impl BackupSample {
    pub(crate) async fn take(
        node: &Arc<Node>,
        monitor: &Monitor,
        peers: &Arc<PeerReports>,
    ) -> Self {
        let status = BackupStatus::from_monitor(monitor);
        let peer_reports = match status.url {
            Some(_) => peers.recent(node).await,
            None => Reports::new(),
        };
        let supersedes_other_backups = monitor
            .status()
            .is_some_and(|status| status.supersedes_other_backups);
        Self {
            status,
            supersedes_other_backups,
            peer_reports,
        }
    }

    /// Adds the findings about the backup. `now` is the server's uptime in seconds.
    pub(super) fn examine(&self, node: &Node, now: u64, report: &mut Report) {
        let status = &self.status;
        let Some(url) = &status.url else {
            return;
        };
        let backup_name = match node.cluster {
            Some(_) => format!("backup of node {} to {}", host::node_name(), quoted(url)),
            None => format!("backup to {}", quoted(url)),
        };
        let is_empty_start =
            (status.started_empty || self.supersedes_other_backups) && now < STARTED_EMPTY_SECONDS;
        let findings = [
            lag_finding(status, &backup_name),
            status
                .retention_error
                .as_ref()
                .map(|error| retention_finding(error, &backup_name)),
            is_empty_start.then(|| empty_start_finding(node, status, url, now)),
            url_mismatch_finding(url, &self.peer_reports),
        ];
        for finding in findings.into_iter().flatten() {
            report.add(Audience::MonitoringUsers, finding);
        }
    }
}

/// Returns a finding if the backup is failing or behind. `backup_name` is the phrase that names it.
fn lag_finding(status: &BackupStatus, backup_name: &str) -> Option<Finding> {
    let seconds = status.whole_lag_seconds();
    let missing = match seconds {
        0 => String::new(),
        _ => format!(
            " It lacks the changes of the last {}.",
            format_duration(seconds)
        ),
    };
    let (text, fix) = match &status.error {
        Some(error) => (
            format!(
                "The {backup_name} is failing: {}.{missing}",
                without_final_period(error)
            ),
            "Make the store reachable and writable; the backup then continues by itself. If \
             `backup_url` or a credential is wrong, correct it and restart the server.",
        ),
        None if status.state == BackupState::Behind => (
            format!("The {backup_name} is behind.{missing}"),
            "If the server has much data and the backup is new, wait for its first upload. \
             Otherwise check that the store responds, and that the network to it is faster than \
             the publishers.",
        ),
        None => return None,
    };
    Some(Finding::new(
        Kind::BackupBehind,
        "backup_url",
        text,
        fix.to_owned(),
    ))
}

fn retention_finding(error: &str, backup_name: &str) -> Finding {
    let text = format!(
        "Expired objects of the {backup_name} cannot be deleted, so it grows: {}.",
        without_final_period(error)
    );
    let fix = "Allow the server to list and delete objects under `backup_url`. It tries again \
               after its next base backup. Do not delete objects by age, because new backups reuse \
               old objects.";
    Finding::new(
        Kind::BackupRetention,
        "backup_retention_seconds",
        text,
        fix.to_owned(),
    )
}

fn empty_start_finding(node: &Node, status: &BackupStatus, url: &str, now: u64) -> Finding {
    let key_option = if status.encrypted {
        let file = node.settings.backup_key_file.as_os_str();
        format!(" --key-file {}", shell_quote(file.as_encoded_bytes()))
    } else {
        String::new()
    };
    let list_command = format!("`menzil restore {} --list{key_option}`", shell_quote(url));
    let (setting, cause, fix) = if status.started_empty {
        (
            "restore_if_empty",
            format!(
                "because restore_if_empty found no backup at {}",
                quoted(url)
            ),
            format!(
                "check `backup_url`; {list_command} shows the backups there. To restore from another URL, \
                 stop the server, move its data directory away, correct `backup_url` and start it"
            ),
        )
    } else {
        (
            "backup_url",
            format!(
                "although {} has other backups. A restore now takes this server's backup instead",
                quoted(url)
            ),
            format!(
                "stop the server, move its data directory away, and restore with `--from ID`; \
                 {list_command} shows the IDs"
            ),
        )
    };
    let text = format!(
        "The server started without data {} ago, {cause}.",
        format_duration(now)
    );
    let fix = format!(
        "For a new server this is expected, and the finding ends after a day or a restart. \
         Otherwise {fix}. What it has received since stays in the moved directory."
    );
    Finding::new(Kind::StartedEmpty, setting, text, fix)
}

/// Reports nodes with different URLs. The text is the same on every node, so it is listed once.
fn url_mismatch_finding(url: &str, peer_reports: &Reports) -> Option<Finding> {
    let peer_urls = peer_reports
        .values()
        .map(|report| (&*report.name, &*report.backup_url));
    let urls: BTreeMap<&str, &str> = peer_urls.chain([(host::node_name(), url)]).collect();
    if urls.values().all(|other| *other == url) {
        return None;
    }
    let described = urls.into_iter().map(|(name, url)| match url {
        "" => format!("{name} has none"),
        _ => format!("{name} has {}", quoted(url)),
    });
    let text = format!(
        "The nodes differ in backup_url, so a restore may lack virtual hosts or recent changes: {}.",
        described.collect::<Vec<_>>().join(", ")
    );
    let fix = "Set the same `backup_url` on every node, and restart the changed nodes one at a \
               time. It needs version 0.3.0 or later.";
    Some(Finding::new(
        Kind::BackupMismatch,
        "backup_url",
        text,
        fix.to_owned(),
    ))
}

/// An error without its full stop.
fn without_final_period(error: &str) -> &str {
    error.trim_end().trim_end_matches('.')
}
