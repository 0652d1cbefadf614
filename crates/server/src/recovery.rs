//! Starts a node from its data directory and its configured definitions.

use std::sync::Arc;

use menzil_admin::definitions::{ConfiguredDefinitions, at_start};
use menzil_node::driver::Node;
use menzil_node::startup::{Startup, Threads};

/// Recovers the journal and starts the node. Fails if `definitions` conflict with the recovered
/// data.
pub(crate) fn recover_node(
    startup: Startup,
    definitions: Option<&mut ConfiguredDefinitions>,
) -> Result<(Arc<Node>, Threads), String> {
    startup.open(|settings, users, recovered| match definitions {
        Some(parsed) => at_start::check(settings, users, parsed, recovered),
        None => Ok(()),
    })
}

/// Completes a preceding restore and imports the definitions. It does nothing in a cluster.
pub(crate) fn finish_single_server_recovery(
    node: &Arc<Node>,
    definitions: Option<ConfiguredDefinitions>,
) -> Result<(), String> {
    if node.cluster.is_none() {
        menzil_ingest::backup::finish_restore(node)?;
        at_start::import_configured_files(node, definitions)?;
    }
    Ok(())
}
