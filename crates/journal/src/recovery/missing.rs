//! Finds the required files that are missing or unreadable. Changes nothing.
//!
//! The inventory says which files are required. A directory written by 0.1.0 has none, so there
//! the answer is inferred from the files that remain.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{Map, ShardId};

use crate::disk::DiskFile;
use crate::error::OpenError;
use crate::format::names::{CHECKPOINT_RESERVES, FileName};
use crate::index::contents::Contents;
use crate::recovery::cold_scan;
use crate::recovery::listing::Listing;
use crate::recovery::replay::Replay;
use crate::recovery::segment_checks::{file_problem, has_minor_header_damage};
use crate::recovery::walk::Walk;

/// Returns an error message for each missing or unreadable file that prevents the journal from
/// opening.
pub(crate) fn required<F: DiskFile>(listing: &Listing<F>) -> Result<Vec<String>, OpenError> {
    let mut lines = Vec::new();
    if listing.inventory.is_lost() {
        let problems = listing.inventory.problems().join(" and ");
        lines.push(format!(
            "{problems}, so it is not known whether other files are missing"
        ));
    }
    let absent = absent(listing);
    lines.extend(absent.iter().map(|name| describe(listing, *name)));
    for segment_file in listing.used.iter().chain(&listing.unused) {
        let name = FileName::Segment(segment_file.segment.id).to_string();
        let check = || {
            let what = file_problem(segment_file, segment_file.number > 0)?;
            let is_harmless = has_minor_header_damage(segment_file)?;
            Ok(what.filter(|_| !is_harmless))
        };
        let what = check().map_err(OpenError::io(name.as_str()))?;
        lines.extend(what.map(|what| format!("{name} {what}")));
    }
    for segment_file in &listing.cold {
        let (name, length) = (
            FileName::Cold(segment_file.segment.id),
            segment_file.segment.length,
        );
        if cold_scan::is_unreadable(segment_file) {
            lines.push(format!("{name} cannot be read: its contents are unknown"));
        } else if cold_scan::is_truncated(segment_file) {
            lines.push(format!("{name} is truncated to {length} bytes"));
        }
    }
    Ok(lines)
}

/// Returns a message for each file that is missing or damaged while its second copy is intact.
pub(crate) fn replaceable<F>(listing: &Listing<F>) -> Vec<String> {
    let mut lines = Vec::new();
    if !listing.inventory.is_lost() {
        lines = listing.inventory.problems();
    }
    for name in &listing.checkpoints.bad_copies {
        if listing.has(*name) {
            lines.push(format!("{name} is damaged"));
        } else if listing.is_listed(*name) {
            lines.push(format!("{name} is missing"));
        }
    }
    lines
}

/// Returns warnings about problems that do not prevent a start.
pub(crate) fn warnings<F>(listing: &Listing<F>, walk: &Walk) -> Vec<String> {
    let line = |problem| format!("{problem}; the other copy was used");
    let mut lines: Vec<String> = replaceable(listing).into_iter().map(line).collect();
    let has_catalog = walk.last_indexes().contains_key(&ShardId::CATALOG);
    if listing.inventory.listed().is_none() && !has_catalog && !walk.has_whole_log() {
        lines.push(
            "the data directory has no inventory and no checkpoint-0-*; if users or \
             permissions were ever changed on this node, that file is lost and guest is enabled \
             again: check `menzil ctl list_users`"
                .to_owned(),
        );
    }
    lines
}

/// Replaces an error about a gap in the log with one that names the missing file, if its sidecar
/// (index file) still exists.
pub(crate) fn identify_missing_file<F>(listing: &Listing<F>, error: OpenError) -> OpenError {
    if let OpenError::Incomplete { shard, first, .. } = error
        && let Some(name) = listing.orphan_with(shard, first)
    {
        let problems = vec![describe(listing, name)];
        return OpenError::Files { problems };
    }
    error
}

/// Returns the files in the inventory that are absent and that no other file replaces.
pub(crate) fn absent<F>(listing: &Listing<F>) -> Vec<FileName> {
    let current = listing.checkpoints.indexes();
    let is_replaced = |name: &FileName| {
        name.checkpoint().is_some_and(|(shard, index)| {
            current.get(&shard).is_some_and(|newest| index <= *newest)
                // The log walk determines whether the log can replace a damaged checkpoint.
                || listing.checkpoints.damaged.contains(&(shard, index))
        })
    };
    let listed = listing.inventory.listed().into_iter().flatten();
    let absent = listed.filter(|name| !listing.has(**name) && !is_replaced(name));
    absent.copied().collect()
}

/// Returns a message that names the missing file and, if known, what it held.
pub(crate) fn describe<F>(listing: &Listing<F>, name: FileName) -> String {
    if let Some((shard, _)) = name.checkpoint() {
        return format!("{name} is missing ({})", state_of(shard));
    }
    let Some(contents) = listing.orphans.get(&name) else {
        return format!("{name} is missing");
    };
    let runs = contents.runs.iter();
    let runs: Vec<String> = runs
        .map(|(shard, run)| format!("{shard}:{} to {shard}:{}", run.first, run.last))
        .collect();
    format!("{name} is missing (records {})", runs.join(", "))
}

/// As [`required`], for a directory without an inventory: infers the missing files from the
/// replayed state.
pub(crate) fn inferred<F>(
    listing: &Listing<F>,
    walk: &Walk,
    cold: &[&Contents],
    replay: &dyn Replay,
) -> Vec<String> {
    if listing.inventory.listed().is_some() {
        return Vec::new();
    }
    let mut shards = shards_without_checkpoint(walk, cold);
    if !walk.has_whole_log() {
        for shard in replay.missing_shards() {
            shards.entry(shard).or_default();
        }
    }
    let line = |shard: &ShardId| format!("checkpoint-{shard}-* is missing ({})", state_of(*shard));
    let mut lines: Vec<String> = shards.keys().map(line).collect();
    if lines.is_empty() {
        lines.extend(inferred_missing_catalog(listing, walk).map(|shard| {
            let line = line(&shard);
            format!("{line}, or else the checkpoint of a second virtual host")
        }));
    }
    lines.extend(absent_records(listing, walk, cold, replay));
    lines
}

/// Returns the shards whose checkpoint must be missing, each with its last record index. These have
/// records in cold (compacted) files beyond their checkpoint and log, although a record is only
/// copied there once a checkpoint covers it.
pub(crate) fn shards_without_checkpoint(walk: &Walk, cold: &[&Contents]) -> BTreeMap<ShardId, u64> {
    let known = walk.last_indexes();
    let mut shards: BTreeMap<ShardId, u64> = BTreeMap::new();
    for (shard, run) in cold.iter().flat_map(|contents| &contents.runs) {
        if known.get(shard).is_none_or(|last| *last < run.last) {
            let last = shards.entry(*shard).or_default();
            *last = run.last.max(*last);
        }
    }
    shards
}

/// Infers that the checkpoint of the catalog (users and permissions) is lost, which would enable
/// `guest` again. The file `checkpoint-reserve-3` is only created once there are two shards, so if
/// only one is left, the other is assumed to be the catalog.
pub(crate) fn inferred_missing_catalog<F>(listing: &Listing<F>, walk: &Walk) -> Option<ShardId> {
    let [.., third] = CHECKPOINT_RESERVES;
    let mut shards = walk.last_indexes();
    shards.retain(|_, last| *last > 0);
    let is_short = shards.len() == 1 && listing.names.contains(third) && !walk.has_whole_log();
    (is_short && !shards.contains_key(&ShardId::CATALOG)).then_some(ShardId::CATALOG)
}

/// Returns a message for each missing file that held the only copy of records that the state needs.
/// Records that a repair dropped from a segment do not count.
fn absent_records<F>(
    listing: &Listing<F>,
    walk: &Walk,
    cold: &[&Contents],
    replay: &dyn Replay,
) -> Vec<String> {
    let mut log: Map<ShardId, BTreeMap<u64, u64>> = Map::default();
    for (shard, run) in walk.contents.iter().flat_map(|contents| &contents.runs) {
        log.entry(*shard).or_default().insert(run.first, run.last);
    }
    let (mut named, mut unnamed) = (BTreeSet::new(), BTreeMap::new());
    replay.needed_records(&mut |shard, first, count| {
        for index in first..first.saturating_add(count) {
            let before = log
                .get(&shard)
                .and_then(|runs| runs.range(..=index).next_back());
            let end = before.map_or(0, |(_, last)| *last);
            let has = |contents: &&Contents| {
                let run = contents.runs.get(&shard);
                run.is_some_and(|run| run.rank(index).is_some())
            };
            if index <= end || cold.iter().any(has) {
                continue;
            }
            if let Some(name) = listing.orphan_with(shard, index) {
                named.insert(name);
            } else {
                // Report only the first missing record of each gap between segments.
                unnamed.entry((shard, end)).or_insert(index);
            }
        }
    });
    let unnamed = unnamed.into_iter().map(|((shard, _), index)| {
        format!("a segment-* or cold-* file is missing (queues need record {shard}:{index})")
    });
    let named = named.into_iter().map(|name| describe(listing, name));
    named.chain(unnamed).collect()
}

fn state_of(shard: ShardId) -> &'static str {
    if shard == ShardId::CATALOG {
        "users, permissions and parameters"
    } else {
        "the state of a virtual host"
    }
}
