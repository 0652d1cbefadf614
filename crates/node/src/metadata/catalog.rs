//! The node's state outside virtual hosts: users, permissions, limits and parameters (ADR 0019).
//!
//! Readers take a snapshot of the [`Catalog`] and never wait. Invariant: a change is made on a
//! draft, written as one journal record, and visible only once that record is committed.
//!
//! The catalog consists of sections. A `Section<N, T>` maps keys of `N` names to entries of type
//! `T`, and remembers which keys have changed. With `N` of 0, it holds at most one entry.

pub mod audit;
pub mod cluster;
mod entries;
mod expression;
pub mod link;
pub(crate) mod section;
mod store;
mod trace;
pub(crate) mod zones;

use menzil_base::config::IngestRule;
use menzil_model::{Fact, Name};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

pub use entries::{Limits, Permission, TagList, TopicPermission, User, VirtualHost};
pub(crate) use entries::{MemberDisk, StoredBlock, StoredQuotaBlock};
pub use expression::Expression;
pub(crate) use store::CatalogStore;
pub use trace::MessageTrace;

use section::{Section, StoredSection};

/// The catalog at one moment. Cheap to clone.
#[derive(Clone, Default)]
pub struct Catalog {
    pub users: Section<1, User>,
    /// Deleted users whose names would otherwise have implicit permissions: `guest`, and the user
    /// of anonymous clients.
    pub(crate) deleted_default_users: Section<1, ()>,
    /// In a cluster, each deleted user with the sequence number of the deletion. Shards use the
    /// numbers to end each deleted user's MQTT sessions once.
    pub(crate) deleted_users: Section<1, u64>,
    pub user_limits: Section<1, Limits>,
    /// The permissions, keyed by user and virtual host. An entry of `None` revokes the implicit
    /// permissions of a user from the settings.
    pub permissions: Section<2, Option<Permission>>,
    /// The topic permissions, keyed by user, virtual host and exchange.
    pub topic_permissions: Section<3, TopicPermission>,
    /// The virtual hosts by name. A virtual host from the settings has an entry only after it has
    /// been modified.
    pub(crate) vhosts: Section<1, VirtualHost>,
    /// The runtime parameters, keyed by virtual host, component and name.
    pub parameters: Section<3, Value>,
    /// The state of shovels and upstreams, under the key of their parameter.
    pub links: Section<3, link::LinkState>,
    pub global_parameters: Section<1, Value>,
    /// The ingest rules, keyed by virtual host and name. Each selects messages to store as
    /// documents in a database table, which is called a collection.
    pub ingest_rules: Section<2, IngestRule>,
    /// Deleted virtual hosts whose collections may still exist in the document database.
    pub deleted_collections: Section<1, ()>,
    /// Definitions that are being imported, for the next start to finish.
    pub pending_import: Section<0, String>,
    /// The node's clock time, stored while it differs from the system time.
    pub(crate) clock: Section<0, u64>,
    /// The nodes of a cluster, by [`cluster::node_key`].
    pub members: Section<1, cluster::Member>,
    /// The names of former members, by the same key.
    pub removed_members: Section<1, String>,
    /// The Raft group of each virtual host. It is empty on a single node.
    pub groups: Section<1, cluster::Group>,
    pub cluster: Section<0, cluster::ClusterEntry>,
    pub tokens: Section<1, cluster::JoinToken>,
    pub audit: audit::AuditTrail,
    /// The alerts of the doctor whose end `alert_url` has yet to accept, by a digest of their keys.
    pub alerts: Section<1, Value>,
    /// The alerts that the receiver at `alert_url` may believe to be firing, as JSON. The key is
    /// the virtual host, which is empty for findings, and such a digest.
    pub open_alerts: Section<2, String>,
    /// The silences of alerts, keyed by virtual host, which may be empty, and by such a digest.
    pub silences: Section<2, Value>,
    /// The backlogs of each virtual host that are blocked for disk space outside their messages.
    pub(crate) blocked_backlogs: Section<1, Vec<StoredBlock>>,
    /// The last block of each virtual host that has grown after it reached `max-bytes`.
    pub(crate) quota_blocks: Section<1, StoredQuotaBlock>,
    /// The disk space of the members, by [`cluster::node_key`].
    pub(crate) member_disks: Section<1, MemberDisk>,
}

impl Catalog {
    /// The entry of a virtual host, or the defaults if it has none.
    pub fn vhost(&self, name: &[u8]) -> &VirtualHost {
        static DEFAULTS: std::sync::LazyLock<VirtualHost> =
            std::sync::LazyLock::new(VirtualHost::default);
        self.vhosts.get([name]).unwrap_or(&DEFAULTS)
    }

    /// The virtual hosts that have an entry.
    pub fn vhost_names(&self) -> impl Iterator<Item = &Name> {
        self.vhosts.iter().map(|([name], _)| name)
    }

    /// The cluster name that is reported to clients and tools.
    pub fn cluster_name(&self) -> &str {
        self.global_parameters
            .get([CLUSTER_NAME])
            .and_then(Value::as_str)
            .unwrap_or("menzil")
    }

    /// The users that the pending changes delete.
    pub(crate) fn users_being_deleted(&self) -> BTreeSet<&Name> {
        let removed = self.users.changes().filter(|(_, entry)| entry.is_none());
        let removed_defaults = self
            .deleted_default_users
            .changes()
            .filter(|(_, entry)| entry.is_some());
        removed
            .map(|([user], _)| user)
            .chain(removed_defaults.map(|([user], _)| user))
            .collect()
    }

    /// Applies a recovered fact.
    pub(crate) fn apply(&mut self, fact: &Fact) -> Result<(), String> {
        self.apply_as_change(fact)?;
        self.clear_changes();
        Ok(())
    }

    pub(crate) fn clear_changes(&mut self) {
        for (_, stored_section) in self.sections() {
            stored_section.clear_changes();
        }
    }

    /// The facts that turn this catalog into one with exactly `entries`.
    pub(crate) fn diff(&self, entries: Vec<Fact>) -> Vec<Fact> {
        let mut old = BTreeMap::new();
        for fact in self.clone().into_facts() {
            if let Fact::Catalogued {
                section,
                key,
                value,
            } = fact
            {
                old.insert((section, key), value);
            }
        }

        let mut changes = Vec::new();
        for fact in entries {
            let Fact::Catalogued {
                section,
                key,
                value,
            } = &fact
            else {
                continue;
            };
            let old_value = old.remove(&(section.clone(), key.clone()));
            if old_value.as_ref() != Some(value) {
                changes.push(fact);
            }
        }

        // The entries that remain are not in the new catalog.
        for (section, key) in old.into_keys() {
            changes.push(Fact::Catalogued {
                section,
                key,
                value: None,
            });
        }
        changes
    }

    /// Applies a fact, and counts its entries as changed.
    pub(crate) fn apply_as_change(&mut self, fact: &Fact) -> Result<(), String> {
        for part in fact.parts() {
            let Fact::Catalogued {
                section,
                key,
                value,
            } = part
            else {
                return Err("the journal record is not a catalog record".to_owned());
            };
            let (_, stored_section) = self
                .sections()
                .into_iter()
                .find(|(name, _)| name.as_bytes() == section.as_bytes())
                .ok_or_else(|| {
                    format!(
                        "unknown catalog section {section}: start a newer Menzil on this data \
                     directory"
                    )
                })?;
            stored_section.apply(key, value.as_deref())?;
        }
        Ok(())
    }

    /// Takes the entries set or removed since the last call, as facts.
    pub(crate) fn take_changes(&mut self) -> Vec<Fact> {
        self.sections()
            .into_iter()
            .flat_map(|(name, stored_section)| stored_section.take_changes(&Name::from(name)))
            .collect()
    }

    /// Converts all entries to facts.
    fn into_facts(mut self) -> Vec<Fact> {
        // Mark every entry as changed, so that `take_changes` returns all of them.
        for (_, stored_section) in self.sections() {
            stored_section.mark_all_changed();
        }
        self.take_changes()
    }

    /// All sections, with their names in the journal.
    pub(crate) fn sections(&mut self) -> [(&'static str, &mut dyn StoredSection); 28] {
        [
            ("user", &mut self.users),
            ("retired", &mut self.deleted_default_users),
            ("deleted-user", &mut self.deleted_users),
            ("user-limits", &mut self.user_limits),
            ("vhost", &mut self.vhosts),
            ("permission", &mut self.permissions),
            ("topic-permission", &mut self.topic_permissions),
            ("parameter", &mut self.parameters),
            ("link", &mut self.links),
            ("global-parameter", &mut self.global_parameters),
            ("ingest-rule", &mut self.ingest_rules),
            ("deleted-collections", &mut self.deleted_collections),
            ("import", &mut self.pending_import),
            ("clock", &mut self.clock),
            ("member", &mut self.members),
            ("removed-member", &mut self.removed_members),
            ("group", &mut self.groups),
            ("cluster", &mut self.cluster),
            ("join-token", &mut self.tokens),
            ("audit", &mut self.audit.records),
            ("audit-counts", &mut self.audit.counts),
            ("audit-cursor", &mut self.audit.cursors),
            ("alert", &mut self.alerts),
            ("open-alert", &mut self.open_alerts),
            ("silence", &mut self.silences),
            ("blocked-backlogs", &mut self.blocked_backlogs),
            ("quota-block", &mut self.quota_blocks),
            ("member-disk", &mut self.member_disks),
        ]
    }
}

/// The global parameter of [`Catalog::cluster_name`].
pub const CLUSTER_NAME: &str = "cluster_name";
