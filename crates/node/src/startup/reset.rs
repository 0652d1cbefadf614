//! Returns a running single node to the state of an empty data directory.
//!
//! Invariant: the virtual hosts are deleted first, and the catalog is then replaced in one record.
//! A crash therefore never gives the restored default user access to old messages.

use menzil_base::log;
use menzil_core::Shard;
use menzil_model::Name;

use super::default_user::add_initial_entries;
use crate::driver::Node;
use crate::metadata::catalog::Catalog;
use crate::metadata::catalog::audit::Actor;
use crate::metadata::changes::{CatalogDraft, CatalogLock, ChangeError};

/// Deletes all virtual hosts, users and parameters, and creates the defaults again. Only a forced
/// reset deletes protected virtual hosts. Blocks the thread.
pub fn reset(node: &Node, actor: &Actor, is_forced: bool) -> Result<(), ChangeError> {
    check_can_reset(node)?;
    let lock = CatalogLock::acquire(node, actor);

    // The first draft only schedules the deletion of the collections, the database tables in which
    // messages are stored as documents. The second draft replaces the catalog.
    let mut collections_draft = lock.draft();
    let mut defaults_draft = lock.draft();
    for shard in node.shards.all() {
        let entry = collections_draft.catalog.vhost(shard.name.as_bytes());
        if entry.protected_from_deletion && !is_forced {
            return Err(ChangeError::Invalid(format!(
                "nothing was deleted: virtual host '{}' is protected from deletion; remove the \
                 protection, or run `force_reset`",
                shard.name
            )));
        }
        // Each collection has a backlog, the queue of messages that wait to be stored in it.
        let has_collections = !shard.inspect(Shard::backlogs).is_empty();
        let uses_postgres = !node.settings.ingest_url.is_empty();
        if has_collections || uses_postgres {
            for draft in [&mut collections_draft, &mut defaults_draft] {
                draft
                    .catalog
                    .deleted_collections
                    .set([shard.name.clone()], ());
            }
        }
    }
    restore_defaults(&mut defaults_draft)?;
    // Check for disk space before anything is deleted.
    lock.check_disk_space(0)?;

    log::warn(
        "resetting the node: deleting all data",
        &[("by", &actor.user)],
    );
    lock.commit(collections_draft)?;
    for shard in node.shards.all() {
        node.shards.delete(node, &shard);
    }
    lock.commit(defaults_draft)?;
    for shard in node.shards.all() {
        crate::auth::owners::set_ingest_rules(node, &shard);
    }
    Ok(())
}

fn check_can_reset(node: &Node) -> Result<(), String> {
    let reason = if node.cluster.is_some() {
        "this node is a member of a cluster; run `menzil ctl forget_cluster_node NODE` on another \
         member, then stop this server and empty its data directory"
    } else if !node.maintenance.is_stopped() {
        "this command requires the broker to be stopped; run `stop_app` first"
    } else {
        return Ok(());
    };
    Err(format!("nothing was deleted: {reason}"))
}

fn restore_defaults(draft: &mut CatalogDraft<'_>) -> Result<(), String> {
    clear(&mut draft.catalog);
    let names = draft.settings.virtual_hosts.iter();
    draft.vhosts = names
        .map(|name| Name::truncated_from(name.as_bytes()))
        .collect();
    add_initial_entries(draft)?;
    // The commit creates shards only for changed entries, so each entry is set again.
    for name in &draft.vhosts {
        let entry = draft.catalog.vhost(name.as_bytes()).clone();
        draft.catalog.vhosts.set([name.clone()], entry);
    }
    Ok(())
}

/// Empties the catalog, except for the clock, the audit trail, the alerts whose end has yet to be
/// sent, and the list of collections that have yet to be deleted from the ingest database.
fn clear(catalog: &mut Catalog) {
    catalog.users.remove_where(|_| true);
    catalog.deleted_default_users.remove_where(|_| true);
    catalog.user_limits.remove_where(|_| true);
    catalog.permissions.remove_where(|_| true);
    catalog.topic_permissions.remove_where(|_| true);
    catalog.vhosts.remove_where(|_| true);
    catalog.parameters.remove_where(|_| true);
    catalog.links.remove_where(|_| true);
    catalog.global_parameters.remove_where(|_| true);
    catalog.ingest_rules.remove_where(|_| true);
    catalog.silences.remove_where(|_| true);
    catalog.blocked_backlogs.remove_where(|_| true);
    catalog.quota_blocks.remove_where(|_| true);
    catalog.audit.cursors.remove_where(|_| true);
    catalog.pending_import.remove_where(|_| true);
}
