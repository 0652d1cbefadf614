//! The background task for definitions on a cluster member. It imports the `definitions` setting
//! once the cluster is available, and finishes interrupted imports while this node leads the
//! catalog.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. It
//! also stores the objects of an import until all of them are declared.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_node::driver::Node;
use menzil_node::metadata::catalog::audit::Actor;
use menzil_node::metadata::changes::CatalogLock;

use super::import::finish_interrupted;
use super::{ConfiguredDefinitions, ImportError, at_start, leaders};

const PAUSE_MIN: Duration = Duration::from_millis(500);
/// An attempt blocks other changes of the catalog, so the pause doubles after each failure, up to
/// this limit.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Runs until the server stops. `setting` is the result of [`at_start::read`].
pub async fn run(node: Arc<Node>, mut setting: Option<ConfiguredDefinitions>) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    leaders::register_service(&node, cluster);
    let mut is_setting_pending =
        setting.is_some() || at_start::has_cluster_name_or_tags(&node.settings);
    let mut pause = PAUSE_MIN;
    while let Some(_round) = node.wait_for_next_run(pause).await {
        let is_interrupted = node.catalog.read().pending_import.iter().next().is_some()
            && cluster.catalog_leader() == Ok(cluster.local_id());
        let has_work = is_setting_pending || is_interrupted;
        if !has_work {
            continue;
        }
        if cluster
            .check_catalog_current(node.clock.uptime_ms())
            .is_err()
        {
            continue;
        }

        let task_node = Arc::clone(&node);
        let parsed = setting.take();
        let attempt = tokio::task::spawn_blocking(move || {
            let actor = Actor::definitions_import();
            if is_setting_pending {
                return import_setting(&task_node, &actor, parsed);
            }
            let lock = CatalogLock::acquire(&task_node, &actor);
            lock.check_cluster_lock()?;
            finish_interrupted(&task_node, &lock)
        });
        match node.until_stopped(attempt).await {
            Some(Ok(Ok(()))) => {
                is_setting_pending = false;
                pause = PAUSE_MIN;
            }
            Some(Ok(Err(reason))) => {
                log::warn(
                    "cannot import definitions yet; will try again",
                    &[("why", &reason.to_string())],
                );
                pause = PAUSE_MAX.min(2 * pause);
            }
            // The attempt has panicked, or the server is stopping.
            Some(Err(_)) | None => return,
        }
    }
}

/// Imports the `definitions` setting. Fails only if a later attempt, which reads the files again,
/// may succeed. Permanent errors are only logged.
fn import_setting(
    node: &Node,
    actor: &Actor,
    parsed: Option<ConfiguredDefinitions>,
) -> Result<(), ImportError> {
    at_start::set_cluster_name_and_tags(node, actor)?;
    let parsed = match parsed {
        Some(parsed) => Ok(Some(parsed)),
        None => at_start::read(&node.settings, &node.users),
    };
    let reason = match parsed {
        Ok(None) => return Ok(()),
        Err(reason) => reason,
        Ok(Some(parsed)) => match at_start::import_usable(node, actor, parsed) {
            Ok(()) => return Ok(()),
            Err(error) if error.is_temporary => return Err(error),
            Err(error) => at_start::describe_error(&node.settings, &error),
        },
    };
    log::error(
        "the definitions setting was not imported; fix the file and import it",
        &[("why", &reason)],
    );
    node.unapplied_configuration.lock().definitions_error = Some(reason);
    Ok(())
}
