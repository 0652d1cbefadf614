//! Suspends the ingest rules and stops the captures and traces whose creators have lost the
//! necessary permissions. The *creator* is the user who defined the object, and an [`Owner`] checks
//! that user's current permissions. Shovels and federation links get the same checks from their own
//! supervisor.
//!
//! Invariant: a rule is never deleted here, and a capture keeps its queue.
//!
//! An *ingest rule* stores messages in a *collection*, which is a database table that can be
//! queried. A *capture* keeps the unroutable messages of an exchange in a queue, by means of a
//! policy. Their creators are recorded in the catalog's `links` section, keyed by virtual host,
//! kind of definition and name.

pub mod traces;

use std::collections::BTreeSet;

use base64ct::{Base64UrlUnpadded, Encoding as _};
use menzil_base::log;
use menzil_core::{CAPTURE_PREFIX, Right, Subject};
use menzil_model::Name;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

use crate::auth::access::{Denial, Owner};
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::metadata::catalog::Catalog;
use crate::metadata::catalog::link::{CAPTURE, INGEST_RULE};
use crate::metadata::ingest_rules::{RuleChecker, group_by_collection};

/// Serializes the updates of ingest rules. A reload of the settings can run concurrently with a
/// change of the catalog, and must not set rules that are out of date.
static RULES_LOCK: Mutex<()> = Mutex::new(());

/// The checks of ingest rules on a running node.
pub fn rule_checker(node: &Node) -> RuleChecker<'_> {
    RuleChecker {
        settings: &node.settings,
        users: &node.users,
        has_topic_rules: node.topic_rules.lock().is_some(),
    }
}

/// The name of a capture's queue, exchange and policy. If the exchange's name is too long to be
/// included, its digest is used instead.
pub fn capture_name(exchange: &Name) -> Name {
    Name::new(&[CAPTURE_PREFIX.as_bytes(), exchange.as_bytes()].concat()).unwrap_or_else(|| {
        let hash = Base64UrlUnpadded::encode_string(digest(&SHA256, exchange.as_bytes()).as_ref());
        Name::truncated_from(format!("{CAPTURE_PREFIX}{hash}").as_bytes())
    })
}

/// Checks that a user may start a capture on an exchange. A capture gets messages with any key, as
/// a binding with `#` does.
pub fn check_capture(owner: &Owner, vhost: &Name, exchange: &Name) -> Result<(), Denial> {
    let vhost = vhost.as_bytes();
    let name = capture_name(exchange);
    owner.check_can_create_definitions(vhost)?;
    for right in [Right::Configure, Right::Write, Right::Read] {
        owner.check(vhost, Subject::Queue(name.as_bytes(), right))?;
        owner.check(vhost, Subject::exchange(name.as_bytes(), right))?;
    }
    owner.check_can_bind(vhost, exchange.as_bytes(), b"#")
}

/// The exchanges whose captures have a creator who could not start them now.
pub fn denied_captures(node: &Node, vhost: &Name) -> Vec<(Name, Denial)> {
    let catalog = node.catalog.read();
    catalog
        .creators(vhost, CAPTURE)
        .filter_map(|(exchange, creator)| {
            let owner = Owner::from_creator(&node.users, Some(creator));
            let denial = check_capture(&owner, vhost, exchange).err()?;
            Some((exchange.clone(), denial))
        })
        .collect()
}

/// Applies a change of the catalog to the virtual hosts that it concerns. The sections of
/// `new_catalog` list the entries that have changed.
pub(crate) fn after_change(node: &Node, new_catalog: &Catalog) {
    apply_changed_rules(node, new_catalog);
    apply_changed_rights(node, new_catalog);
}

fn apply_changed_rules(node: &Node, new_catalog: &Catalog) {
    let mut vhosts: BTreeSet<&Name> = new_catalog
        .links
        .changes()
        .map(|(key, _)| key)
        .filter(|[_, kind, _]| kind.as_bytes() == INGEST_RULE.as_bytes())
        .map(|[vhost, ..]| vhost)
        .collect();
    vhosts.extend(
        new_catalog
            .ingest_rules
            .changes()
            .map(|([vhost, _], _)| vhost),
    );
    for shard in vhosts
        .iter()
        .filter_map(|name| node.shards.get(name.as_bytes()))
    {
        if !try_add_ingest_rule(node, &shard, new_catalog) {
            set_ingest_rules(node, &shard);
        }
    }

    // A rule in the configuration file can split JSON arrays into documents only at a sufficient
    // feature level, so a change of the cluster's state rebuilds the rules.
    let has_splitting_rule = node
        .settings
        .ingest_rules
        .iter()
        .any(menzil_base::config::IngestRule::splits);
    if has_splitting_rule && new_catalog.cluster.changes().next().is_some() {
        for shard in node.shards.all() {
            set_ingest_rules(node, &shard);
        }
    }
    if !vhosts.is_empty() || new_catalog.deleted_collections.changes().next().is_some() {
        node.ingest_changed.notify_one();
    }
}

/// Reviews the definitions of the users whose tags or permissions have changed.
fn apply_changed_rights(node: &Node, new_catalog: &Catalog) {
    let users = new_catalog.users_with_changed_rights();
    if users.is_empty() {
        return;
    }

    for shard in node.shards.all() {
        traces::stop_recording(node, &shard);
    }
    let vhosts: BTreeSet<&Name> = new_catalog
        .links
        .iter()
        .filter(|(_, state)| {
            state
                .creator
                .as_ref()
                .is_some_and(|user| users.contains(&Name::truncated_from(user.as_bytes())))
        })
        .map(|([vhost, ..], _)| vhost)
        .collect();
    for shard in vhosts
        .iter()
        .filter_map(|name| node.shards.get(name.as_bytes()))
    {
        review(node, &shard);
    }
}

/// Applies the current rights of all creators to a virtual host. It does not wait for the disk,
/// because every start and every new leader repeats it.
pub(crate) fn review(node: &Node, shard: &ShardDriver) {
    traces::stop_recording(node, shard);
    suspend_denied_ingest_rules(node, shard);
    stop_denied_captures(node, shard);
}

fn suspend_denied_ingest_rules(node: &Node, shard: &ShardDriver) {
    let vhost = &shard.name;
    let has_rule_creators = node
        .catalog
        .read()
        .creators(vhost, INGEST_RULE)
        .next()
        .is_some();
    if has_rule_creators {
        set_ingest_rules(node, shard);
    }

    for (rule, denial) in rule_checker(node).suspended_rules(vhost) {
        log::warn(
            "an ingest rule is suspended, and stores no messages",
            &[
                ("virtual_host", vhost),
                ("rule", &rule),
                ("why", &denial.to_string()),
            ],
        );
    }
}

fn stop_denied_captures(node: &Node, shard: &ShardDriver) {
    let vhost = &shard.name;
    for (exchange, denial) in denied_captures(node, vhost) {
        let policy = capture_name(&exchange);
        let was_running = shard.with_batch(node, |batch, flush_list| {
            let is_operator_policy = false;
            batch.clear_policy(&policy, is_operator_policy, flush_list)
        });
        if was_running {
            // The exchange captures messages until its settings are recomputed.
            shard.finish_applying_policies(node);
            log::warn(
                "a capture was stopped; its queue keeps its messages",
                &[
                    ("virtual_host", vhost),
                    ("exchange", &exchange),
                    ("why", &denial.to_string()),
                ],
            );
        }
    }
}

/// Applies a change that only adds one permitted rule, without rebuilding the other rules. Returns
/// false, and does nothing, for any other change.
fn try_add_ingest_rule(node: &Node, shard: &ShardDriver, new_catalog: &Catalog) -> bool {
    let Some(([vhost, name], rule)) = new_catalog.ingest_rules.single_addition() else {
        return false;
    };
    let key = [vhost.clone(), Name::from(INGEST_RULE), name.clone()];
    let is_only_change = new_catalog.links.changes().all(|(other, _)| *other == key);
    if !is_only_change || rule.splits() || *vhost != shard.name {
        return false;
    }

    let _guard = RULES_LOCK.lock();
    let owner = Owner::from_creator(&node.users, new_catalog.creator(key));
    if rule_checker(node).check(&owner, vhost, rule).is_err() {
        return false;
    }

    let Some(collection_rules) = group_by_collection(&[rule]).pop() else {
        return false;
    };
    shard.add_ingest_rule(node, collection_rules, rule.backlog_max);
    true
}

pub(crate) fn set_ingest_rules(node: &Node, shard: &ShardDriver) {
    let _guard = RULES_LOCK.lock();
    shard.set_ingest_rules(node, rule_checker(node).effective_rules(&shard.name));
}
