//! The content of the `definitions` setting, from which a start leaves out unusable entries.
//!
//! Invariant: leaving out an entry never gives a user access that the file would have removed, and
//! never lets a queue discard messages that the file would have kept.

use std::collections::BTreeSet;

use menzil_base::config::Settings;
use menzil_core::is_policy_key;
use menzil_node::auth::users::Users;
use menzil_node::metadata::changes::VHOST_LIMITS;
use serde_json::json;

use super::file::{Binding, DefinitionsFile, Objects, Policy};
use super::{EntryLocation, ImportError, ParsedDefinitions, plan, syntax};

/// The global parameter with the hash of the files that were last imported at a start.
pub(super) const IMPORTED_HASH: &str = "imported_definition_hash_value";

/// Parts of the policy keys with which messages are discarded.
const DISCARDING_KEY_PARTS: [&str; 5] = ["length", "ttl", "expires", "delivery-limit", "age"];

/// The policy keys of plugins that Menzil lacks. Any other unknown key may be a misspelt one.
const PLUGIN_KEYS: [&str; 2] = ["shards-per-node", "routing-key"];

/// The policy keys and arguments that name an exchange for messages that would be discarded.
const FALLBACK_KEYS: [&str; 3] = [
    "dead-letter-exchange",
    "x-dead-letter-exchange",
    "alternate-exchange",
];

const CONNECTIONS_LIMIT: &str = "max-connections";

/// The files are read again after each entry that is ignored. The start fails once it has ignored this
/// many entries and has also read this many bytes.
const SKIPPED_MAX: usize = 200;
const READ_BYTES_MAX: usize = 512 << 20;

/// The files of the `definitions` setting.
pub struct ConfiguredDefinitions {
    files: Vec<Vec<u8>>,
    /// The hash of the files. It is set only with `definitions_skip_unchanged`, which skips an
    /// import whose hash equals the hash of the previous import.
    pub(super) digest: Option<String>,
    /// The errors of the entries that are left out, with their locations in the whole files.
    pub(super) skipped: Vec<ImportError>,
    /// The errors of the policies that are imported without their unknown keys.
    pub(super) reduced: Vec<ImportError>,
    /// The further bindings of objects that were left out.
    dependent_bindings: Vec<EntryLocation>,
}

impl ConfiguredDefinitions {
    pub(super) fn new(files: Vec<Vec<u8>>, digest: Option<String>) -> Self {
        Self {
            files,
            digest,
            skipped: Vec::new(),
            reduced: Vec::new(),
            dependent_bindings: Vec::new(),
        }
    }

    /// Calls `attempt` until it succeeds, and leaves out each entry that it fails on. A failed attempt
    /// must change nothing.
    pub(super) fn retry_without_unusable(
        &mut self,
        settings: &Settings,
        users: &Users,
        mut attempt: impl FnMut(ParsedDefinitions) -> Result<(), ImportError>,
    ) -> Result<(), ImportError> {
        // The state may have changed since an earlier call, for example by a restore.
        self.skipped.clear();
        self.reduced.clear();
        self.dependent_bindings.clear();
        loop {
            let Err(mut error) = plan::build_plans(self.usable_entries()?).and_then(&mut attempt)
            else {
                return Ok(());
            };
            let Some(location) = error.entry else {
                return Err(error);
            };
            error.entry = Some(self.original_location(location));
            if error.is_temporary || self.may_restrict_access(location, settings, users)? {
                return Err(error);
            }
            if self.has_skipped_too_many() {
                error.what +=
                    "; too many entries are unusable to leave them out, so correct the file";
                return Err(error);
            }
            if self.can_reduce_policy(&error)? {
                error.what += "; its other keys apply";
                self.reduced.push(error);
                continue;
            }
            if self.may_lose_messages(&error)? {
                error.what += "; without this entry, messages could be discarded";
                return Err(error);
            }
            let others = self.bindings_with_the_same_cause(&error)?;
            if !others.is_empty() {
                error.what = format!(
                    "{}; its {} other bindings are left out too",
                    error.what,
                    others.len()
                );
            }
            self.dependent_bindings.extend(others);
            self.skipped.push(error);
        }
    }

    fn has_skipped_too_many(&self) -> bool {
        let count = self.skipped.len() + self.reduced.len();
        let file_bytes: usize = self.files.iter().map(Vec::len).sum();
        count >= SKIPPED_MAX && count * file_bytes >= READ_BYTES_MAX
    }

    /// Whether the failed entry is a policy that has both known and unknown keys, none of which may
    /// be meant to keep the messages that it discards.
    fn can_reduce_policy(&self, error: &ImportError) -> Result<bool, ImportError> {
        let Some(EntryLocation("policies", index)) = error.entry else {
            return Ok(false);
        };
        let mut policies = self.all_entries()?.objects.policies;
        let Some(keys) = policies.get_mut(index).and_then(keys_of) else {
            return Ok(false);
        };
        let known_count = keys
            .keys()
            .filter(|key| is_policy_key(key.as_bytes()))
            .count();
        let is_spelt_right =
            |key: &String| is_policy_key(key.as_bytes()) || PLUGIN_KEYS.contains(&key.as_str());
        Ok((1..keys.len()).contains(&known_count)
            && (keys.keys().all(is_spelt_right) || !keys.keys().any(|key| is_discarding(key)))
            && !self.reduced_indexes().any(|other| other == index))
    }

    /// Whether messages that the failed entry would keep could be discarded without it.
    fn may_lose_messages(&self, error: &ImportError) -> Result<bool, ImportError> {
        let mut objects = self.all_entries()?.objects;
        Ok(match error.entry {
            Some(EntryLocation("policies", index)) => {
                may_keep_messages(&mut objects.policies, index)
            }
            Some(EntryLocation("parameters", index)) => objects
                .parameters
                .get(index)
                .is_some_and(|entry| entry.component == plan::OPERATOR_POLICY),
            // An object that exists with other arguments is kept.
            Some(location) => {
                !error.what.contains("inequivalent") && is_on_fallback_route(&objects, location)
            }
            None => false,
        })
    }

    fn reduced_indexes(&self) -> impl Iterator<Item = usize> {
        let locations = self.reduced.iter().filter_map(|error| error.entry);
        locations.map(|location| location.1)
    }

    /// If a binding has failed for an object that was left out, returns that object's other bindings.
    fn bindings_with_the_same_cause(
        &self,
        error: &ImportError,
    ) -> Result<Vec<EntryLocation>, ImportError> {
        let Some(EntryLocation("bindings", failed)) = error.entry else {
            return Ok(Vec::new());
        };
        let objects = self.all_entries()?.objects;
        let object_at = |EntryLocation(section, index)| match section {
            "exchanges" => objects
                .exchanges
                .get(index)
                .map(|one| ("exchange", &one.vhost, &one.name)),
            "queues" => objects
                .queues
                .get(index)
                .map(|one| ("queue", &one.vhost, &one.name)),
            _ => None,
        };
        for (kind, vhost, name) in self.skipped_locations().filter_map(object_at) {
            let uses_it = |binding: &Binding| {
                let is_source = kind == "exchange" && binding.source == *name;
                let is_destination =
                    binding.destination_type == kind && binding.destination == *name;
                binding.vhost == *vhost && (is_source || is_destination)
            };
            // An object that was left out may still exist from an earlier start.
            let is_missing = error.what.contains(&format!("no {kind} '{name}'"));
            if is_missing && objects.bindings.get(failed).is_some_and(uses_it) {
                let skipped: BTreeSet<_> = self.skipped_indexes("bindings").collect();
                let is_other = |index: &usize| *index != failed && !skipped.contains(index);
                let bindings = objects.bindings.iter().enumerate();
                return Ok(bindings
                    .filter(|(index, binding)| is_other(index) && uses_it(binding))
                    .map(|(index, _)| EntryLocation("bindings", index))
                    .collect());
            }
        }
        Ok(Vec::new())
    }

    fn all_entries(&self) -> Result<DefinitionsFile, ImportError> {
        let mut combined = DefinitionsFile::default();
        for file in &self.files {
            combined.append(syntax::read(file)?);
        }
        Ok(combined)
    }

    fn usable_entries(&self) -> Result<DefinitionsFile, ImportError> {
        let mut combined = self.all_entries()?;
        for index in self.reduced_indexes() {
            if let Some(keys) = combined.objects.policies.get_mut(index).and_then(keys_of) {
                keys.retain(|key, _| is_policy_key(key.as_bytes()));
            }
        }
        let mut locations: Vec<_> = self.skipped_locations().collect();
        locations.sort_unstable_by_key(|EntryLocation(_, index)| std::cmp::Reverse(*index));
        for location in locations {
            combined.remove(location);
        }
        // The hash is committed together with the import. An incomplete import is repeated.
        if let Some(digest) = &self.digest {
            let value = if self.skipped.is_empty() && self.reduced.is_empty() {
                digest
            } else {
                ""
            };
            let entry = json!({"global_parameters": [{"name": IMPORTED_HASH, "value": value}]});
            combined.append(syntax::read(entry.to_string().as_bytes())?);
        }
        Ok(combined)
    }

    /// Whether the entry could close a virtual host, or take a password or a right from a user who can
    /// log in.
    fn may_restrict_access(
        &self,
        EntryLocation(section, index): EntryLocation,
        settings: &Settings,
        users: &Users,
    ) -> Result<bool, ImportError> {
        let DefinitionsFile {
            catalog, objects, ..
        } = self.usable_entries()?;
        let exists = |name: &str| {
            name == settings.default_user
                || super::at_start::catalog_draft(settings, users, &[])
                    .user_directory()
                    .account(name.as_bytes())
                    .is_some()
        };
        let will_exist = |name: &str| catalog.users.iter().any(|user| user.name == name);
        let has_vhost = |name: &str| {
            catalog.vhosts.iter().any(|vhost| vhost.name == name)
                || name == settings.default_vhost
                || super::at_start::catalog_draft(settings, users, &[])
                    .vhosts
                    .contains(name.as_bytes())
        };
        let applies =
            |user: &str, vhost: &str| (exists(user) || will_exist(user)) && has_vhost(vhost);
        Ok(match section {
            "users" => catalog.users.get(index).is_none_or(|user| {
                let is_repeated = catalog
                    .users
                    .iter()
                    .take(index)
                    .any(|other| other.name == user.name);
                // Without such a user, its anonymous or certificate clients have every permission.
                let limits_clients = settings.is_mqtt_anonymous_user(user.name.as_bytes())
                    || settings.has_certificate_any_user();
                exists(&user.name) || is_repeated || limits_clients
            }),
            "permissions" => catalog
                .permissions
                .get(index)
                .is_none_or(|entry| applies(&entry.user, &entry.vhost)),
            "topic_permissions" => catalog
                .topic_permissions
                .get(index)
                .is_none_or(|entry| applies(&entry.user, &entry.vhost)),
            // A limit of 0 connections closes a virtual host.
            "parameters" => objects.parameters.get(index).is_none_or(|entry| {
                entry.component == VHOST_LIMITS && entry.value.get(CONNECTIONS_LIMIT).is_some()
            }),
            "vhosts" => catalog
                .vhosts
                .get(index)
                .is_none_or(|vhost| vhost.limits.0.contains_key(CONNECTIONS_LIMIT)),
            // These map certificates and ports to virtual hosts.
            "global_parameters" => true,
            _ => false,
        })
    }

    /// Converts a location among the usable entries to one among all entries.
    fn original_location(&self, EntryLocation(section, mut index): EntryLocation) -> EntryLocation {
        let mut earlier: Vec<_> = self.skipped_indexes(section).collect();
        earlier.sort_unstable();
        for skipped in earlier {
            index += usize::from(skipped <= index);
        }
        EntryLocation(section, index)
    }

    fn skipped_indexes(&self, section: &str) -> impl Iterator<Item = usize> {
        self.skipped_locations()
            .filter(move |location| location.0 == section)
            .map(|location| location.1)
    }

    fn skipped_locations(&self) -> impl Iterator<Item = EntryLocation> {
        let failed = self.skipped.iter().filter_map(|error| error.entry);
        failed.chain(self.dependent_bindings.iter().copied())
    }
}

fn keys_of(policy: &mut Policy) -> Option<&mut serde_json::Map<String, serde_json::Value>> {
    policy.parts.definition.as_mut()?.as_object_mut()
}

fn is_discarding(key: &str) -> bool {
    DISCARDING_KEY_PARTS.iter().any(|part| key.contains(part))
}

/// Whether a policy has a say in what its queues discard, or hides another that discards messages.
fn may_keep_messages(policies: &mut [Policy], index: usize) -> bool {
    let vhost = policies.get(index).map(|policy| policy.vhost.clone());
    policies.iter_mut().enumerate().any(|(other, policy)| {
        let matters = |key: &String| {
            let keeps = key == "overflow" || FALLBACK_KEYS.contains(&key.as_str());
            is_discarding(key) || (keeps && other == index)
        };
        Some(&policy.vhost) == vhost.as_ref()
            && keys_of(policy).is_some_and(|keys| keys.keys().any(matters))
    })
}

/// Whether an entry is a dead-letter or alternate exchange of the file, or may receive its messages.
fn is_on_fallback_route(objects: &Objects, EntryLocation(section, index): EntryLocation) -> bool {
    let definitions = objects.policies.iter().filter_map(|policy| {
        Some((
            &policy.vhost,
            policy.parts.definition.as_ref()?.as_object()?,
        ))
    });
    let queues = objects
        .queues
        .iter()
        .map(|one| (&one.vhost, &one.arguments));
    let exchanges = objects
        .exchanges
        .iter()
        .map(|one| (&one.vhost, &one.arguments));
    let settings: Vec<_> = definitions.chain(queues).chain(exchanges).collect();
    let is_named = |vhost: &Option<String>, keys: &[&str], name: &str| {
        settings.iter().any(|(own_vhost, values)| {
            *own_vhost == vhost
                && keys
                    .iter()
                    .any(|key| values.get(*key).is_some_and(|own| own == name))
        })
    };
    let is_from_fallback =
        |binding: &Binding| is_named(&binding.vhost, &FALLBACK_KEYS, &binding.source);
    let is_bound = |vhost: &Option<String>, name: &str| {
        objects.bindings.iter().any(|binding| {
            binding.vhost == *vhost && binding.destination == name && is_from_fallback(binding)
        })
    };
    match section {
        "exchanges" => objects.exchanges.get(index).is_some_and(|one| {
            is_named(&one.vhost, &FALLBACK_KEYS, &one.name) || is_bound(&one.vhost, &one.name)
        }),
        "queues" => objects.queues.get(index).is_some_and(|one| {
            let keys = ["dead-letter-routing-key", "x-dead-letter-routing-key"];
            is_named(&one.vhost, &keys, &one.name) || is_bound(&one.vhost, &one.name)
        }),
        "bindings" => objects.bindings.get(index).is_some_and(is_from_fallback),
        _ => false,
    }
}
