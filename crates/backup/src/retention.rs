//! Deletes a writer's objects that no restore within the retention period needs.
//!
//! A *writer* is the backup of one data directory. A *base* is a full copy, which consists of
//! data blocks and a manifest that lists them. *Log objects* hold the later changes.
//!
//! The newest base from before the retention period is kept, with everything after it, because a
//! restore to the start of that period needs it. Invariant: nothing is deleted unless that base is
//! complete, and a manifest is deleted before its blocks.
//!
//! A base whose manifest cannot be deleted keeps its blocks. Once a later base has been deleted, it
//! is *detached*, and its log expires.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::archive::Archive;
use crate::error::Error;
use crate::format::Manifest;
use crate::names::{BaseName, LogPosition, block_key, parse_block_name};

/// The minimum number of bases that a busy server takes in a retention period.
pub(crate) const BASES_PER_RETENTION_PERIOD: u64 = 4;
/// The maximum number of log object keys that are listed before the objects are deleted.
const PAGE_KEYS_MAX: usize = 10_000;
/// After this number of refusals, a run tries to delete no more manifests.
const REFUSALS_MAX: usize = 64;

/// Returns how many of a writer's bases have expired. `bases` must be sorted oldest first. The
/// newest base at or before `cutoff_ms` is still needed, so it is not counted.
pub(crate) fn count_expired_bases(bases: &[BaseName], cutoff_ms: u64) -> usize {
    // A base that is dated in the future expires with the bases that follow it.
    let retained = cutoff_ms.saturating_add(1)..=menzil_base::clock::system_ms();
    bases
        .iter()
        .take_while(|base| !retained.contains(&base.time_ms))
        .enumerate()
        .filter(|(_, base)| base.time_ms <= cutoff_ms)
        .last()
        .map_or(0, |(position, _)| position)
}

/// Returns the number of bases before the newest one that is `retention_ms` old even if the clock
/// has jumped ahead once. The correction of a slow clock is such a jump too.
///
/// A base's age is the sum of the intervals between the later bases and `now_ms`, without the
/// longest, which may contain the jump. A limit on each interval bounds the effect of more jumps.
pub(crate) fn count_expired_despite_jump(
    bases: &[BaseName],
    now_ms: u64,
    retention_ms: u64,
) -> usize {
    let mut next_ms = now_ms;
    let mut sum_ms = 0;
    let mut longest_ms = 0;
    for (position, base) in bases.iter().enumerate().rev() {
        let interval_ms = next_ms
            .saturating_sub(base.time_ms)
            .min(retention_ms / BASES_PER_RETENTION_PERIOD);
        sum_ms += interval_ms;
        longest_ms = interval_ms.max(longest_ms);
        if sum_ms - longest_ms >= retention_ms {
            return position;
        }
        next_ms = base.time_ms;
    }
    0
}

/// Deletes everything that is older than `oldest_retained` and not part of it.
pub(crate) fn delete_before(
    archive: &Archive,
    id: &str,
    oldest_retained: &BaseName,
    is_cancelled: &AtomicBool,
) -> Result<(), Error> {
    if is_cancelled.load(Ordering::Relaxed) {
        // The uploader uses this error for a cancelled job.
        return Err(Error::CannotResume);
    }
    let bases = archive.list_bases(id, None)?;
    let manifest = read_merged_manifest(archive, id, oldest_retained, &bases)?;
    let expired: Vec<_> = bases
        .iter()
        .filter(|base| base.number < oldest_retained.number)
        .copied()
        .collect();

    // If the server's document files were damaged, an older base may have the only intact copy.
    if !expired.is_empty() && !manifest.damage.is_empty() {
        return Err(Error::Other(format!(
            "older bases are kept, because a newer one lacks documents: {}",
            manifest.damage.join("; ")
        )));
    }

    let sizes = archive.list_blocks(id, 0..=oldest_retained.number)?;
    let mut blocks = manifest.blocks.iter();
    if let Some(block) =
        blocks.find(|block| sizes.get(&block.name) != Some(&archive.stored_bytes(block)))
    {
        let key = block_key(id, &block.name);
        let what = "is missing or has the wrong size, so older bases are kept";
        return Err(Error::Damaged { key, what });
    }
    let mut unused: BTreeSet<String> = sizes.into_keys().collect();
    for block in &manifest.blocks {
        unused.remove(&block.name);
    }

    let (mut remaining, refusal) = delete_manifests(archive, id, &expired)?;
    // The bases that directly precede the retained ones stay with everything after them.
    let mut oldest_kept = *oldest_retained;
    while let Some(base) = remaining.pop_if(|base| base.number + 1 >= oldest_kept.number) {
        oldest_kept = base;
    }
    if oldest_kept != *oldest_retained {
        unused.retain(|name| is_uploaded_by(name, &oldest_kept));
        remaining.push(oldest_kept);
    }
    for base in &remaining {
        match read_merged_manifest(archive, id, base, &bases) {
            Ok(manifest) => {
                for block in &manifest.blocks {
                    unused.remove(&block.name);
                }
            }
            Err(error) if error.is_temporary() => return Err(error),
            Err(_) => unused.retain(|name| !is_uploaded_by(name, base)),
        }
    }

    let unused: Vec<_> = unused.iter().map(|name| block_key(id, name)).collect();
    let deleted_blocks = archive.delete_all(&unused);
    // The last log object before the base stays, because it may be the end of the log, from which
    // the upload resumes after a restart.
    let end = oldest_kept.log_start().saturating_previous();
    let deleted_log = delete_log_before(archive, id, end);
    refusal.map_or_else(|| deleted_blocks.and(deleted_log), Err)
}

/// Returns the number of a writer's first bases that are detached.
pub(crate) fn count_detached_bases(
    archive: &Archive,
    id: &str,
    bases: &[BaseName],
) -> Result<usize, Error> {
    for (index, pair) in bases.windows(2).enumerate().rev() {
        if let [earlier, later] = pair
            && earlier.number + 1 < later.number
        {
            // If the log begins earlier, the manifests in between were lost and have not expired.
            let mut has_earlier_log = false;
            archive.for_each_log(id, LogPosition::default(), &mut |log, _| {
                has_earlier_log = log.position() < later.log_start().saturating_previous();
                false
            })?;
            if !has_earlier_log {
                return Ok(index + 1);
            }
        }
    }
    Ok(0)
}

/// Deletes manifests, oldest first. Returns the bases that remain, and the store's first refusal.
fn delete_manifests(
    archive: &Archive,
    id: &str,
    bases: &[BaseName],
) -> Result<(Vec<BaseName>, Option<Error>), Error> {
    let mut remaining = Vec::new();
    let mut refusal = None;
    for base in bases {
        if remaining.len() < REFUSALS_MAX {
            match archive.delete(&base.key(id)) {
                Ok(()) => continue,
                Err(error) if error.is_temporary() => return Err(error),
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        remaining.push(*base);
    }
    Ok((remaining, refusal))
}

/// Whether `base` or an earlier one has uploaded a block.
fn is_uploaded_by(block: &str, base: &BaseName) -> bool {
    parse_block_name(block).is_some_and(|(number, _)| number <= base.number)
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

/// Deletes the log objects before `end`. It continues after a refusal, and returns the first one.
fn delete_log_before(archive: &Archive, id: &str, end: LogPosition) -> Result<(), Error> {
    let mut next_page = Some(LogPosition::default());
    let mut result = Ok(());
    while let Some(from) = next_page.take() {
        let mut keys = Vec::new();
        archive.for_each_log_key(id, from, &mut |log, key, _| {
            if log.position() >= end {
                return false;
            }
            if keys.len() >= PAGE_KEYS_MAX && log.position() > from {
                next_page = Some(log.position());
                return false;
            }
            keys.push(key.to_owned());
            true
        })?;
        match archive.delete_all(&keys) {
            Err(error) if error.is_temporary() => return Err(error),
            deleted => result = result.and(deleted),
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn base_at(time_ms: u64) -> BaseName {
        BaseName {
            number: 0,
            generation: 0,
            first_log: 0,
            time_ms,
            run: 0,
        }
    }

    #[test]
    fn a_wrong_clock_expires_no_base_early_and_delays_at_most_two() {
        // The last time is the present. With a correct clock, 12 bases have expired.
        for wrong in (0..20).flat_map(|start| (start..=20).map(move |end| start..end)) {
            for wrong_origin_ms in [0_u64, 997, 1003, 1080, 9000] {
                let time_ms = |step: u64| {
                    10 * step
                        + if wrong.contains(&step) {
                            wrong_origin_ms
                        } else {
                            1000
                        }
                };
                let bases: Vec<_> = (0..19).map(time_ms).map(base_at).collect();
                let count = count_expired_despite_jump(&bases, time_ms(19), 70);
                assert!(
                    (10..=12).contains(&count),
                    "{wrong:?} {wrong_origin_ms}: {count}"
                );
            }
        }
    }

    #[test]
    fn a_base_in_the_future_expires_with_the_bases_that_follow_it() {
        let bases = [10, u64::MAX, 30, 40].map(base_at);
        for (cutoff_ms, expired_count) in [(5, 0), (20, 0), (35, 2), (u64::MAX, 3)] {
            assert_eq!(count_expired_bases(&bases, cutoff_ms), expired_count);
        }
    }
}
