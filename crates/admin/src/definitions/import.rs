//! Imports definitions as one transaction. The *catalog* holds the users, virtual hosts and
//! parameters, and a *draft* is an uncommitted copy of it. A *plan* lists the objects to declare in
//! one virtual host: its policies, exchanges, queues and bindings.
//!
//! Everything is checked first, and disk space is reserved. One commit then stores the changes to
//! the catalog together with the objects that remain to be declared. The objects are declared in
//! batches, so that no shard is locked for long. After a crash, the next start declares the rest
//! before any client can connect. In a cluster, each virtual host's leader checks and declares its
//! objects, and the catalog's leader finishes an interrupted import.

use menzil_base::log;
use menzil_core::{Definition, Refusal, Shard, ShardSettings};
use menzil_model::Name;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::{FlushList, ShardDriver};
use menzil_node::metadata::catalog::audit::{Actor, Record};
use menzil_node::metadata::changes::{CatalogDraft, CatalogLock, unknown_vhost_text};
use menzil_node::storage::null_log::{NullLog, new_shard};
use serde::Serialize;

use super::access::CatalogEntry;
use super::ignored::Ignored;
use super::space::DiskReservation;
use super::{
    ImportError, ParsedDefinitions, Plan, leaders, parse, refusal_text, wait_until_applied,
};

/// What an import did.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Imported {
    /// The number of entries that were created or changed.
    pub(super) new: u64,
    /// The number of entries that already existed.
    pub(super) kept: u64,
    /// The entries that were ignored.
    pub(super) passed_over: Vec<Ignored>,
    /// The file's catalog entries, each with whether it changed anything. A preview lists them.
    #[serde(skip)]
    pub(super) entries: Vec<CatalogEntry>,
}

impl Imported {
    /// Returns the number of entries that have been imported so far.
    fn done_count(&self) -> u64 {
        self.new + self.kept
    }
}

/// A callback that receives the number of finished objects and the total.
pub(crate) type ProgressCallback<'a> = &'a mut dyn FnMut(u64, u64);

/// Imports definitions. Blocks the thread until they are on disk and policies apply to every
/// object.
pub(crate) fn import(
    node: &Node,
    actor: &Actor,
    mut parsed: ParsedDefinitions,
    progress: ProgressCallback<'_>,
) -> Result<Imported, ImportError> {
    let lock = CatalogLock::acquire(node, actor);
    lock.check_cluster_lock()?;
    // The catalog stores only one unfinished import, which this one would overwrite.
    finish_interrupted(node, &lock).map_err(|error| {
        ImportError::temporary(format!("an interrupted import must finish first: {error}"))
    })?;

    let mut draft = lock.draft();
    let mut imported = prepare_on_node(node, &mut draft, &mut parsed)?;
    let _reservation = reserve_disk_space(node, &parsed)?;
    if let Some(objects) = parsed.objects_json.take() {
        // This table has at most one row, so its key is empty.
        draft.catalog.pending_import.set([], objects);
    }
    if let Some(record) = audit_record(actor, &parsed, &imported) {
        lock.add_audit_record(&mut draft, record);
    }
    lock.commit(draft)?;

    for Ignored { what, count, why } in &imported.passed_over {
        log::info(
            "ignored entries in definitions",
            &[("what", what), ("count", count), ("why", why)],
        );
    }
    declare_all(node, &lock, &parsed, &mut imported, progress)?;
    Ok(imported)
}

/// Builds the audit record of the import as a whole. Each change to the catalog gets its own record
/// when it is committed.
fn audit_record(actor: &Actor, parsed: &ParsedDefinitions, imported: &Imported) -> Option<Record> {
    let vhosts: Vec<&str> = parsed.plans.keys().map(String::as_str).collect();
    let only_vhost = match vhosts.as_slice() {
        [vhost] => Some(vhost.as_bytes()),
        _ => None,
    };
    let mut record = actor.new_record("definitions.imported", only_vhost, b"")?;
    record.add_detail("objects", object_count(parsed) + imported.done_count());
    if vhosts.len() > 1 {
        record.add_detail("vhosts", vhosts.join(", "));
    }
    Some(record)
}

fn object_count(parsed: &ParsedDefinitions) -> u64 {
    parsed
        .plans
        .values()
        .map(|plan| plan.definitions.iter().count() as u64)
        .sum()
}

pub(super) type CheckResult = Result<(), ImportError>;

/// Declares what is left of an import that a crash or a shutdown interrupted.
pub(super) fn finish_interrupted(node: &Node, lock: &CatalogLock<'_>) -> CheckResult {
    let catalog = node.catalog.read();
    let Some((_, objects)) = catalog.pending_import.iter().next() else {
        return Ok(());
    };
    log::info("finishing an interrupted definitions import", &[]);
    let mut parsed = parse(objects.as_bytes(), None)?;
    for (vhost, plan) in &mut parsed.plans {
        plan.apply_options(catalog.vhost(vhost.as_bytes()).options());
    }
    leaders::split_by_vhost(node, &mut parsed)?;
    // The catalog already stores this JSON, so the reservation need not include it.
    parsed.objects_json = None;
    let _reservation = reserve_disk_space(node, &parsed)?;
    declare_all(
        node,
        lock,
        &parsed,
        &mut Imported::default(),
        // No client waits for progress reports.
        &mut |_, _| (),
    )
}

/// Reserves disk space on a single node. In a cluster, each leader reserves its own.
fn reserve_disk_space<'a>(
    node: &'a Node,
    parsed: &ParsedDefinitions,
) -> Result<Option<DiskReservation<'a>>, ImportError> {
    if node.cluster.is_some() {
        return Ok(None);
    }
    DiskReservation::reserve(node, parsed)
}

/// Runs [`prepare`] against the virtual hosts of a running node.
pub(super) fn prepare_on_node(
    node: &Node,
    draft: &mut CatalogDraft<'_>,
    parsed: &mut ParsedDefinitions,
) -> Result<Imported, ImportError> {
    leaders::split_by_vhost(node, parsed)?;
    let imported = prepare(draft, parsed, |vhost, plan| {
        if node.cluster.is_some() {
            return leaders::check(node, vhost, plan);
        }
        let shard = node.shards.get(vhost.as_bytes())?;
        Some(shard.inspect(|shard| check(shard, vhost, plan)))
    })?;
    if parsed.keeps_operator_policies {
        super::preview::check_operator_policies_kept(node, parsed)?;
    }
    Ok(imported)
}

/// Adds the catalog entries to the draft, and checks each plan. `check_in_shard` checks a plan
/// against an existing virtual host. If it returns `None`, the plan is checked against an empty
/// shard.
pub(super) fn prepare(
    draft: &mut CatalogDraft<'_>,
    parsed: &mut ParsedDefinitions,
    check_in_shard: impl Fn(&str, &Plan) -> Option<CheckResult>,
) -> Result<Imported, ImportError> {
    let changes = parsed.catalog_sections.add_to_draft(draft)?;
    let mut settings = ShardSettings::default();
    settings
        .rules
        .disabled_features
        .clone_from(&draft.settings.disabled_features);
    let empty_shard = new_shard(settings, &Name::from("new"), &mut NullLog::default());
    for (vhost, plan) in &mut parsed.plans {
        if !draft.vhosts.contains(vhost.as_bytes()) {
            // The error is attributed to the first object that names the virtual host.
            return Err(plan.error_at(0, unknown_vhost_text(vhost)));
        }
        if let Some((index, error)) = plan
            .definitions
            .find_unsupported(draft.catalog.feature_level())
        {
            return Err(plan.error_at(index, error.to_string()));
        }
        let mut vhost_options = draft.catalog.vhost(vhost.as_bytes()).options();
        if parsed.catalog_sections.has_queue_limit(vhost) {
            // The file's own limit is not applied to the file's queues, because the exporting
            // broker may have declared them before the limit was set.
            vhost_options.queues_max = None;
        }
        plan.apply_options(vhost_options);
        check_in_shard(vhost, plan).unwrap_or_else(|| check(&empty_shard, vhost, plan))?;
    }
    Ok(Imported {
        new: changes.changed_count,
        kept: changes.existing_count,
        passed_over: [changes.ignored_entries, parsed.ignored_entries.clone()].concat(),
        entries: changes.entries,
    })
}

pub(super) fn check(shard: &Shard, vhost: &str, plan: &Plan) -> CheckResult {
    match first_refusal(shard, vhost, plan) {
        Some((index, text)) => Err(plan.error_at(index, text)),
        None => Ok(()),
    }
}

/// Returns the index of the first definition that the shard would refuse, and the reason.
pub(super) fn first_refusal(shard: &Shard, vhost: &str, plan: &Plan) -> Option<(usize, String)> {
    let checked = shard
        .check_definitions(&plan.definitions)
        .and_then(|()| shard.check_queue_count(&plan.definitions, plan.vhost_options));
    let Err(refused) = checked else {
        return plan.find_conflicting_rule(shard);
    };
    let (index, refusal) = *refused;
    let mut text = refusal_text(&refusal, vhost);
    if matches!(refusal, Refusal::Inequivalent { .. }) {
        text.push_str("; delete it first, or change the file to match it");
    }
    Some((index, text))
}

/// Declares the objects of all virtual hosts, then removes the unfinished import from the catalog.
fn declare_all(
    node: &Node,
    lock: &CatalogLock<'_>,
    parsed: &ParsedDefinitions,
    imported: &mut Imported,
    progress: ProgressCallback<'_>,
) -> CheckResult {
    let total = imported.done_count() + object_count(parsed);
    let mut last_reported = 0;
    let mut report_progress = |done: u64| {
        if done >= last_reported + PROGRESS_STEP {
            last_reported = done;
            log::info(
                "importing definitions",
                &[("done", &done), ("total", &total)],
            );
            progress(done, total);
        }
    };
    if node.cluster.is_some() {
        for (vhost, plan) in &parsed.plans {
            leaders::declare(node, vhost, plan, imported)?;
            report_progress(imported.done_count());
        }
    } else {
        declare_locally(node, parsed, imported, &mut report_progress)?;
    }

    clear_pending_import(lock);
    log::info(
        "definitions imported",
        &[("new", &imported.new), ("kept", &imported.kept)],
    );
    Ok(())
}

fn clear_pending_import(lock: &CatalogLock<'_>) {
    let mut draft = lock.draft();
    draft.catalog.pending_import.remove_where(|_| true);
    if let Err(reason) = lock.commit(draft) {
        // Everything is declared, so the import has succeeded.
        log::warn(
            "cannot mark the definitions import as finished; the next start or import repeats it",
            &[("why", &reason.to_string())],
        );
    }
}

/// Declares the objects on a server that is not in a cluster, and waits until they are on disk.
fn declare_locally(
    node: &Node,
    parsed: &ParsedDefinitions,
    imported: &mut Imported,
    report_progress: &mut dyn FnMut(u64),
) -> CheckResult {
    let plans = parsed
        .plans
        .iter()
        .filter_map(|(vhost, plan)| Some((node.shards.get(vhost.as_bytes())?, plan)));
    for (shard, plan) in plans.clone() {
        declare(node, &shard, plan, imported, report_progress)?;
    }
    for (shard, _) in plans {
        wait_until_applied(node, &shard)?;
    }
    Ok(())
}

pub(super) fn declare(
    node: &Node,
    shard: &ShardDriver,
    plan: &Plan,
    imported: &mut Imported,
    report_progress: &mut dyn FnMut(u64),
) -> CheckResult {
    let definitions: Vec<Definition<'_>> = plan.definitions.iter().collect();
    for chunk in definitions.chunks(OBJECTS_PER_BATCH) {
        if *node.stopping.borrow() {
            let reason = "the server is shutting down; the import will finish at the next start";
            return Err(ImportError::temporary(reason.to_owned()));
        }
        let mut flush_list = FlushList::new();
        let mut batch = shard.batch(node);
        let results: Vec<_> = chunk
            .iter()
            .map(|definition| batch.apply_definition(*definition, &mut flush_list))
            .collect();
        batch.yield_lock();
        node.flush(&mut flush_list);
        for result in results {
            match result {
                Ok(is_new) if is_new => imported.new += 1,
                Ok(_) => imported.kept += 1,
                Err(_) => {
                    super::ignored::add(&mut imported.passed_over, Ignored::dependency_deleted());
                }
            }
        }
        report_progress(imported.done_count());
        // Waiting for the disk limits the memory that unwritten records use.
        if node.journal.pending_bytes() >= node.settings.journal_pending_bytes_max.0 {
            node.log.sync_blocking(&shard.commit_progress)?;
        }
    }
    Ok(())
}

/// The number of objects that are handled under one lock of the shard.
pub(super) const OBJECTS_PER_BATCH: usize = 200;
/// The number of imported entries between two progress reports.
const PROGRESS_STEP: u64 = 10_000;
