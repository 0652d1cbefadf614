//! The last step of a repair: makes a directory usable without the files that are lost.
//!
//! The *inventory* lists the files that the data directory must have. A *cold file* holds the
//! records that compaction has copied out of other files. A *gap* is a range of a shard's record
//! indexes that the log lacks. The repair writes a *placeholder* record for it, which tells
//! recovery that the loss has been accepted.
//!
//! Invariant: a shard's state is replaced only after the `Salvage` callback was given every record
//! that can still be read. The inventory is written last, so an interrupted repair can be run
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use menzil_model::{Class, Position, ShardId};

use crate::disk::{Disk, DiskFile, read_all};
use crate::error::OpenError;
use crate::format::batch::{self, BatchHeader, RecordClassSet};
use crate::format::checkpoint_file;
use crate::format::names::{FileName, MANIFEST, quarantine_name, write_atomic};
use crate::format::record;
use crate::format::segment::{self, SegmentHeader};
use crate::index::contents::FileIndex;
use crate::layout::{round_up_to_sector, to_u32, to_usize};
use crate::recovery::cold_scan;
use crate::recovery::listing::{DirectoryListing, list_files};
use crate::recovery::missing;
use crate::recovery::replay::{NoReplay, Replay};
use crate::recovery::scan::ScanEvent;
use crate::recovery::segment_checks;
use crate::recovery::walk::{FullLogScan, RecordGap};
use crate::report::Report;
use crate::tools::repair::{LostRecordRange, encode_placeholder};

/// A shard whose state cannot be recovered: it has no intact checkpoint, and the log no longer
/// has all of its records.
#[non_exhaustive]
pub struct LostShard<'a> {
    /// The shard.
    pub shard: ShardId,
    /// The shard's last known record index. The replacement checkpoint gets this index.
    pub index: u64,
    /// The payload of a damaged checkpoint, or empty if there is none. At least one byte of it is
    /// wrong.
    pub damaged_checkpoint: &'a [u8],
    /// The indexes of the shard's intact records, ascending.
    pub records: &'a [u64],
    /// Reads the payload of a record in `records`.
    pub read: &'a dyn Fn(u64) -> io::Result<Vec<u8>>,
}

/// A callback that durably saves what it can of a lost shard, and returns the payload of the
/// shard's replacement checkpoint. That state must not refer to any record.
pub type Salvage<'a> = dyn FnMut(&LostShard<'_>) -> io::Result<Vec<u8>> + 'a;

/// Accepts the loss of `missing_files` and everything that depends on them. Without `salvage`, a
/// directory with a lost shard is left unchanged.
pub(crate) fn accept_loss_of_missing_files<D: Disk>(
    disk: &D,
    missing_files: &[FileName],
    salvage: Option<&mut Salvage<'_>>,
    report: &mut Report,
) -> Result<(), OpenError> {
    let listing = list_files(disk)?;
    let mut scan = FullLogScan::lenient(&listing);
    let mut visitor: &mut dyn Replay = &mut NoReplay;
    scan.run(&listing, &mut visitor)?;
    let cold = cold_scan::load_cold_files(&listing, &mut visitor, &mut Report::default())?;
    let cold: Vec<&FileIndex> = cold.iter().map(|file| &file.contents).collect();
    let lost_shards = find_unrecoverable_shards(&listing, &scan, &cold);

    let actions = &mut report.actions;
    if let Some(salvage) = salvage {
        for (shard, index) in &lost_shards {
            let replaced = replace_lost_shard_state(disk, &listing, *shard, *index, salvage);
            actions.extend(replaced.map_err(OpenError::io(format!("salvaging shard {shard}")))?);
        }
    } else if !lost_shards.is_empty() {
        let describe = |shard| format!("shard {shard} has no intact checkpoint");
        report.unmended.extend(lost_shards.keys().map(describe));
        return Ok(());
    }

    actions.extend(
        missing_files
            .iter()
            .map(|name| describe_accepted_loss(&listing, *name, &lost_shards)),
    );
    actions.extend(segment_checks::quarantine_unreadable_segments(
        disk, &listing,
    )?);

    let gaps = scan
        .gaps
        .iter()
        .filter(|gap| !lost_shards.contains_key(&gap.shard));
    let filled = write_lost_record_placeholders(disk, &listing, &scan, gaps);
    actions.extend(filled.map_err(OpenError::io("replacing a missing segment"))?);
    actions.extend(segment_checks::accept_loss_of_last_segments(disk)?);

    // A directory with a manifest is a backup, which needs neither an inventory nor second copies
    // of its checkpoints.
    if !listing.names.contains(MANIFEST) {
        let restored = restore_checkpoints(disk, &list_files(disk)?);
        actions.extend(restored.map_err(OpenError::io("restoring checkpoints"))?);
        actions.extend(write_inventory(disk)?);
    }
    Ok(())
}

fn describe_accepted_loss<F>(
    listing: &DirectoryListing<F>,
    name: FileName,
    lost_shards: &BTreeMap<ShardId, u64>,
) -> String {
    match name.checkpoint_position() {
        Some((shard, _)) if !lost_shards.contains_key(&shard) => {
            format!("{name} is no longer required: the journal still has all of its records")
        }
        Some(_) | None => format!(
            "accepted as lost: {}",
            missing::describe_missing_file(listing, name)
        ),
    }
}

/// Rewrites the inventory from the existing files, unless it is intact and already lists exactly
/// those.
///
/// Returns a message for the operator if the inventory was missing or damaged.
pub(crate) fn write_inventory<D: Disk>(disk: &D) -> Result<Option<String>, OpenError> {
    let mut listing = list_files(disk)?;
    let names = listing.required_files(|_empty_segment| true);
    let is_damaged = listing.inventory.required_files().is_none()
        || !listing.inventory.problem_descriptions().is_empty();
    if !is_damaged && listing.inventory.required_files() == Some(&names) {
        return Ok(None);
    }
    listing
        .inventory
        .write_initial_list(disk, names)
        .map_err(OpenError::io("writing the inventory"))?;
    Ok(is_damaged.then(|| "the inventory was rebuilt from the existing files".to_owned()))
}

/// Returns the shards whose state cannot be recovered, each with its last known record index.
fn find_unrecoverable_shards<F>(
    listing: &DirectoryListing<F>,
    scan: &FullLogScan,
    cold: &[&FileIndex],
) -> BTreeMap<ShardId, u64> {
    let last_indexes = scan.last_record_indexes();
    let last_index = |shard: ShardId| last_indexes.get(&shard).copied().unwrap_or(0);
    let checkpoints = listing.checkpoints.newest_index_by_shard();
    let missing_files = missing::missing_required_files(listing);
    let lost_checkpoints = missing_files
        .iter()
        .filter_map(|name| name.checkpoint_position())
        .chain(listing.checkpoints.damaged.iter().copied());

    // The log replaces a lost checkpoint only if it has every record up to that checkpoint,
    // starting from the shard's first record or from another checkpoint.
    let mut losses = Vec::new();
    for (shard, index) in lost_checkpoints {
        let has_start = checkpoints.contains_key(&shard) || has_first_record(scan, shard);
        let has_gap = scan.gaps.iter().any(|gap| gap.shard == shard);
        if last_index(shard) < index || has_gap || !has_start {
            losses.push((shard, index));
        }
    }

    let gaps_at_start = scan.gaps.iter().filter(|gap| gap.first == 1);
    losses.extend(gaps_at_start.map(|gap| (gap.shard, gap.last)));
    losses.extend(missing::shards_without_checkpoint(scan, cold));
    if losses.is_empty() && listing.inventory.required_files().is_none() {
        // The user catalog is the shard that stores the users. Its last index is unknown, so its
        // replacement gets index 1.
        losses.extend(missing::infer_missing_user_catalog(listing, scan).map(|shard| (shard, 1)));
    }

    let mut lost = BTreeMap::new();
    for (shard, index) in losses {
        let highest = lost.entry(shard).or_insert_with(|| last_index(shard));
        *highest = index.max(*highest);
    }
    lost
}

/// Whether the log still has the shard's first record.
fn has_first_record(scan: &FullLogScan, shard: ShardId) -> bool {
    scan.contents
        .iter()
        .filter_map(|file| file.shards.get(&shard))
        .any(|records| records.ordinal_in_file(1).is_some())
}

/// Passes the readable records of a lost shard to `salvage`, and writes the new checkpoint.
fn replace_lost_shard_state<D: Disk>(
    disk: &D,
    listing: &DirectoryListing<D::File>,
    shard: ShardId,
    index: u64,
    salvage: &mut Salvage<'_>,
) -> io::Result<Vec<String>> {
    let mut locations = BTreeMap::new();
    for segment_file in listing.used_segments.iter().chain(&listing.cold_files) {
        let bytes = segment_file.read()?;
        let may_end_in_torn_write = false;
        segment_file
            .scanner(&bytes)
            .scan(may_end_in_torn_write, &mut |event| {
                if let ScanEvent::Record(found) = event
                    && found.position().shard == shard
                    && !found.is_lost_record_placeholder()
                {
                    let start = found.offset + record::HEADER_BYTES;
                    let payload_range = start..start + u64::from(found.header.length);
                    locations.insert(
                        found.position().index,
                        (&segment_file.segment.file, payload_range),
                    );
                }
            });
    }

    let read = |index: u64| {
        let (file, range) = locations.get(&index).ok_or(io::ErrorKind::NotFound)?;
        let mut payload = vec![0; to_usize(range.end - range.start)];
        file.read_at(&mut payload, range.start)?;
        Ok(payload)
    };
    let mut actions = Vec::new();
    let damaged = copy_damaged_checkpoints(disk, listing, shard, &mut actions)?;

    let payload = salvage(&LostShard {
        shard,
        index,
        damaged_checkpoint: checkpoint_file::payload_without_verifying(&damaged),
        records: &locations.keys().copied().collect::<Vec<_>>(),
        read: &read,
    })?;
    for name in FileName::checkpoint_files(shard, index) {
        checkpoint_file::write(disk, name, &[&payload])?;
    }

    let name = FileName::Checkpoint(shard, index);
    actions.push(format!("{name} replaces the lost state of shard {shard}"));
    Ok(actions)
}

/// Copies a shard's damaged checkpoints to quarantine files, and returns the bytes of the longest.
/// The originals stay, because they must keep a server from starting until they are replaced.
fn copy_damaged_checkpoints<D: Disk>(
    disk: &D,
    listing: &DirectoryListing<D::File>,
    shard: ShardId,
    actions: &mut Vec<String>,
) -> io::Result<Vec<u8>> {
    let mut longest = Vec::new();
    for name in listing.damaged_checkpoint_files() {
        let file_shard = name.checkpoint_position().map(|(shard, _)| shard);
        if file_shard != Some(shard) {
            continue;
        }

        let name = name.to_string();
        let bytes = disk
            .open(&name)
            .and_then(|file| read_all(&file))
            .unwrap_or_default();
        let target = quarantine_name(disk, &name)?;
        write_atomic(disk, &target, &[&bytes])?;
        actions.push(format!("{name} is damaged and was copied to {target}"));
        if bytes.len() > longest.len() {
            longest = bytes;
        }
    }
    Ok(longest)
}

/// Writes placeholders for the records of each gap, in a new segment that takes the position of the
/// missing ones in the log.
fn write_lost_record_placeholders<'a, D: Disk>(
    disk: &D,
    listing: &DirectoryListing<D::File>,
    scan: &FullLogScan,
    gaps: impl Iterator<Item = &'a RecordGap>,
) -> io::Result<Vec<String>> {
    // Segments are ordered by their batch numbers, so a placeholder segment needs a number that no
    // batch has. Find the last such number before each segment.
    let mut unused_number_by_segment = BTreeMap::new();
    let mut unused_number = None;
    let mut previous_number = 0;
    for (segment_file, contents) in listing.used_segments.iter().zip(&scan.contents) {
        if previous_number + 1 < segment_file.first_batch {
            unused_number = Some(segment_file.first_batch - 1);
        }
        previous_number = contents.last_batch;
        if let Some(number) = unused_number {
            unused_number_by_segment.insert(segment_file.segment.id, number);
        }
    }

    let mut gaps_by_batch_number: BTreeMap<u64, Vec<&RecordGap>> = BTreeMap::new();
    for gap in gaps {
        // The placeholder for lost records must come after the earlier records of its shard.
        let has_earlier = |file: &&FileIndex| {
            let records = file.shards.get(&gap.shard);
            records.is_some_and(|records| records.first < gap.first)
        };
        let earlier = scan.contents.iter().rev().find(has_earlier);
        if let Some(number) = unused_number_by_segment.get(&gap.segment)
            && earlier.is_none_or(|file| file.last_batch < *number)
        {
            gaps_by_batch_number.entry(*number).or_default().push(gap);
        }
    }

    let mut actions = Vec::new();
    let first_id = listing.next_id;
    for ((number, gaps), id) in gaps_by_batch_number.into_iter().zip(first_id..) {
        let bytes = encode_placeholder_segment(id, disk.entropy(), number, &gaps);
        write_atomic(disk, &FileName::Segment(id).to_string(), &[&bytes])?;
        actions.extend(gaps.iter().map(|gap| {
            let RecordGap {
                shard, first, last, ..
            } = gap;
            format!("dropped records {shard}:{first} to {shard}:{last}, which are in no file")
        }));
    }
    Ok(actions)
}

/// Encodes a segment of one batch, with a placeholder for each gap.
fn encode_placeholder_segment(id: u64, salt: u64, number: u64, gaps: &[&RecordGap]) -> Vec<u8> {
    let start = segment::HEADER_BYTES + batch::HEADER_BYTES;
    let mut records = Vec::new();
    for gap in gaps {
        let range = LostRecordRange {
            first: Position {
                shard: gap.shard,
                index: gap.first,
            },
            count: gap.last + 1 - gap.first,
            class: Class::Topology,
        };
        let offset = start + records.len() as u64;
        records.extend(encode_placeholder(
            Some(range),
            range.placeholder_bytes(),
            offset,
            salt,
        ));
    }

    let batch = BatchHeader {
        classes: RecordClassSet::ALL,
        salt,
        segment: id,
        number,
        previous_segment: 0,
        length: to_u32(to_usize(batch::HEADER_BYTES) + records.len()),
        record_count: to_u32(gaps.len()),
        offset: segment::HEADER_BYTES,
        seconds: 0,
        is_page_padded: false,
    };
    let header = SegmentHeader {
        id,
        salt,
        length: round_up_to_sector(start + records.len() as u64),
        is_newly_allocated: true,
        is_cold: false,
    };
    let mut bytes = [&header.encode()[..], &batch.encode(), &records].concat();
    bytes.resize(to_usize(header.length), 0);
    bytes
}

/// Rewrites bad checkpoint files from their intact copies, and quarantines damaged checkpoints
/// whose state can be rebuilt from the log.
fn restore_checkpoints<D: Disk>(
    disk: &D,
    listing: &DirectoryListing<D::File>,
) -> io::Result<Vec<String>> {
    let mut actions = Vec::new();
    let bad_copies: BTreeSet<&FileName> = listing.checkpoints.bad_copies.iter().collect();
    for checkpoint in &listing.checkpoints.newest {
        for name in checkpoint.file_names() {
            if bad_copies.contains(&name)
                && (listing.has_file(name) || listing.is_in_inventory(name))
            {
                checkpoint_file::write(disk, name, &[&checkpoint.payload])?;
                actions.push(format!("{name} was restored from its second copy"));
            }
        }
    }

    for name in listing.damaged_checkpoint_files() {
        let name = name.to_string();
        let target = quarantine_name(disk, &name)?;
        disk.rename(&name, &target)?;
        disk.sync_folder()?;
        actions.push(format!(
            "{name} quarantined as {target}: the journal still has all of its records"
        ));
    }
    Ok(actions)
}
