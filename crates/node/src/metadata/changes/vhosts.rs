//! Changes to virtual hosts, their limits and their parameters.
//!
//! Invariant: deletion removes the contents first, so a crash never leaves messages without the
//! permissions that protected them.

use menzil_base::config::name_value_pairs;
use menzil_core::Shard;
use menzil_core::feature_level;
use menzil_model::Name;
use serde::Deserialize;
use serde_json::Value;

use super::CatalogLock;
use super::draft::{check_new_name, parse_name};
use super::{CatalogDraft, ChangeError};
use crate::driver::Node;
use crate::metadata::catalog::audit::Actor;
use crate::metadata::catalog::{Limits, TagList, VirtualHost};

/// The component of the parameter that stands for a virtual host's limits.
pub const VHOST_LIMITS: &str = "vhost-limits";

/// Changes to a virtual host's metadata. Fields that are `None` stay unchanged.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Description {
    pub description: Option<String>,
    pub tags: Option<TagList>,
    pub default_queue_type: Option<String>,
    pub protected_from_deletion: Option<bool>,
    pub tracing: Option<bool>,
}

impl CatalogDraft<'_> {
    /// Creates a virtual host unless it exists. Returns true if it was created.
    pub fn add_vhost(&mut self, text: &str) -> Result<bool, ChangeError> {
        let name = parse_name("name", text)?;
        if !self.vhosts.insert(name.clone()) {
            return Ok(false);
        }
        check_new_name("name", text)?;
        let limit = self.settings.virtual_hosts_max;
        if self.vhosts.len() > limit {
            return Err(
                format!("cannot create vhost '{text}': vhost limit of {limit} is reached").into(),
            );
        }
        // Clear any entries that an earlier virtual host with this name has left.
        self.remove_vhost_entries(&name);
        self.catalog.vhosts.set(
            [name],
            VirtualHost {
                is_added: true,
                ..VirtualHost::default()
            },
        );
        self.add_defaults(text)?;
        Ok(true)
    }

    pub fn update_vhost_metadata(
        &mut self,
        name: &str,
        update: &Description,
    ) -> Result<(), ChangeError> {
        if let Some(kind) = &update.default_queue_type {
            self.set_default_queue_type(name, kind)?;
        }
        self.change_vhost(name, |vhost| {
            if let Some(description) = &update.description {
                vhost.description.clone_from(description);
            }
            if let Some(tags) = &update.tags {
                vhost.tags = tags.names();
            }
            vhost.tracing = update.tracing.unwrap_or(vhost.tracing);
            vhost.protected_from_deletion = update
                .protected_from_deletion
                .unwrap_or(vhost.protected_from_deletion);
        })
    }

    pub fn change_vhost(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut VirtualHost),
    ) -> Result<(), ChangeError> {
        let key = [self.vhost_name(name)?];
        let before = self.catalog.vhost(name.as_bytes());
        let mut vhost = before.clone();
        change(&mut vhost);
        vhost
            .limits
            .check(&[Limits::CONNECTIONS, Limits::QUEUES, Limits::BYTES])?;
        let level = feature_level::RELEASE_0_4;
        if vhost.limits.0.contains_key(Limits::BYTES) && self.catalog.feature_level() < level {
            let name = Limits::BYTES;
            return Err(feature_level::Unsupported { name, level }
                .to_string()
                .into());
        }
        if vhost != *before {
            self.catalog.vhosts.set(key, vhost);
        }
        Ok(())
    }

    /// Sets a parameter of any component except operator policies, which shards store.
    pub fn set_parameter(
        &mut self,
        [vhost, component, name]: [&str; 3],
        value: &Value,
    ) -> Result<(), ChangeError> {
        if component == VHOST_LIMITS {
            let limits = Limits::deserialize(value).map_err(|error| format!("value: {error}"))?;
            return self.change_vhost(vhost, |vhost| vhost.limits = limits);
        }

        let key = [
            self.vhost_name(vhost)?,
            parse_name("component", component)?,
            parse_name("name", name)?,
        ];
        super::parameters::check_depth(value)?;
        let existing = self.catalog.parameters.get([vhost, component, name]);
        if existing.is_none() {
            self.check_parameter_limit(component)?;
        }
        self.catalog.parameters.set(key, value.clone());
        Ok(())
    }

    /// Checks that `parameters_max` allows another parameter of the component.
    fn check_parameter_limit(&self, component: &str) -> Result<(), String> {
        let limit =
            name_value_pairs(&self.settings.parameters_max).find(|(name, _)| *name == component);
        let Some(limit) = limit.and_then(|(_, limit)| limit.parse::<usize>().ok()) else {
            return Ok(());
        };
        let existing = self
            .catalog
            .parameters
            .iter()
            .filter(|([_, kind, _], _)| kind.as_bytes() == component.as_bytes());
        if existing.count() >= limit {
            return Err(format!("component {component} is limited to {limit}"));
        }
        Ok(())
    }

    /// Converts the name of a virtual host to a `Name`. Fails if there is no such virtual host.
    pub(super) fn vhost_name(&self, name: &str) -> Result<Name, ChangeError> {
        self.vhosts
            .get(name.as_bytes())
            .cloned()
            .ok_or_else(|| ChangeError::VirtualHostNotFound(name.to_owned()))
    }

    fn remove_vhost_entries(&mut self, name: &Name) {
        self.catalog.vhosts.remove([name]);
        self.catalog.audit.cursors.remove([name]);
        self.catalog.parameters.remove_prefix(name.as_bytes());
        self.catalog.links.remove_prefix(name.as_bytes());
        self.catalog.ingest_rules.remove_prefix(name.as_bytes());
        self.catalog.silences.remove_prefix(name.as_bytes());
        self.catalog.blocked_backlogs.remove([name.as_bytes()]);
        self.catalog.quota_blocks.remove([name.as_bytes()]);
        self.catalog
            .permissions
            .remove_where(|[_, vhost]| vhost == name);
        self.catalog
            .topic_permissions
            .remove_where(|[_, vhost, _]| vhost == name);
    }
}

/// Deletes a virtual host with its contents, and closes its connections. Blocks the thread.
///
/// The contents are deleted first, so a crash may leave it empty, but never leaves its messages
/// without the permissions that protected them.
pub fn delete_vhost(node: &Node, actor: &Actor, name: &str) -> Result<(), ChangeError> {
    let lock = CatalogLock::acquire(node, actor);
    let draft = lock.draft();
    lock.check_cluster_lock()?;
    let key = draft.vhost_name(name).map_err(|_| ChangeError::NotFound)?;
    if draft.catalog.vhost(name.as_bytes()).protected_from_deletion {
        return Err(ChangeError::Protected(name.to_owned()));
    }

    // A single node would create a listed virtual host again at its next start. A cluster uses the
    // setting only to initialize its catalog.
    let listed_vhosts = &node.settings.virtual_hosts;
    if node.cluster.is_none() && listed_vhosts.iter().any(|listed| listed == name) {
        return Err(format!(
            "the setting virtual_hosts lists {name:?}: remove it there and restart first"
        )
        .into());
    }

    // Check that a change can be written at all before anything is deleted.
    lock.check_disk_space(0)?;
    if node.cluster.is_some() {
        delete_in_cluster(node, &lock, draft, &key)
    } else {
        delete_on_single_node(node, &lock, draft, &key)
    }
}

fn delete_in_cluster(
    node: &Node,
    lock: &CatalogLock<'_>,
    mut draft: CatalogDraft<'_>,
    name: &Name,
) -> Result<(), ChangeError> {
    // Each node deletes its replica when the Raft group leaves the catalog.
    draft.vhosts.remove(name);
    draft.catalog.groups.remove([name]);
    if stores_documents_in_postgres(node) {
        // Stored documents must be deleted too. Each node deletes its own SQLite file, but
        // PostgreSQL is shared, so the catalog records that its deletion is pending.
        draft.catalog.deleted_collections.set([name.clone()], ());
    }
    draft.remove_vhost_entries(name);
    lock.commit(draft)
}

fn stores_documents_in_postgres(node: &Node) -> bool {
    !node.settings.ingest_url.is_empty()
}

fn delete_on_single_node<'a>(
    node: &Node,
    lock: &CatalogLock<'a>,
    mut draft: CatalogDraft<'a>,
    name: &Name,
) -> Result<(), ChangeError> {
    let shard = node
        .shards
        .get(name.as_bytes())
        .ok_or(ChangeError::NotFound)?;

    // Ingest rules store messages as documents in database tables, called collections, which must
    // be deleted too. The shard has a backlog queue for each collection. In PostgreSQL, the virtual
    // host's schema remains even after its last collection is gone.
    let has_collections = !shard.inspect(Shard::backlogs).is_empty();
    if has_collections || stores_documents_in_postgres(node) {
        // Commit this first. The document database may be down, and a later virtual host with this
        // name must not inherit the documents.
        draft
            .catalog
            .deleted_collections
            .set([shard.name.clone()], ());
        lock.commit(draft)?;
        draft = lock.draft();
    }
    node.shards.delete(node, &shard);
    draft.remove_vhost_entries(&shard.name);
    lock.commit(draft)
}
