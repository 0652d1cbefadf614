//! A dry run of an import: it makes the same checks, and reports what would change.

use menzil_core::{Definition, Shard};
use menzil_model::{Name, text_of};
use menzil_node::changes::Turn;
use menzil_node::driver::Node;
use serde::Serialize;
use utoipa::ToSchema;

use super::ignored::Ignored;
use super::import::{OBJECTS_AT_ONCE, prepare};
use super::{ImportError, Parsed, Plan};

/// What an import would do. It never deletes anything.
#[derive(Serialize, ToSchema)]
pub(crate) struct ImportPreview {
    /// One entry for each kind of definition in the file.
    kinds: Vec<ImportKind>,
    /// Parts of the file that would have no effect.
    ignored: Vec<Ignored>,
}

#[derive(Default, Serialize, ToSchema)]
struct ImportKind {
    /// A section of the file, such as `users` or `queues`, or `operator_policies`.
    kind: &'static str,
    created: ImportEntries,
    changed: ImportEntries,
    unchanged: ImportEntries,
}

#[derive(Default, Serialize, ToSchema)]
struct ImportEntries {
    count: usize,
    /// The first 20.
    items: Vec<ImportEntry>,
}

#[derive(Serialize, ToSchema)]
struct ImportEntry {
    vhost: Option<String>,
    /// For a permission, the user; for a binding, `SOURCE -> DESTINATION`.
    name: String,
}

/// Whether an entry exists, and whether the import would modify it.
#[derive(Clone, Copy)]
struct Status {
    exists: bool,
    differs: bool,
}

/// Fails as the import would, except for lack of disk space. Blocks the thread.
pub(crate) fn preview(
    node: &Node,
    by: &Name,
    mut parsed: Parsed,
) -> Result<ImportPreview, ImportError> {
    let turn = Turn::take(node, by);
    let imported = prepare(&mut turn.draft(), &mut parsed, |vhost, check| {
        Some(node.shards.get(vhost)?.look(check))
    })?;
    let current = turn.draft();
    let mut preview = ImportPreview {
        kinds: Vec::new(),
        ignored: imported.passed_over,
    };
    for entry in &imported.entries {
        if let Some((vhost, name, exists)) = parsed.access.look_up(entry, &current) {
            let differs = entry.differs;
            preview.add(entry.list, Status { exists, differs }, vhost, || {
                name.to_owned()
            });
        }
    }
    drop(turn);
    for (vhost, plan) in &parsed.plans {
        preview.add_objects(node, vhost, plan);
    }
    Ok(preview)
}

impl ImportPreview {
    fn add_objects(&mut self, node: &Node, vhost: &str, plan: &Plan) {
        let shard = node.shards.get(vhost.as_bytes());
        let all: Vec<_> = plan.definitions.iter().collect();
        for some in all.chunks(OBJECTS_AT_ONCE) {
            let look = |shard: &Shard| some.iter().map(|one| status(shard, *one)).collect();
            let statuses = shard
                .as_ref()
                .map_or_else(|| vec![ABSENT; some.len()], |shard| shard.look(look));
            for (one, status) in some.iter().zip(statuses) {
                let (kind, source, name) = describe(*one);
                self.add(kind, status, Some(vhost), || {
                    let name = text_of(name.as_bytes());
                    match source {
                        Some(source) => format!("{} -> {name}", text_of(source.as_bytes())),
                        None => name,
                    }
                });
            }
        }
    }

    fn add(
        &mut self,
        kind: &'static str,
        status: Status,
        vhost: Option<&str>,
        name: impl FnOnce() -> String,
    ) {
        let Some(found) = self.kinds.iter_mut().find(|one| one.kind == kind) else {
            self.kinds.push(ImportKind {
                kind,
                ..ImportKind::default()
            });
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

/// Only a policy can be modified: an import refuses an exchange or queue that is not equivalent.
fn status(shard: &Shard, definition: Definition<'_>) -> Status {
    let exists = matches!(definition, Definition::Policy(policy) if shard
        .policies()
        .any(|one| one.name == policy.name && one.is_operator == policy.is_operator));
    Status {
        exists,
        differs: !shard.is_defined(definition),
    }
}

/// Its kind, the source if it is a binding, and its name or destination.
fn describe(definition: Definition<'_>) -> (&'static str, Option<&Name>, &Name) {
    match definition {
        Definition::Policy(one) if one.is_operator => ("operator_policies", None, &one.name),
        Definition::Policy(one) => ("policies", None, &one.name),
        Definition::Exchange(one) => ("exchanges", None, &one.exchange),
        Definition::Queue(one) => ("queues", None, &one.queue),
        Definition::ExchangeBinding(one) => ("bindings", Some(&one.source), &one.destination),
        Definition::QueueBinding(one) => ("bindings", Some(&one.exchange), &one.queue),
    }
}

const ABSENT: Status = Status {
    exists: false,
    differs: true,
};
const ITEMS_MAX: usize = 20;
