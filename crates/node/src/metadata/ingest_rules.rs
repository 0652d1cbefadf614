//! The ingest rules in effect: those of the settings, and those of the catalog.
//!
//! An *ingest rule* selects messages to store as documents in a database table, which is called a
//! *collection*. A rule's *creator* is the user who set it, and an [`Owner`] is such a user with
//! their current permissions. A rule is *suspended* while its creator lacks the permissions to
//! consume the selected messages.

use std::borrow::{Borrow, Cow};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use menzil_base::config::{IngestOverflow, IngestRule, Settings};
use menzil_core::{CollectionRules, Log, Right, Shard, Subject};
use menzil_model::{CollectionName, Name, text_of};

use crate::auth::access::{Denial, Owner};
use crate::auth::users::Users;
use crate::feature_level;
use crate::metadata::catalog::Catalog;
use crate::metadata::catalog::link::INGEST_RULE;

/// The default limit on a collection's messages that wait to be stored.
const BACKLOG_MAX: u64 = 1_000_000;

/// The rules of a virtual host that come from the settings, which were checked when they were read.
pub fn configured(settings: &Settings, vhost: &Name) -> Vec<IngestRule> {
    let mut by_vhost = settings.all_ingest_rules().unwrap_or_default();
    by_vhost
        .remove(&text_of(vhost.as_bytes()))
        .unwrap_or_default()
}

/// Returns all rules of a virtual host. A rule that is identical in the settings and the catalog is
/// listed once.
pub fn all(settings: &Settings, catalog: &Catalog, vhost: &Name) -> Vec<IngestRule> {
    let configured = configured(settings, vhost);
    let stored = stored(catalog, vhost, &configured);
    configured.iter().chain(stored).cloned().collect()
}

/// Returns the rules as collections apply them. A rule of the settings loses the options that not
/// every node supports.
pub fn applicable(settings: &Settings, catalog: &Catalog, vhost: &Name) -> Vec<IngestRule> {
    let mut rules = all(settings, catalog, vhost);
    if !supports_device_options(catalog) {
        for rule in &mut rules {
            rule.remove_device_options();
        }
    }
    rules
}

/// The rules of the catalog, except those that the settings have too.
pub(crate) fn stored<'a>(
    catalog: &'a Catalog,
    vhost: &'a Name,
    configured: &'a [IngestRule],
) -> impl Iterator<Item = &'a IngestRule> {
    catalog
        .ingest_rules
        .iter_prefix(vhost.as_bytes())
        .map(|(_, rule)| rule)
        .filter(|rule| !configured.contains(rule))
}

/// Finds the first new collection name that differs only in case from an existing one, and returns
/// its position in `names` with an error message. SQLite's table names ignore case. The shard is
/// consulted because a collection outlives its rules.
pub fn find_case_conflict<'a>(
    shard: &Shard,
    names: impl IntoIterator<Item = &'a str>,
) -> Option<(usize, String)> {
    let existing = || shard.collections().map(CollectionName::as_str);
    for (position, name) in names.into_iter().enumerate() {
        let similar = existing().find(|other| *other != name && other.eq_ignore_ascii_case(name));
        if let Some(other) = similar
            && !existing().any(|collection| collection == name)
        {
            let error =
                format!("collections {name} and {other} differ only in case: use another name");
            return Some((position, error));
        }
    }
    None
}

/// Checks ingest rules against the permissions of their creators.
pub struct RuleChecker<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) users: &'a Arc<Users>,
    /// Whether MQTT topic access rules are in effect.
    pub(crate) has_topic_rules: bool,
}

impl RuleChecker<'_> {
    /// Checks that the owner could consume all messages that the rule stores.
    pub fn check(&self, owner: &Owner, vhost: &Name, rule: &IngestRule) -> Result<(), Denial> {
        let vhost = vhost.as_bytes();
        owner.check_can_create_definitions(vhost)?;
        // Permissions treat a collection like a queue with the same name.
        owner.check(
            vhost,
            Subject::Queue(rule.collection.as_bytes(), Right::Configure),
        )?;
        if let Some(topic) = &rule.topic {
            if self.has_topic_rules && !owner.is_administrator() {
                return Err(owner.denial(
                    "is not an administrator, which a topic rule needs while MQTT topic access \
                     rules are in effect",
                ));
            }
            let mut key = Vec::new();
            self.settings
                .topic_translation()
                .write_key(topic.as_bytes(), &mut key);
            return owner.check_can_bind(vhost, self.settings.mqtt_exchange.as_bytes(), &key);
        }

        let exchange = exchange_of(rule).unwrap_or_default();
        let key = rule.binding_key();
        owner.check_can_bind(vhost, exchange.as_bytes(), key.as_bytes())?;

        // The keys of the default exchange are the names of queues, so a rule on that exchange also
        // needs the permission to read those queues.
        let is_default_exchange = exchange.is_empty();
        if !is_default_exchange || owner.is_administrator() || owner.can_read_all_queues(vhost) {
            return Ok(());
        }
        if key.split('.').any(|word| ["*", "#"].contains(&word)) {
            return Err(owner.denial(
                "may not read all queues, which a wildcard on amq.default needs: set binding_key \
                 to the name of one queue, or use an administrator",
            ));
        }
        owner.check(vhost, Subject::Queue(key.as_bytes(), Right::Read))
    }

    /// Returns the suspended rules, sorted by name, each with the reason why its creator is denied.
    pub fn suspended_rules(&self, vhost: &Name) -> Vec<(Name, Denial)> {
        self.suspended_in(&self.users.catalog.read(), vhost)
    }

    fn suspended_in(&self, catalog: &Catalog, vhost: &Name) -> Vec<(Name, Denial)> {
        let configured = configured(self.settings, vhost);
        let mut owners = BTreeMap::new();
        let mut suspended = Vec::new();
        for (name, creator) in catalog.creators(vhost, INGEST_RULE) {
            // An owner without any restriction needs no check, and is cached as `None`.
            let owner = owners.entry(creator).or_insert_with(|| {
                let owner = Owner::from_creator(self.users, Some(creator));
                let is_unlimited =
                    owner.is_administrator() && owner.has_full_access(vhost.as_bytes());
                (!is_unlimited).then_some(owner)
            });
            if let Some(owner) = owner
                && let Some(rule) = catalog.ingest_rules.get([vhost, name])
                && !configured.contains(rule)
                && let Err(denial) = self.check(owner, vhost, rule)
            {
                suspended.push((name.clone(), denial));
            }
        }
        suspended
    }

    /// Returns the rules in the form that the shard needs. A suspended rule keeps its limits, but
    /// loses its topic and exchange, so that it matches nothing.
    pub(crate) fn effective_rules(&self, vhost: &Name) -> EffectiveRules {
        let catalog = self.users.catalog.read();
        let configured = configured(self.settings, vhost);
        let suspended = self.suspended_in(&catalog, vhost);
        let stored = stored(&catalog, vhost, &configured).map(|rule| {
            let name = rule.name().as_bytes();
            let is_suspended = suspended
                .binary_search_by_key(&name, |(other, _)| other.as_bytes())
                .is_ok();
            if !is_suspended {
                return Cow::Borrowed(rule);
            }
            Cow::Owned(IngestRule {
                topic: None,
                exchange: None,
                ..rule.clone()
            })
        });
        let rules: Vec<_> = configured.iter().map(Cow::Borrowed).chain(stored).collect();

        let may_split = supports_sensor_readings(&catalog);
        let splitting_rules = rules.iter().filter(|rule| {
            if supports_device_options(&catalog) {
                rule.splits()
            } else {
                may_split && rule.split == Some(true)
            }
        });
        EffectiveRules {
            splitting_collections: splitting_rules
                .filter_map(|rule| rule.collection.parse().ok())
                .collect(),
            rules: group_by_collection(&rules),
        }
    }
}

/// What a shard needs of the rules of its virtual host.
pub(crate) struct EffectiveRules {
    rules: Vec<CollectionRules>,
    /// The collections that store each element of a JSON array as a separate document.
    splitting_collections: BTreeSet<CollectionName>,
}

impl EffectiveRules {
    pub(crate) fn apply(self, now_ms: u64, shard: &mut Shard, log: &mut dyn Log) {
        shard.set_splitting_collections(self.splitting_collections);
        shard.set_ingest_rules(now_ms, self.rules, log);
    }
}

/// Whether every node supports the fields of rules that describe sensor readings, such as `split`.
/// A single node, which has no members, always does.
pub fn supports_sensor_readings(catalog: &Catalog) -> bool {
    catalog.members.iter().len() == 0
        || catalog.cluster_entry().feature_level >= feature_level::RELEASE_0_3
}

/// Whether every node supports the options that release 0.4.0 adds to rules, such as `timezone`.
pub fn supports_device_options(catalog: &Catalog) -> bool {
    catalog.feature_level() >= feature_level::RELEASE_0_4
}

/// Returns the rule's exchange, with `amq.default` replaced by the empty name.
fn exchange_of(rule: &IngestRule) -> Option<&str> {
    let exchange = rule.exchange.as_deref()?;
    Some(if exchange == "amq.default" {
        ""
    } else {
        exchange
    })
}

/// Groups rules by collection, in the form that a shard needs.
pub fn group_by_collection(rules: &[impl Borrow<IngestRule>]) -> Vec<CollectionRules> {
    let mut collections = BTreeMap::new();
    for rule in rules {
        let rule: &IngestRule = rule.borrow();
        let Ok(collection) = rule.collection.parse() else {
            continue;
        };
        let merged = collections
            .entry(&rule.collection)
            .or_insert_with(|| CollectionRules {
                collection,
                topics: Vec::new(),
                bindings: Vec::new(),
                backlog_max: BACKLOG_MAX,
                drops: false,
            });
        merged.topics.extend(rule.topic.clone().map(Bytes::from));
        if let Some(exchange) = exchange_of(rule) {
            let binding = (
                Name::truncated_from(exchange.as_bytes()),
                Name::truncated_from(rule.binding_key().as_bytes()),
            );
            merged.bindings.push(binding);
        }
        merged.backlog_max = rule.backlog_max.unwrap_or(merged.backlog_max);
        merged.drops |= rule.overflow == Some(IngestOverflow::Drop);
    }
    collections.into_values().collect()
}
