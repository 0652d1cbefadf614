//! Deletes a writer's objects that no restore within the retention period needs.
//!
//! A *writer* is the backup of one data directory. A *base* is a full copy, which consists of
//! data blocks and a manifest that lists them. *Log objects* hold the later changes.
//!
//! The newest base from before the retention period is kept, with everything after it, because a
//! restore to the start of that period needs it. Invariant: nothing is deleted unless that base is
//! complete, and a manifest is deleted before its blocks.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::archive::Archive;
use crate::error::Error;
use crate::format::Manifest;
use crate::names::{BaseName, LogPosition, block_key};

/// The maximum number of log object keys that are listed before the objects are deleted.
const PAGE_KEYS_MAX: usize = 10_000;

/// Returns how many of a writer's bases have expired. `bases` must be sorted oldest first. The
/// newest base at or before `cutoff_ms` is still needed, so it is not counted.
pub(crate) fn count_expired_bases(bases: &[BaseName], cutoff_ms: u64) -> usize {
    bases
        .iter()
        .take_while(|base| base.time_ms <= cutoff_ms)
        .count()
        .saturating_sub(1)
}

/// Deletes everything that is older than `oldest_retained` and not part of it.
pub(crate) fn delete_before(
    archive: &Archive,
    id: &str,
    oldest_retained: &BaseName,
    is_cancelled: &AtomicBool,
) -> Result<(), Error> {
    let delete = |key: String| {
        if is_cancelled.load(Ordering::Relaxed) {
            // The uploader uses this error for a cancelled job.
            return Err(Error::CannotResume);
        }
        archive.delete(&key)
    };
    let bases = archive.list_bases(id, None)?;
    let manifest = read_merged_manifest(archive, id, oldest_retained, &bases)?;
    let expired: Vec<_> = bases
        .iter()
        .filter(|base| base.number < oldest_retained.number)
        .collect();

    // If the server's document files were damaged, an older base may have the only intact copy.
    if !expired.is_empty() && !manifest.damage.is_empty() {
        return Err(Error::Other(format!(
            "older bases are kept, because a newer one lacks documents: {}",
            manifest.damage.join("; ")
        )));
    }

    let needed: BTreeSet<String> = manifest
        .blocks
        .into_iter()
        .map(|block| block.name)
        .collect();
    let listed = BTreeSet::from_iter(archive.list_blocks(id, 0..=oldest_retained.number)?);
    if let Some(name) = needed.difference(&listed).next() {
        let key = block_key(id, name);
        let what = "is missing, so older bases are kept";
        return Err(Error::Damaged { key, what });
    }

    expired.iter().try_for_each(|base| delete(base.key(id)))?;
    listed
        .difference(&needed)
        .try_for_each(|name| delete(block_key(id, name)))?;
    // The last log object before the base stays, because it may be the end of the log, from which
    // the upload resumes after a restart.
    let end = oldest_retained.log_start().saturating_previous();
    delete_log_before(archive, id, end, &delete)
}

/// Reads the manifest of `base`, and adds the blocks of any other base with the same number. An
/// upload that seemed to fail can have left such a duplicate, and later bases may reuse its blocks.
fn read_merged_manifest(
    archive: &Archive,
    id: &str,
    base: &BaseName,
    all_bases: &[BaseName],
) -> Result<Manifest, Error> {
    let mut manifest = archive.get_manifest(id, base)?;
    for other in all_bases {
        if other.number == base.number && other != base {
            manifest
                .blocks
                .extend(archive.get_manifest(id, other)?.blocks);
        }
    }
    Ok(manifest)
}

/// Calls `delete` with the key of each log object before `end`.
fn delete_log_before(
    archive: &Archive,
    id: &str,
    end: LogPosition,
    delete: &dyn Fn(String) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut from = LogPosition::default();

    loop {
        let mut logs = Vec::new();
        archive.for_each_log(id, from, &mut |log, _| {
            if log.position() >= end {
                return false;
            }
            logs.push(log);
            logs.len() < PAGE_KEYS_MAX
        })?;
        logs.iter().try_for_each(|log| delete(log.key(id)))?;
        // A full page means that the store may have more expired objects.
        match logs.get(PAGE_KEYS_MAX - 1) {
            Some(last) => from = last.position(),
            None => return Ok(()),
        }
    }
}
