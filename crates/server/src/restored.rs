//! The first start after a restore or a promotion: names the links that start, and moves the
//! [`Receipt`] into the audit trail.
//!
//! Invariant: the receipt is removed only after its record is committed, so a crash loses nothing.

use std::sync::Arc;
use std::time::Duration;

use menzil_admin::http::Admin;
use menzil_backup::Receipt;
use menzil_base::{log, trial};
use menzil_node::audit::collector;
use menzil_node::driver::Node;
use menzil_node::feature_level;
use menzil_node::metadata::catalog::audit::Record;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reports a preceding restore. Call it before links start and before the API is served.
pub(crate) fn report(admin: &Admin) {
    let node = Arc::clone(&admin.node);
    let record = match Receipt::read(&node.settings.data_dir) {
        Ok(Some(record)) => record,
        Ok(None) => return,
        Err(error) => return warn(&error),
    };
    if !trial::is_active() {
        let links = &admin.backups.restored_links;
        for link in links.get_or_init(|| admin.links.describe_enabled()) {
            log::warn("the restored server starts a link", &[("link", link)]);
        }
    }

    let mut is_submitted = submit(&node, &record);
    tokio::spawn(async move {
        while node.settings.audit_records_max > 0 && !is_committed(&node, &record) {
            if !node.sleep(POLL_INTERVAL).await {
                return;
            }
            is_submitted = is_submitted || submit(&node, &record);
        }
        tokio::task::spawn_blocking(move || {
            Receipt::remove(&node.settings.data_dir).inspect_err(warn)
        });
    });
}

/// Passes the record to the collector, which retries until it is committed. Returns false while a
/// cluster's feature level has no audit trail.
fn submit(node: &Node, record: &Record) -> bool {
    if !node.is_auditing() {
        return false;
    }
    let mut record = record.clone();
    if !node.has_feature_level(feature_level::RELEASE_0_4) {
        record.revision = None;
    }
    if !is_committed(node, &record) {
        collector::append(node, None, &record);
    }
    true
}

fn is_committed(node: &Node, record: &Record) -> bool {
    let catalog = node.catalog.read();
    let mut records = catalog.audit.records();
    records.any(|(_, stored)| stored.time_ms == record.time_ms && stored.action == record.action)
}

fn warn(error: &std::io::Error) {
    log::warn(
        "cannot read or remove the file restore-receipt, which has the audit record of a restore",
        &[("why", &error.to_string())],
    );
}
