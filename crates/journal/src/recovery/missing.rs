//! Finds the required files that are missing or unreadable. Changes nothing.
//!
//! The *inventory* is the stored list of required files. A directory written by release 0.1.0 has
//! none, so its missing files are inferred from those that remain. The *catalog* is shard 0, which
//! holds users and permissions.
//!
//! A *run* is the records of one shard in one file. A *cold file* holds the records that compaction
//! has copied out of other files.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{Map, ShardId};

use crate::disk::DiskFile;
use crate::error::OpenError;
use crate::format::names::{CHECKPOINT_RESERVES, FileName};
use crate::index::contents::FileIndex;
use crate::recovery::cold_scan;
use crate::recovery::listing::DirectoryListing;
use crate::recovery::replay::Replay;
use crate::recovery::segment_checks::{describe_file_problem, has_minor_header_damage};
use crate::recovery::walk::FullLogScan;

/// Returns an error message for each missing or unreadable file that prevents the journal from
/// opening.
pub(crate) fn required_file_problems<F: DiskFile>(
    listing: &DirectoryListing<F>,
) -> Result<Vec<String>, OpenError> {
    let mut messages = Vec::new();
    if listing.inventory.is_unreadable() {
        let problems = listing.inventory.problem_descriptions().join(" and ");
        messages.push(format!(
            "{problems}, so it is not known whether other files are missing"
        ));
    }

    let absent = missing_required_files(listing);
    messages.extend(
        absent
            .iter()
            .map(|name| describe_missing_file(listing, *name)),
    );
    for segment_file in listing.used_segments.iter().chain(&listing.unused_segments) {
        let name = FileName::Segment(segment_file.segment.id).to_string();
        let has_batches = segment_file.first_batch > 0;
        let problem = describe_file_problem(segment_file, has_batches)
            .map_err(OpenError::io(name.as_str()))?;
        let is_harmless =
            has_minor_header_damage(segment_file).map_err(OpenError::io(name.as_str()))?;
        if let Some(problem) = problem
            && !is_harmless
        {
            messages.push(format!("{name} {problem}"));
        }
    }

    for segment_file in &listing.cold_files {
        let name = FileName::Cold(segment_file.segment.id);
        let length = segment_file.segment.length;
        if cold_scan::is_unreadable(segment_file) {
            messages.push(format!("{name} cannot be read: its contents are unknown"));
        } else if cold_scan::is_truncated(segment_file) {
            messages.push(format!("{name} is truncated to {length} bytes"));
        }
    }
    Ok(messages)
}

/// Returns a message for each file that is missing or damaged while its second copy is intact.
pub(crate) fn describe_damaged_file_copies<F>(listing: &DirectoryListing<F>) -> Vec<String> {
    let mut messages = Vec::new();
    if !listing.inventory.is_unreadable() {
        messages = listing.inventory.problem_descriptions();
    }
    for name in &listing.checkpoints.bad_copies {
        if listing.has_file(*name) {
            messages.push(format!("{name} is damaged"));
        } else if listing.is_in_inventory(*name) {
            messages.push(format!("{name} is missing"));
        }
    }
    messages
}

/// Returns warnings about problems that do not prevent a start.
pub(crate) fn recovery_warnings<F>(
    listing: &DirectoryListing<F>,
    log_scan: &FullLogScan,
) -> Vec<String> {
    let mut messages: Vec<String> = describe_damaged_file_copies(listing)
        .into_iter()
        .map(|problem| format!("{problem}; the other copy was used"))
        .collect();
    let has_catalog = log_scan
        .last_record_indexes()
        .contains_key(&ShardId::CATALOG);
    let has_inventory = listing.inventory.required_files().is_some();
    let may_have_lost_catalog = !has_catalog && !log_scan.is_log_complete();
    if !has_inventory && may_have_lost_catalog {
        messages.push(
            "the data directory has no inventory and no checkpoint-0-*; if users or \
             permissions were ever changed on this node, that file is lost and guest is enabled \
             again: check `menzil ctl list_users`"
                .to_owned(),
        );
    }
    messages
}

/// Replaces an error about a gap in the log with one that names the missing file, if its sidecar
/// (index file) still exists.
pub(crate) fn identify_missing_file<F>(
    listing: &DirectoryListing<F>,
    error: OpenError,
) -> OpenError {
    if let OpenError::Incomplete { shard, first, .. } = error
        && let Some(name) = listing.missing_file_that_held_record(shard, first)
    {
        let problems = vec![describe_missing_file(listing, name)];
        return OpenError::Files { problems };
    }
    error
}

/// Returns the files in the inventory that are absent and that no other file replaces.
pub(crate) fn missing_required_files<F>(listing: &DirectoryListing<F>) -> Vec<FileName> {
    let current = listing.checkpoints.newest_index_by_shard();
    let is_replaced = |name: &FileName| {
        let Some((shard, index)) = name.checkpoint_position() else {
            return false;
        };
        let has_intact_checkpoint = current.get(&shard).is_some_and(|newest| index <= *newest);
        // The scan of the log decides whether its records can replace a damaged checkpoint.
        has_intact_checkpoint || listing.checkpoints.damaged.contains(&(shard, index))
    };
    listing
        .inventory
        .required_files()
        .into_iter()
        .flatten()
        .filter(|name| !listing.has_file(**name) && !is_replaced(name))
        .copied()
        .collect()
}

/// Returns a message that names the missing file and, if known, what it held.
pub(crate) fn describe_missing_file<F>(listing: &DirectoryListing<F>, name: FileName) -> String {
    if let Some((shard, _)) = name.checkpoint_position() {
        return format!("{name} is missing ({})", describe_shard_state(shard));
    }
    // The index file of a missing data file may remain, and then says which records it held.
    let Some(contents) = listing.orphaned_sidecars.get(&name) else {
        return format!("{name} is missing");
    };
    let runs: Vec<String> = contents
        .shards
        .iter()
        .map(|(shard, run)| format!("{shard}:{} to {shard}:{}", run.first, run.last))
        .collect();
    format!("{name} is missing (records {})", runs.join(", "))
}

/// As [`required_file_problems`], for a directory without an inventory: infers the missing files
/// from the replayed state.
pub(crate) fn infer_missing_files<F>(
    listing: &DirectoryListing<F>,
    log_scan: &FullLogScan,
    cold_indexes: &[&FileIndex],
    replay: &dyn Replay,
) -> Vec<String> {
    if listing.inventory.required_files().is_some() {
        return Vec::new();
    }
    let mut shards = shards_without_checkpoint(log_scan, cold_indexes);
    if !log_scan.is_log_complete() {
        for shard in replay.missing_shards() {
            shards.entry(shard).or_default();
        }
    }

    let describe = |shard: &ShardId| {
        format!(
            "checkpoint-{shard}-* is missing ({})",
            describe_shard_state(*shard)
        )
    };
    let mut messages: Vec<String> = shards.keys().map(describe).collect();
    if messages.is_empty()
        && let Some(shard) = infer_missing_user_catalog(listing, log_scan)
    {
        let problem = describe(&shard);
        messages.push(format!(
            "{problem}, or else the checkpoint of a second virtual host"
        ));
    }
    messages.extend(describe_missing_records(
        listing,
        log_scan,
        cold_indexes,
        replay,
    ));
    messages
}

/// Returns the shards whose checkpoint must be missing, each with its last record index. A record
/// is copied to a cold file only after a checkpoint covers it. If a cold file has a record beyond a
/// shard's recovered state, a checkpoint is therefore missing.
pub(crate) fn shards_without_checkpoint(
    log_scan: &FullLogScan,
    cold_indexes: &[&FileIndex],
) -> BTreeMap<ShardId, u64> {
    let last_indexes = log_scan.last_record_indexes();
    let mut shards: BTreeMap<ShardId, u64> = BTreeMap::new();
    for (shard, run) in cold_indexes.iter().flat_map(|contents| &contents.shards) {
        if last_indexes.get(shard).is_none_or(|last| *last < run.last) {
            let last = shards.entry(*shard).or_default();
            *last = run.last.max(*last);
        }
    }
    shards
}

/// Infers that the checkpoint of the catalog (users and permissions) is lost, which would enable
/// the default user `guest` again. The file `checkpoint-reserve-3` is only created once there are
/// two shards, so if only one is left, the other is assumed to be the catalog.
pub(crate) fn infer_missing_user_catalog<F>(
    listing: &DirectoryListing<F>,
    log_scan: &FullLogScan,
) -> Option<ShardId> {
    let [.., third_reserve_file] = CHECKPOINT_RESERVES;
    let mut shards = log_scan.last_record_indexes();
    shards.retain(|_, last| *last > 0);
    let lacks_a_shard = shards.len() == 1
        && listing.names.contains(third_reserve_file)
        && !log_scan.is_log_complete();
    (lacks_a_shard && !shards.contains_key(&ShardId::CATALOG)).then_some(ShardId::CATALOG)
}

/// Returns a message for each missing file that held the only copy of records that the state needs.
/// Records that a repair dropped from a segment do not count.
fn describe_missing_records<F>(
    listing: &DirectoryListing<F>,
    log_scan: &FullLogScan,
    cold_indexes: &[&FileIndex],
    replay: &dyn Replay,
) -> Vec<String> {
    // For each shard, the first and the last index of its records in each segment.
    let mut log: Map<ShardId, BTreeMap<u64, u64>> = Map::default();
    for (shard, run) in log_scan
        .contents
        .iter()
        .flat_map(|contents| &contents.shards)
    {
        log.entry(*shard).or_default().insert(run.first, run.last);
    }

    let mut known_files = BTreeSet::new();
    let mut unknown_files = BTreeMap::new();
    replay.needed_records(&mut |shard, first, count| {
        for index in first..first.saturating_add(count) {
            let preceding_run = log
                .get(&shard)
                .and_then(|runs| runs.range(..=index).next_back());
            let preceding_run_end = preceding_run.map_or(0, |(_, last)| *last);
            let has_record = |contents: &&FileIndex| {
                let run = contents.shards.get(&shard);
                run.is_some_and(|run| run.ordinal_in_file(index).is_some())
            };
            if index <= preceding_run_end || cold_indexes.iter().any(has_record) {
                continue;
            }
            if let Some(name) = listing.missing_file_that_held_record(shard, index) {
                known_files.insert(name);
            } else {
                // Report only the first missing record of each gap between segments.
                unknown_files
                    .entry((shard, preceding_run_end))
                    .or_insert(index);
            }
        }
    });

    let mut messages = Vec::new();
    for name in known_files {
        messages.push(describe_missing_file(listing, name));
    }
    for ((shard, _), index) in unknown_files {
        messages.push(format!(
            "a segment-* or cold-* file is missing (queues need record {shard}:{index})"
        ));
    }
    messages
}

fn describe_shard_state(shard: ShardId) -> &'static str {
    if shard == ShardId::CATALOG {
        "users, permissions and parameters"
    } else {
        "the state of a virtual host"
    }
}
