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
use super::words::{format_duration, quoted};
use crate::backup_status::{BackupState, BackupStatus};
use crate::cluster_status::{PeerReports, Reports};

/// The status of this node's backup at one examination.
pub(crate) struct BackupSample {
    status: BackupStatus,
    is_data_disk_short: bool,
    /// The reports of the other cluster nodes. They are collected only if this node has a backup.
    peer_reports: Reports,
    /// The IDs of the replaced backups that are older than the retention.
    removable: Vec<String>,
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
        Self {
            is_data_disk_short: monitor
                .status()
                .is_some_and(|status| status.is_data_disk_short),
            status,
            peer_reports,
            removable: monitor
                .histories
                .removable(node.settings.backup_retention_seconds),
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
        let findings = [
            lag_finding(status, &backup_name),
            damage_finding(status, &backup_name),
            status
                .retention_error
                .as_ref()
                .map(|error| retention_finding(error, &backup_name)),
            self.is_data_disk_short
                .then(|| data_disk_finding(&backup_name)),
            url_mismatch_finding(url, &self.peer_reports),
        ];
        let history_findings =
            super::backup_history::examine(node, status, url, &self.removable, now);
        for finding in findings.into_iter().flatten().chain(history_findings) {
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
        // Damage has its own finding.
        Some(_) if status.error == status.damage => return None,
        Some(error) => (
            format!(
                "The {backup_name} is failing: {}.{missing}",
                without_final_period(error)
            ),
            "Remove that cause; the backup then continues by itself. The store must be reachable \
             and writable. If `backup_url` or a credential is wrong, correct it and restart the server.",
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

fn damage_finding(status: &BackupStatus, backup_name: &str) -> Option<Finding> {
    let (text, outlook) = if let Some(damage) = &status.damage {
        (
            format!("The {backup_name} is damaged: {damage}."),
            "Keep the server running: it repairs the backup by uploading a new base.",
        )
    } else {
        let damage = status.older_damage.as_ref()?;
        (
            format!("Some earlier points of the {backup_name} may not be restorable: {damage}."),
            "The newest base is not affected, and this finding ends when those points expire.",
        )
    };
    let fix = format!(
        "{outlook} Find what deletes or changes objects in the store, such as an expiry rule or a \
         failing disk. To upload all data again, run `menzil ctl start_full_backup`."
    );
    Some(Finding::new(Kind::BackupDamaged, "backup_url", text, fix))
}

fn data_disk_finding(backup_name: &str) -> Finding {
    let text = format!(
        "The {backup_name} shares a file system with the data directory, and space is short. Its \
         older restore points expire early, and it pauses before it would raise the disk alarm."
    );
    let fix = "Free some space on that file system, or set `backup_url` to a bucket or to a \
               directory on another disk and restart the server.";
    Finding::new(Kind::BackupOnDataDisk, "backup_url", text, fix.to_owned())
}

fn retention_finding(error: &str, backup_name: &str) -> Finding {
    let text = format!(
        "Expired objects of the {backup_name} cannot be deleted, so it grows: {}.",
        without_final_period(error)
    );
    let fix = "Allow the server to list and delete objects under `backup_url`. It tries again \
               at growing intervals. Do not delete objects by age, because new backups reuse \
               old objects.";
    Finding::new(
        Kind::BackupRetention,
        "backup_retention_seconds",
        text,
        fix.to_owned(),
    )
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
