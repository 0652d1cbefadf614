use std::sync::Arc;

use super::*;

const SHARD: ShardId = ShardId(1);

fn segment(id: u64) -> Segment<()> {
    Segment {
        id,
        salt: id,
        length: 4096,
        file: Arc::new(()),
    }
}

fn run(indexes: impl Iterator<Item = u64>, references: u32) -> Run {
    let mut run = Run::default();
    for (n, index) in (0..).zip(indexes) {
        run.push(index, 512 + n * 64, 64, references);
    }
    run
}

fn contents(run: Run) -> Contents {
    Contents {
        end: 4096,
        runs: [(SHARD, run)].into_iter().collect(),
        ..Contents::default()
    }
}

fn release(first: u64, records: u64) -> Release {
    Release {
        shard: SHARD,
        first,
        records,
        count: 1,
        direction: Direction::Down,
    }
}

fn retain(first: u64, records: u64) -> Release {
    Release {
        direction: Direction::Up,
        ..release(first, records)
    }
}

#[test]
fn a_file_without_live_records_is_freed_after_a_checkpoint() {
    let mut locations = LocationIndex::default();
    let batch = run(1..11, 1);
    locations.commit(&segment(4), [(SHARD, &batch)].into_iter(), 1, 0, 1024);
    locations.seal(4);
    assert_eq!(locations.release(&[release(1, 9)]), 0);
    assert!(locations.unneeded(SHARD, 100).is_empty());
    let usage = locations.uses();
    assert_eq!((usage[0].live_records, usage[0].live_bytes), (1, 64));
    assert_eq!(locations.release(&[release(10, 1)]), 0);
    assert!(
        locations.unneeded(SHARD, 9).is_empty(),
        "the file has a record after the index"
    );
    assert_eq!(locations.unneeded(SHARD, 10), [4]);
    assert!(locations.take_dead().is_empty(), "no checkpoint yet");
    locations.set_free(SHARD, &[4]);
    assert_eq!(locations.take_dead().len(), 1);
    assert!(locations.shards[&SHARD].log.is_empty());
}

#[test]
fn moved_records_are_counted_only_in_their_cold_file() {
    let mut locations = LocationIndex::default();
    locations.add(segment(4), contents(run(1..11, 2)), FileKind::Sealed);
    let mut cold = Run::default();
    cold.push_cold(3, 512, 64, 0);
    cold.push_cold(7, 576, 64, 0);
    locations.add(segment(5), contents(cold), FileKind::Cold);
    locations.move_references_to(5);
    let live = |locations: &LocationIndex<()>| -> Vec<u64> {
        locations
            .uses()
            .iter()
            .map(|usage| usage.live_records)
            .collect()
    };
    assert_eq!(live(&locations), [8, 2]);
    assert_eq!(locations.release(&[release(1, 10), release(1, 10)]), 0);
    assert_eq!(live(&locations), [0, 0]);
    assert_eq!(locations.release(&[release(3, 1)]), 1);
}

#[test]
fn references_to_duplicated_records_are_counted_once() {
    let mut locations = LocationIndex::default();
    locations.add(segment(4), contents(run(5..11, 0)), FileKind::Sealed);
    for (file, indexes) in [(6, vec![2, 6]), (7, vec![2, 3])] {
        let mut cold = Run::default();
        for (n, index) in (0..).zip(indexes) {
            cold.push_cold(index, 512 + 64 * n, 64, 0);
        }
        locations.add(segment(file), contents(cold), FileKind::Cold);
    }
    assert_eq!(locations.add_references(SHARD, 1, 8, 1), 2 + 4);
    locations.resolve_duplicates();
    let live: Vec<u64> = locations
        .uses()
        .iter()
        .map(|usage| usage.live_records)
        .collect();
    assert_eq!(live, [3, 1, 2]);
    assert_eq!(locations.release(&[release(2, 2), release(5, 4)]), 0);
}

#[test]
fn retains_apply_in_order_to_the_file_that_holds_the_references() {
    let mut locations = LocationIndex::default();
    let batch = run(1..11, 1);
    locations.commit(&segment(4), [(SHARD, &batch)].into_iter(), 1, 0, 1024);
    locations.seal(4);
    let mut cold = Run::default();
    cold.push_cold(3, 512, 64, 0);
    locations.add(segment(5), contents(cold), FileKind::Cold);
    locations.move_references_to(5);
    let change = [retain(1, 10), release(1, 10)];
    assert_eq!(locations.release(&change), 0);
    let live = |locations: &LocationIndex<()>| {
        let uses = locations.uses();
        uses.iter()
            .map(|usage| usage.live_records)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        live(&locations),
        [9, 1],
        "a moved record is counted in its cold file"
    );
    assert_eq!(locations.release(&[release(1, 10)]), 0);
    assert_eq!(live(&locations), [0, 0]);
    assert_eq!(locations.release(&[retain(3, 1), retain(20, 1)]), 2);
    assert_eq!(live(&locations), [0, 0], "a dead record cannot be retained");
}
