//! A dry run of an import: it makes the same checks, and reports what would change.
//!
//! A *plan* lists the objects that the import declares in one virtual host.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. A
//! *draft* is an uncommitted copy of the catalog.

use menzil_core::{Definition, Shard};
use menzil_model::{Name, text_of};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::changes::CatalogLock;
use serde::{Deserialize, Serialize};

use super::ignored::Ignored;
use super::import::{OBJECTS_PER_BATCH, prepare_on_node};
use super::{ImportError, ParsedDefinitions, Plan, leaders};

/// What an import would do. It never deletes anything.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ImportPreview {
    /// One entry for each kind of definition in the file.
    kinds: Vec<ImportKind>,
    /// Parts of the file that would have no effect.
    ignored: Vec<Ignored>,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ImportKind {
    /// A section of the file, such as `users` or `queues`, or `operator_policies`.
    kind: &'static str,
    created: ImportEntries,
    changed: ImportEntries,
    unchanged: ImportEntries,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ImportEntries {
    count: usize,
    /// The first 20 entries.
    items: Vec<ImportEntry>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ImportEntry {
    vhost: Option<String>,
    /// For a permission, the user; for a binding, `SOURCE -> DESTINATION`.
    name: String,
}

/// Whether an entry exists, and whether the import would modify it.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct Status {
    exists: bool,
    differs: bool,
}

/// Reports what an import would change. It fails where the import would, except that disk space is
/// not checked. Blocks the thread.
pub(crate) fn preview(
    node: &Node,
    user_name: &Name,
    mut parsed: ParsedDefinitions,
) -> Result<ImportPreview, ImportError> {
    let lock = CatalogLock::acquire(node, user_name);
    lock.check_cluster_lock()?;
    // The import is applied to a draft of the catalog that is then discarded. A second, unchanged
    // draft shows which entries exist now.
    let imported = prepare_on_node(node, &mut lock.draft(), &mut parsed)?;
    let current = lock.draft();
    let mut preview = ImportPreview {
        kinds: Vec::new(),
        ignored: imported.passed_over,
    };
    for entry in &imported.entries {
        if let Some(found) = parsed.catalog_sections.look_up(entry, &current) {
            let status = Status {
                exists: found.exists,
                differs: entry.is_changed,
            };
            preview.add(entry.section, status, found.vhost, || found.name.to_owned());
        }
    }
    drop(lock);
    for (vhost, plan) in &parsed.plans {
        preview.add_objects(vhost, plan, &compare_with_vhost(node, vhost, plan)?);
    }
    Ok(preview)
}

/// Refuses definitions that would create or change an operator policy.
pub(super) fn check_operator_policies_kept(
    node: &Node,
    parsed: &ParsedDefinitions,
) -> Result<(), ImportError> {
    for (vhost, plan) in &parsed.plans {
        let policies = &plan.definitions.policies;
        if !policies.iter().any(|policy| policy.is_operator) {
            continue;
        }
        let statuses = compare_with_vhost(node, vhost, plan)?;
        // Policies come first in a plan, so a policy's index is also its index in `statuses`.
        for (index, policy) in policies.iter().enumerate() {
            if policy.is_operator && statuses.get(index).unwrap_or(&ABSENT).differs {
                let reason = "the server's setting disabled_features lists operator_policy_changes: \
                            remove the entry, or import the file through the control socket";
                return Err(plan.error_at(index, reason.to_owned()));
            }
        }
    }
    Ok(())
}

/// Compares the plan with its virtual host. The result is empty if that does not exist yet.
fn compare_with_vhost(node: &Node, vhost: &str, plan: &Plan) -> Result<Vec<Status>, ImportError> {
    let found = if node.cluster.is_some() {
        leaders::statuses(node, vhost, plan)?
    } else {
        node.shards
            .get(vhost.as_bytes())
            .map(|shard| statuses(&shard, plan))
    };
    Ok(found.unwrap_or_default())
}

impl ImportPreview {
    /// Adds the objects of one virtual host. `statuses` has one element for each object, or is
    /// empty if the virtual host does not exist yet.
    fn add_objects(&mut self, vhost: &str, plan: &Plan, statuses: &[Status]) {
        for (index, definition) in plan.definitions.iter().enumerate() {
            let (kind, source, name) = describe(definition);
            let status = statuses.get(index).copied().unwrap_or(ABSENT);
            self.add(kind, status, Some(vhost), || {
                let name = text_of(name.as_bytes());
                match source {
                    Some(source) => format!("{} -> {name}", text_of(source.as_bytes())),
                    None => name,
                }
            });
        }
    }

    fn add(
        &mut self,
        kind: &'static str,
        status: Status,
        vhost: Option<&str>,
        name: impl FnOnce() -> String,
    ) {
        let Some(found) = self.kinds.iter_mut().find(|entry| entry.kind == kind) else {
            self.kinds.push(ImportKind {
                kind,
                ..ImportKind::default()
            });
            // The kind is now in the list, so this call recurses only once.
            return self.add(kind, status, vhost, name);
        };
        let entries = match (status.differs, status.exists) {
            (true, false) => &mut found.created,
            (true, true) => &mut found.changed,
            (false, _) => &mut found.unchanged,
        };
        entries.count += 1;
        if entries.items.len() < ITEMS_MAX {
            entries.items.push(ImportEntry {
                vhost: vhost.map(str::to_owned),
                name: name(),
            });
        }
    }
}

/// Returns the status of each definition of the plan, in order.
pub(super) fn statuses(shard: &ShardDriver, plan: &Plan) -> Vec<Status> {
    let definitions: Vec<_> = plan.definitions.iter().collect();
    let mut found = Vec::new();
    for chunk in definitions.chunks(OBJECTS_PER_BATCH) {
        shard.inspect(|shard| {
            found.extend(
                chunk
                    .iter()
                    .map(|definition| compare_definition(shard, *definition)),
            );
        });
    }
    found
}

/// Compares a definition with the shard. `exists` only distinguishes a change from a creation, so
/// it is set only for policies: an import cannot change any other object.
fn compare_definition(shard: &Shard, definition: Definition<'_>) -> Status {
    let exists = if let Definition::Policy(policy) = definition {
        shard.policies().any(|existing| {
            existing.name == policy.name && existing.is_operator == policy.is_operator
        })
    } else {
        false
    };
    Status {
        exists,
        differs: !shard.is_defined(definition),
    }
}

/// Returns a definition's kind, its source if it is a binding, and its name or destination.
fn describe(definition: Definition<'_>) -> (&'static str, Option<&Name>, &Name) {
    match definition {
        Definition::Policy(policy) if policy.is_operator => {
            ("operator_policies", None, &policy.name)
        }
        Definition::Policy(policy) => ("policies", None, &policy.name),
        Definition::Exchange(declare) => ("exchanges", None, &declare.exchange),
        Definition::Queue(declare) => ("queues", None, &declare.queue),
        Definition::ExchangeBinding(bind) => ("bindings", Some(&bind.source), &bind.destination),
        Definition::QueueBinding(bind) => ("bindings", Some(&bind.exchange), &bind.queue),
    }
}

const ABSENT: Status = Status {
    exists: false,
    differs: true,
};
const ITEMS_MAX: usize = 20;
