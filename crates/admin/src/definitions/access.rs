//! The sections of a file that are the catalog's: as they read, and into a draft.

use std::collections::BTreeSet;

use menzil_base::Secret;
use menzil_base::password::{Hashing, StoredPassword};
use menzil_node::metadata::catalog::link;
use menzil_node::metadata::catalog::{self, Limits, TagList};
use menzil_node::metadata::changes::{CatalogDraft, ChangeError, Description, VHOST_LIMITS};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::file::{Parameter, Rule, object};
use super::ignored::{Ignored, add};
use super::{ImportError, Place};

#[derive(Default)]
pub(super) struct Access {
    pub(super) vhosts: Vec<VirtualHost>,
    pub(super) users: Vec<User>,
    pub(super) permissions: Vec<Granted<catalog::Permission>>,
    pub(super) topic_permissions: Vec<Granted<OnExchange>>,
    /// Each with its number in the file; operator policies are not among them.
    pub(super) parameters: Vec<(usize, Parameter)>,
    pub(super) global_parameters: Vec<GlobalParameter>,
    pub(super) ingest_rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
pub(super) struct VirtualHost {
    pub(super) name: String,
    /// Older exports have it here.
    #[serde(flatten)]
    pub(super) beside: Description,
    #[serde(default, deserialize_with = "object")]
    pub(super) metadata: Description,
    #[serde(default, deserialize_with = "object")]
    pub(crate) limits: Limits,
}

#[derive(Deserialize)]
pub(super) struct User {
    name: String,
    password: Option<String>,
    password_hash: Option<String>,
    hashing_algorithm: Option<Hashing>,
    pub(crate) tags: Option<TagList>,
    #[serde(default, deserialize_with = "object")]
    limits: Limits,
}

/// Something that a user has in a virtual host.
#[derive(Deserialize, Serialize)]
pub(crate) struct Granted<T> {
    pub(crate) user: String,
    pub(crate) vhost: String,
    #[serde(flatten)]
    pub(crate) what: T,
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

/// Of what was entered: how much made a difference and how much none, and what was passed over.
#[derive(Default)]
pub(super) struct Entered {
    pub(super) new: u64,
    pub(super) kept: u64,
    pub(super) passed_over: Vec<Ignored>,
    pub(super) entries: Vec<CatalogEntry>,
}

/// An entry of the file, and whether it changed the draft.
#[derive(Clone, Debug)]
pub(super) struct CatalogEntry {
    pub(super) list: &'static str,
    number: usize,
    pub(super) differs: bool,
}

impl Entered {
    fn one(
        &mut self,
        draft: &mut CatalogDraft<'_>,
        list: &'static str,
        number: usize,
        name: &str,
        enter: impl FnOnce(&mut CatalogDraft<'_>) -> Result<(), ChangeError>,
    ) -> Result<(), ImportError> {
        let before = draft.change_count();
        enter(draft)
            .map_err(|why| ImportError::in_entry(Place(list, number), name, why.to_string()))?;
        let differs = draft.change_count() > before;
        self.entries.push(CatalogEntry {
            list,
            number,
            differs,
        });
        if differs {
            self.new += 1;
        } else if list != "vhosts" {
            // A virtual host that is there only says where the rest belongs.
            self.kept += 1;
        }
        Ok(())
    }
}

impl Access {
    /// Whether the file itself says how many queues that virtual host may have.
    pub(super) fn limits_queues_of(&self, vhost: &str) -> bool {
        self.vhosts
            .iter()
            .any(|one| one.name == vhost && one.limits.of(Limits::QUEUES).is_some())
            || self.parameters.iter().any(|(_, one)| {
                one.component == VHOST_LIMITS && one.vhost.as_deref() == Some(vhost)
            })
    }

    /// The virtual host and name of an entry, and whether the draft has one with its key.
    pub(super) fn look_up(
        &self,
        entry: &CatalogEntry,
        draft: &CatalogDraft<'_>,
    ) -> Option<(Option<&str>, &str, bool)> {
        let all = draft.directory();
        let catalog = &draft.catalog;
        let number = entry.number;
        Some(match entry.list {
            "vhosts" => {
                let name = &self.vhosts.get(number)?.name;
                (None, name, draft.vhosts.contains(name.as_bytes()))
            }
            "users" => {
                let name = &self.users.get(number)?.name;
                (None, name, all.account(name.as_bytes()).is_some())
            }
            "permissions" => {
                let Granted { user, vhost, .. } = self.permissions.get(number)?;
                let current = all.permission(user.as_bytes(), vhost.as_bytes());
                (Some(vhost), user, current.is_some())
            }
            "topic_permissions" => {
                let Granted { user, vhost, what } = self.topic_permissions.get(number)?;
                let current = catalog.topic_permissions.get([user, vhost, &what.exchange]);
                (Some(vhost), user, current.is_some())
            }
            "parameters" => {
                let place = self.parameters.binary_search_by_key(&number, |one| one.0);
                let (_, one) = self.parameters.get(place.ok()?)?;
                let vhost = one.vhost.as_ref()?;
                let exists = if one.component == VHOST_LIMITS {
                    !catalog.vhost(vhost.as_bytes()).limits.0.is_empty()
                } else {
                    catalog
                        .parameters
                        .get([vhost, &one.component, &one.name])
                        .is_some()
                };
                (Some(vhost), &one.name, exists)
            }
            "ingest_rules" => {
                let rule = &self.ingest_rules.get(number)?.rule;
                let vhost = rule.vhost.as_deref()?;
                let name = rule.name();
                let exists = !entry.differs || catalog.ingest_rules.get([vhost, name]).is_some();
                (Some(vhost), name, exists)
            }
            _ => {
                let name = &self.global_parameters.get(number)?.name;
                (None, name, catalog.global_parameters.get([name]).is_some())
            }
        })
    }

    /// What the file has takes the place of what has its name; nothing is removed.
    pub(super) fn enter(&self, draft: &mut CatalogDraft<'_>) -> Result<Entered, ImportError> {
        let mut entered = Entered::default();
        for (number, one) in self.vhosts.iter().enumerate() {
            entered.one(draft, "vhosts", number, &one.name, |draft| one.enter(draft))?;
        }
        // Where the settings say that there is no such user, what it is granted has nobody to go to.
        let is_ruled_out = |draft: &CatalogDraft<'_>, user: &str| {
            draft.check_changeable(user).is_err()
                && draft.directory().account(user.as_bytes()).is_none()
        };
        for (number, one) in self.users.iter().enumerate() {
            if draft.check_changeable(&one.name).is_err() {
                add(&mut entered.passed_over, Ignored::user());
            }
            if !is_ruled_out(draft, &one.name) {
                entered.one(draft, "users", number, &one.name, |draft| one.enter(draft))?;
            }
        }
        for (number, Granted { user, vhost, what }) in self.permissions.iter().enumerate() {
            if !is_ruled_out(draft, user) {
                entered.one(draft, "permissions", number, user, |draft| {
                    draft.set_permission(user, vhost, what.clone()).map(drop)
                })?;
            }
        }
        for (number, Granted { user, vhost, what }) in self.topic_permissions.iter().enumerate() {
            if !is_ruled_out(draft, user) {
                entered.one(draft, "topic_permissions", number, user, |draft| {
                    draft
                        .set_topic_permission(
                            [user, vhost, &what.exchange],
                            what.permission.clone(),
                        )
                        .map(drop)
                })?;
            }
        }
        for (number, one) in &self.parameters {
            let key = [
                one.vhost.as_deref().unwrap_or_default(),
                &one.component,
                &one.name,
            ];
            let is_link = link::is_link(&one.component);
            if is_link {
                let error = menzil_links::check(key, &one.value).err();
                entered
                    .passed_over
                    .extend(error.map(|error| Ignored::link(key, &error)));
            } else if one.component != VHOST_LIMITS {
                add(&mut entered.passed_over, Ignored::parameter(&one.component));
            }
            entered.one(draft, "parameters", *number, &one.name, |draft| {
                if !is_link {
                    return draft.set_parameter(key, &one.value);
                }
                // An import never lifts the restriction of a link that exists.
                let creator = || draft.catalog.creator(key).map(str::to_owned);
                let creator = one.created_by.clone().or_else(creator);
                draft
                    .set_link(key, &one.value, creator, one.paused)
                    .map(drop)
            })?;
        }
        for (number, one) in self.global_parameters.iter().enumerate() {
            entered.one(draft, "global_parameters", number, &one.name, |draft| {
                draft
                    .set_global_parameter(&one.name, one.value.clone())
                    .map(drop)
            })?;
        }
        for (number, Rule { rule, created_by }) in self.ingest_rules.iter().enumerate() {
            entered.one(draft, "ingest_rules", number, rule.name(), |draft| {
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
            .filter_map(|one| one.rule.vhost.as_ref());
        for vhost in vhosts.collect::<BTreeSet<_>>() {
            let checked = draft.check_ingest_rules(vhost);
            checked.map_err(|why| ImportError::new("ingest_rules".to_owned(), why.to_string()))?;
        }
        Ok(entered)
    }
}

impl VirtualHost {
    fn enter(&self, draft: &mut CatalogDraft<'_>) -> Result<(), ChangeError> {
        draft.add_vhost(&self.name)?;
        draft.describe_vhost(&self.name, &self.beside)?;
        draft.describe_vhost(&self.name, &self.metadata)?;
        draft.change_vhost(&self.name, |vhost| {
            vhost.limits.0.extend(self.limits.0.clone());
        })
    }
}

impl User {
    fn enter(&self, draft: &mut CatalogDraft<'_>) -> Result<(), ChangeError> {
        if draft.check_changeable(&self.name).is_ok() {
            if let Some(password) = &self.password {
                draft.check_password(password)?;
            }
            let hashing = self
                .hashing_algorithm
                .unwrap_or(draft.settings.password_hashing);
            let password = StoredPassword::given(
                self.password.as_deref().map(Secret::new),
                self.password_hash.clone(),
                hashing,
            )?;
            draft.put_user(
                &self.name,
                password,
                self.tags.as_ref().map(TagList::names).unwrap_or_default(),
            )?;
        }
        draft.change_user_limits(&self.name, |limits| limits.0.extend(self.limits.0.clone()))
    }
}
