//! Lets a new member learn that its cluster's data is backed up only with encryption. Neither its
//! own directory nor a new prefix shows that.
//!
//! Every member answers, even one without a backup. A member that has learned it keeps a file, so
//! that the answer does not depend on which other members are running.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::config::Settings;
use menzil_base::log;
use menzil_node::driver::Node;

use crate::history::HistoryFile;
use crate::identity;
use crate::target::write_json;

const SERVICE: &str = "backup-needs-key";
const FILE: &str = "backup-needs-key";
const TIMEOUT: Duration = Duration::from_secs(15);

/// Answers the other members from now on, and asks them in the background.
pub(super) fn start(node: &Arc<Node>) {
    let settings = &node.settings;
    let path = settings.data_dir.join(FILE);
    if settings.backup_allow_unencrypted {
        // If the file remains, it only causes a refusal.
        let _ = fs::remove_file(&path);
    }
    let Some(cluster) = &node.cluster else { return };
    let needs_key = needs_key_itself(settings);
    cluster.peers.answer(SERVICE, move |_, (): ()| {
        std::future::ready(needs_key || path.exists())
    });
    if !needs_key && !settings.backup_allow_unencrypted {
        cluster.runtime.spawn(ask_members(Arc::clone(node)));
    }
}

/// Whether a member refuses to upload plain text, or has done so. This blocks the thread.
pub(super) fn is_key_needed(node: &Arc<Node>) -> bool {
    node.settings.data_dir.join(FILE).exists()
        || node
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.block_on(ask_members(Arc::clone(node))) == Some(true))
}

fn needs_key_itself(settings: &Settings) -> bool {
    let encrypts =
        !settings.backup_url.is_empty() && !settings.backup_key_file.as_os_str().is_empty();
    let was_encrypted = identity::was_encrypted(&settings.data_dir)
        || HistoryFile::load(&settings.data_dir).is_some_and(|file| file.is_encrypted);
    encrypts || (was_encrypted && !settings.backup_allow_unencrypted)
}

/// Returns whether a running member needs a key, and records that if so. Members of release 0.3.0
/// do not answer.
async fn ask_members(node: Arc<Node>) -> bool {
    let Some(cluster) = &node.cluster else {
        return false;
    };
    // A starting node has yet to meet the others. One without a quorum asks those that it reaches.
    let is_current = || cluster.check_catalog_current(node.clock.uptime_ms());
    node.until_stopped(cluster.wait_for(TIMEOUT, is_current))
        .await;
    let view = cluster.view();
    let answers = cluster
        .query_nodes::<bool>(&view.live_nodes, SERVICE, &(), TIMEOUT)
        .await;
    let needs_key = answers.into_values().any(|needs_key| needs_key);
    if needs_key {
        let runtime = cluster.runtime.clone();
        let _ = runtime.spawn_blocking(move || record(&node.settings)).await;
    }
    needs_key
}

fn record(settings: &Settings) {
    let path = settings.data_dir.join(FILE);
    // The uploader and the task of `start` may write the file at the same time.
    if let Err(error) = write_json(&path, &true)
        && !path.exists()
    {
        log::warn(
            "cannot record that the backups of this cluster need a key",
            &[("why", &error.to_string())],
        );
    }
}
