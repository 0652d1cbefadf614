//! The sections of a definitions file that the catalog stores, such as users and permissions.
//!
//! The *catalog* holds the state that is shared by all virtual hosts. An import adds the file's
//! entries to a *draft*, which is an uncommitted copy of the catalog.
//!
//! An *ingest rule* selects messages to be stored as queryable documents in a *collection*. The
//! *creator* of a rule, shovel or federation upstream is the user with whose permissions it runs.

use std::collections::BTreeSet;

use menzil_base::Secret;
use menzil_base::password::{Hashing, StoredPassword};
use menzil_node::metadata::catalog::link;
use menzil_node::metadata::catalog::{self, Limits, TagList};
use menzil_node::metadata::changes::{CatalogDraft, ChangeError, Description, VHOST_LIMITS};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::file::{Parameter, Rule, object};
use super::ignored::{self, Ignored};
use super::{EntryLocation, ImportError};

#[derive(Default)]
pub(super) struct CatalogSections {
    pub(super) vhosts: Vec<VirtualHost>,
    pub(super) users: Vec<User>,
    pub(super) permissions: Vec<Granted<catalog::Permission>>,
    pub(super) topic_permissions: Vec<Granted<OnExchange>>,
    /// The parameters other than operator policies, each with its index in the file.
    pub(super) parameters: Vec<(usize, Parameter)>,
    pub(super) global_parameters: Vec<GlobalParameter>,
    pub(super) ingest_rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
pub(super) struct VirtualHost {
    pub(super) name: String,
    /// Older exports have the description outside of `metadata`.
    #[serde(flatten)]
    pub(super) top_level: Description,
    #[serde(default, deserialize_with = "object")]
    pub(super) metadata: Description,
    #[serde(default, deserialize_with = "object")]
    pub(crate) limits: Limits,
}

#[derive(Deserialize)]
pub(super) struct User {
    pub(super) name: String,
    password: Option<String>,
    password_hash: Option<String>,
    hashing_algorithm: Option<Hashing>,
    pub(crate) tags: Option<TagList>,
    #[serde(default, deserialize_with = "object")]
    limits: Limits,
}

/// A user's permission or topic permission in a virtual host.
#[derive(Deserialize, Serialize)]
pub(crate) struct Granted<T> {
    pub(crate) user: String,
    pub(crate) vhost: String,
    #[serde(flatten)]
    pub(crate) permission: T,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct OnExchange {
    pub(crate) exchange: String,
    #[serde(flatten)]
    pub(crate) permission: catalog::TopicPermission,
}

#[derive(Deserialize)]
pub(super) struct GlobalParameter {
    name: String,
    value: Value,
}

/// The result of adding a file's entries to a draft.
#[derive(Default)]
pub(super) struct DraftChanges {
    /// The number of entries that changed the draft.
    pub(super) changed_count: u64,
    /// The number of entries that the draft already had.
    pub(super) existing_count: u64,
    pub(super) ignored_entries: Vec<Ignored>,
    pub(super) entries: Vec<CatalogEntry>,
}

/// An entry of the file, and whether it changed the draft.
#[derive(Clone, Debug)]
pub(super) struct CatalogEntry {
    /// The name of the file's section, such as `users`.
    pub(super) section: &'static str,
    /// The index of the entry in that section.
    index: usize,
    pub(super) is_changed: bool,
}

/// The identity of an entry, and whether the catalog already has one with its key.
pub(super) struct EntryLookup<'a> {
    pub(super) vhost: Option<&'a str>,
    pub(super) name: &'a str,
    pub(super) exists: bool,
}

impl DraftChanges {
    /// Applies one entry to the draft with `add_to_draft`, and records whether that changed
    /// anything.
    fn apply(
        &mut self,
        draft: &mut CatalogDraft<'_>,
        section: &'static str,
        index: usize,
        name: &str,
        add_to_draft: impl FnOnce(&mut CatalogDraft<'_>) -> Result<(), ChangeError>,
    ) -> Result<(), ImportError> {
        let before = draft.change_count();
        add_to_draft(draft).map_err(|error| {
            ImportError::in_entry(EntryLocation(section, index), name, error.to_string())
        })?;
        let is_changed = draft.change_count() > before;
        self.entries.push(CatalogEntry {
            section,
            index,
            is_changed,
        });
        if is_changed {
            self.changed_count += 1;
        } else if section != "vhosts" {
            // An existing virtual host is not counted, because a file lists it mainly as the
            // container of other entries.
            self.existing_count += 1;
        }
        Ok(())
    }
}

impl CatalogSections {
    /// Whether the file itself says how many queues that virtual host may have.
    pub(super) fn has_queue_limit(&self, vhost: &str) -> bool {
        self.vhosts
            .iter()
            .any(|entry| entry.name == vhost && entry.limits.get(Limits::QUEUES).is_some())
            || self.parameters.iter().any(|(_, entry)| {
                entry.component == VHOST_LIMITS && entry.vhost.as_deref() == Some(vhost)
            })
    }

    /// Looks up an entry of the file in the draft.
    pub(super) fn look_up(
        &self,
        entry: &CatalogEntry,
        draft: &CatalogDraft<'_>,
    ) -> Option<EntryLookup<'_>> {
        let directory = draft.user_directory();
        let catalog = &draft.catalog;
        let index = entry.index;
        let (vhost, name, exists): (Option<&str>, &str, bool) = match entry.section {
            "vhosts" => {
                let name = &self.vhosts.get(index)?.name;
                (None, name, draft.vhosts.contains(name.as_bytes()))
            }
            "users" => {
                let name = &self.users.get(index)?.name;
                (None, name, directory.account(name.as_bytes()).is_some())
            }
            "permissions" => {
                let Granted { user, vhost, .. } = self.permissions.get(index)?;
                let current = directory.permission(user.as_bytes(), vhost.as_bytes());
                (Some(vhost), user, current.is_some())
            }
            "topic_permissions" => {
                let Granted {
                    user,
                    vhost,
                    permission,
                } = self.topic_permissions.get(index)?;
                let current = catalog
                    .topic_permissions
                    .get([user, vhost, &permission.exchange]);
                (Some(vhost), user, current.is_some())
            }
            "parameters" => {
                let position = self
                    .parameters
                    .binary_search_by_key(&index, |(index, _)| *index);
                let (_, parameter) = self.parameters.get(position.ok()?)?;
                let vhost = parameter.vhost.as_ref()?;
                let exists = if parameter.component == VHOST_LIMITS {
                    !catalog.vhost(vhost.as_bytes()).limits.0.is_empty()
                } else {
                    catalog
                        .parameters
                        .get([vhost, &parameter.component, &parameter.name])
                        .is_some()
                };
                (Some(vhost), &parameter.name, exists)
            }
            "ingest_rules" => {
                let rule = &self.ingest_rules.get(index)?.rule;
                let vhost = rule.vhost.as_deref()?;
                let name = rule.name();
                let exists = !entry.is_changed || catalog.ingest_rules.get([vhost, name]).is_some();
                (Some(vhost), name, exists)
            }
            // The only remaining section is `global_parameters`.
            _ => {
                let name = &self.global_parameters.get(index)?.name;
                (None, name, catalog.global_parameters.get([name]).is_some())
            }
        };
        Some(EntryLookup {
            vhost,
            name,
            exists,
        })
    }

    /// Adds the entries to the draft. An entry replaces one of the same name; nothing is removed.
    pub(super) fn add_to_draft(
        &self,
        draft: &mut CatalogDraft<'_>,
    ) -> Result<DraftChanges, ImportError> {
        let mut changes = DraftChanges::default();
        for (index, vhost) in self.vhosts.iter().enumerate() {
            changes.apply(draft, "vhosts", index, &vhost.name, |draft| {
                vhost.add_to_draft(draft)
            })?;
        }
        self.add_users(draft, &mut changes)?;
        self.add_permissions(draft, &mut changes)?;
        self.add_parameters(draft, &mut changes)?;
        self.add_global_parameters(draft, &mut changes)?;
        self.add_ingest_rules(draft, &mut changes)?;
        Ok(changes)
    }

    fn add_users(
        &self,
        draft: &mut CatalogDraft<'_>,
        changes: &mut DraftChanges,
    ) -> Result<(), ImportError> {
        for (index, user) in self.users.iter().enumerate() {
            // A user who is defined in the settings keeps the password and tags given there.
            if is_configured_user(draft, &user.name) {
                ignored::add(&mut changes.ignored_entries, Ignored::user());
            }
            if !is_disabled_user(draft, &user.name) {
                changes.apply(draft, "users", index, &user.name, |draft| {
                    user.add_to_draft(draft)
                })?;
            }
        }
        Ok(())
    }

    fn add_permissions(
        &self,
        draft: &mut CatalogDraft<'_>,
        changes: &mut DraftChanges,
    ) -> Result<(), ImportError> {
        for (index, granted) in self.permissions.iter().enumerate() {
            let Granted {
                user,
                vhost,
                permission,
            } = granted;
            if !is_disabled_user(draft, user) {
                changes.apply(draft, "permissions", index, user, |draft| {
                    draft
                        .set_permission(user, vhost, permission.clone())
                        .map(drop)
                })?;
            }
        }
        for (index, granted) in self.topic_permissions.iter().enumerate() {
            let Granted {
                user,
                vhost,
                permission,
            } = granted;
            if !is_disabled_user(draft, user) {
                changes.apply(draft, "topic_permissions", index, user, |draft| {
                    draft
                        .set_topic_permission(
                            [user, vhost, &permission.exchange],
                            permission.permission.clone(),
                        )
                        .map(drop)
                })?;
            }
        }
        Ok(())
    }

    fn add_parameters(
        &self,
        draft: &mut CatalogDraft<'_>,
        changes: &mut DraftChanges,
    ) -> Result<(), ImportError> {
        for (index, parameter) in &self.parameters {
            let key = [
                parameter.vhost.as_deref().unwrap_or_default(),
                &parameter.component,
                &parameter.name,
            ];
            // Links are shovels and federation upstreams. An invalid link or an unknown parameter
            // is reported as having no effect, but is still stored.
            let is_link = link::is_link(&parameter.component);
            if is_link {
                let error = menzil_links::validate_definition(key, &parameter.value).err();
                changes
                    .ignored_entries
                    .extend(error.map(|error| Ignored::link(key, &error)));
            } else if parameter.component != VHOST_LIMITS {
                ignored::add(
                    &mut changes.ignored_entries,
                    Ignored::parameter(&parameter.component),
                );
            }
            changes.apply(draft, "parameters", *index, &parameter.name, |draft| {
                if !is_link {
                    return draft.set_parameter(key, &parameter.value);
                }
                if draft.catalog.parameters.get(key) != Some(&parameter.value) {
                    menzil_links::check_key_levels(&parameter.value, draft.catalog.feature_level())
                        .map_err(|error| error.to_string())?;
                }
                // If the file names no creator, an existing link keeps its current creator, so that
                // the import does not widen the link's permissions.
                let creator = parameter
                    .created_by
                    .clone()
                    .or_else(|| draft.catalog.creator(key).map(str::to_owned));
                draft
                    .set_link(key, &parameter.value, creator, parameter.paused)
                    .map(drop)
            })?;
        }
        Ok(())
    }

    fn add_global_parameters(
        &self,
        draft: &mut CatalogDraft<'_>,
        changes: &mut DraftChanges,
    ) -> Result<(), ImportError> {
        for (index, parameter) in self.global_parameters.iter().enumerate() {
            changes.apply(
                draft,
                "global_parameters",
                index,
                &parameter.name,
                |draft| {
                    draft
                        .set_global_parameter(&parameter.name, parameter.value.clone())
                        .map(drop)
                },
            )?;
        }
        Ok(())
    }

    fn add_ingest_rules(
        &self,
        draft: &mut CatalogDraft<'_>,
        changes: &mut DraftChanges,
    ) -> Result<(), ImportError> {
        for (index, Rule { rule, created_by }) in self.ingest_rules.iter().enumerate() {
            changes.apply(draft, "ingest_rules", index, rule.name(), |draft| {
                let key = [
                    rule.vhost.as_deref().unwrap_or_default(),
                    link::INGEST_RULE,
                    rule.name(),
                ];
                let creator = created_by
                    .as_deref()
                    .or_else(|| draft.catalog.creator(key))
                    .map(str::to_owned);
                draft.set_ingest_rule(rule.clone(), creator).map(drop)
            })?;
        }
        let vhosts = self
            .ingest_rules
            .iter()
            .filter_map(|entry| entry.rule.vhost.as_ref());
        for vhost in vhosts.collect::<BTreeSet<_>>() {
            let checked = draft.check_ingest_rules(vhost);
            checked
                .map_err(|error| ImportError::new("ingest_rules".to_owned(), error.to_string()))?;
        }
        Ok(())
    }
}

/// Whether the settings define the user.
fn is_configured_user(draft: &CatalogDraft<'_>, user: &str) -> bool {
    draft.check_user_modifiable(user).is_err()
}

/// Whether the settings disable the user. An import skips such a user and its permissions.
fn is_disabled_user(draft: &CatalogDraft<'_>, user: &str) -> bool {
    is_configured_user(draft, user) && draft.user_directory().account(user.as_bytes()).is_none()
}

impl VirtualHost {
    fn add_to_draft(&self, draft: &mut CatalogDraft<'_>) -> Result<(), ChangeError> {
        draft.add_vhost(&self.name)?;
        draft.update_vhost_metadata(&self.name, &self.top_level)?;
        draft.update_vhost_metadata(&self.name, &self.metadata)?;
        draft.change_vhost(&self.name, |vhost| {
            vhost.limits.0.extend(self.limits.0.clone());
        })
    }
}

impl User {
    fn add_to_draft(&self, draft: &mut CatalogDraft<'_>) -> Result<(), ChangeError> {
        // For a user who is defined in the settings, only the limits are imported.
        if !is_configured_user(draft, &self.name) {
            if let Some(password) = &self.password {
                draft.check_password(password)?;
            }
            let hashing = self
                .hashing_algorithm
                .unwrap_or(draft.settings.password_hashing);
            let password = StoredPassword::from_fields(
                self.password.as_deref().map(Secret::new),
                self.password_hash.clone(),
                hashing,
            )?;
            draft.put_user(
                &self.name,
                password,
                self.tags.as_ref().map_or_default(TagList::names),
            )?;
        }
        draft.change_user_limits(&self.name, |limits| limits.0.extend(self.limits.0.clone()))
    }
}
