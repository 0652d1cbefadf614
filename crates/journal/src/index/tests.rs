//! Tests of reference counting in the location index.

use std::sync::Arc;

use super::*;
use crate::index::releases::{ReferenceChange, ReferenceDirection};

const SHARD: ShardId = ShardId(1);

fn test_segment(id: u64) -> Segment<()> {
    Segment {
        id,
        salt: id,
        length: 4096,
        file: Arc::new(()),
    }
}

fn shard_records(indexes: impl Iterator<Item = u64>, references: u32) -> ShardRecords {
    let mut run = ShardRecords::default();
    for (n, index) in (0..).zip(indexes) {
        run.push(index, 512 + n * 64, 64, references);
    }
    run
}

fn file_index(run: ShardRecords) -> FileIndex {
    FileIndex {
        end_offset: 4096,
        shards: [(SHARD, run)].into_iter().collect(),
        ..FileIndex::default()
    }
}

fn release_refs(first: u64, records: u64) -> ReferenceChange {
    ReferenceChange {
        shard: SHARD,
        first,
        records,
        count: 1,
        direction: ReferenceDirection::Decrement,
    }
}

fn retain_refs(first: u64, records: u64) -> ReferenceChange {
    ReferenceChange {
        direction: ReferenceDirection::Increment,
        ..release_refs(first, records)
    }
}

#[test]
fn a_file_without_live_records_is_freed_after_a_checkpoint() {
    let mut locations = LocationIndex::default();
    let batch = shard_records(1..11, 1);
    locations.add_committed_batch(&test_segment(4), [(SHARD, &batch)].into_iter(), 1, 0, 1024);
    locations.seal_segment(4);
    assert_eq!(locations.apply_reference_changes(&[release_refs(1, 9)]), 0);
    assert!(locations.unneeded_files(SHARD, 100).is_empty());
    let usage = locations.file_usage();
    assert_eq!((usage[0].live_records, usage[0].live_bytes), (1, 64));
    assert_eq!(locations.apply_reference_changes(&[release_refs(10, 1)]), 0);
    assert!(
        locations.unneeded_files(SHARD, 9).is_empty(),
        "the file has a record after the index"
    );
    assert_eq!(locations.unneeded_files(SHARD, 10), [4]);
    assert!(
        locations.take_unneeded_files().is_empty(),
        "no checkpoint yet"
    );
    locations.mark_files_unneeded(SHARD, &[4]);
    assert_eq!(locations.take_unneeded_files().len(), 1);
    assert!(locations.shards[&SHARD].log.is_empty());
}

#[test]
fn moved_records_are_counted_only_in_their_cold_file() {
    let mut locations = LocationIndex::default();
    locations.add_file(
        test_segment(4),
        file_index(shard_records(1..11, 2)),
        FileKind::Sealed,
    );
    let mut cold = ShardRecords::default();
    cold.push_nonconsecutive_record(3, 512, 64, 0);
    cold.push_nonconsecutive_record(7, 576, 64, 0);
    locations.add_file(test_segment(5), file_index(cold), FileKind::Cold);
    locations.move_references_to_file(5);
    let live = |locations: &LocationIndex<()>| -> Vec<u64> {
        locations
            .file_usage()
            .iter()
            .map(|usage| usage.live_records)
            .collect()
    };
    assert_eq!(live(&locations), [8, 2]);
    assert_eq!(
        locations.apply_reference_changes(&[release_refs(1, 10), release_refs(1, 10)]),
        0
    );
    assert_eq!(live(&locations), [0, 0]);
    assert_eq!(locations.apply_reference_changes(&[release_refs(3, 1)]), 1);
}

#[test]
fn references_to_duplicated_records_are_counted_once() {
    let mut locations = LocationIndex::default();
    locations.add_file(
        test_segment(4),
        file_index(shard_records(5..11, 0)),
        FileKind::Sealed,
    );
    for (file, indexes) in [(6, vec![2, 6]), (7, vec![2, 3])] {
        let mut cold = ShardRecords::default();
        for (n, index) in (0..).zip(indexes) {
            cold.push_nonconsecutive_record(index, 512 + 64 * n, 64, 0);
        }
        locations.add_file(test_segment(file), file_index(cold), FileKind::Cold);
    }
    assert_eq!(locations.add_references(SHARD, 1, 8, 1), 2 + 4);
    locations.resolve_duplicate_records();
    let live: Vec<u64> = locations
        .file_usage()
        .iter()
        .map(|usage| usage.live_records)
        .collect();
    assert_eq!(live, [3, 1, 2]);
    assert_eq!(
        locations.apply_reference_changes(&[release_refs(2, 2), release_refs(5, 4)]),
        0
    );
}

#[test]
fn retains_apply_in_order_to_the_file_that_holds_the_references() {
    let mut locations = LocationIndex::default();
    let batch = shard_records(1..11, 1);
    locations.add_committed_batch(&test_segment(4), [(SHARD, &batch)].into_iter(), 1, 0, 1024);
    locations.seal_segment(4);
    let mut cold = ShardRecords::default();
    cold.push_nonconsecutive_record(3, 512, 64, 0);
    locations.add_file(test_segment(5), file_index(cold), FileKind::Cold);
    locations.move_references_to_file(5);
    let change = [retain_refs(1, 10), release_refs(1, 10)];
    assert_eq!(locations.apply_reference_changes(&change), 0);
    let live = |locations: &LocationIndex<()>| {
        let uses = locations.file_usage();
        uses.iter()
            .map(|usage| usage.live_records)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        live(&locations),
        [9, 1],
        "a moved record is counted in its cold file"
    );
    assert_eq!(locations.apply_reference_changes(&[release_refs(1, 10)]), 0);
    assert_eq!(live(&locations), [0, 0]);
    assert_eq!(
        locations.apply_reference_changes(&[retain_refs(3, 1), retain_refs(20, 1)]),
        2
    );
    assert_eq!(live(&locations), [0, 0], "a dead record cannot be retained");
}
