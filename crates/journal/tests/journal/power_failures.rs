//! Interrupts a workload of segment switches, checkpoints and recycling after each disk operation
//! in turn, with unsynced data kept, lost or partly kept.
#![expect(deprecated, reason = "keeps the released read methods tested")]
#![expect(
    clippy::cast_possible_truncation,
    clippy::indexing_slicing,
    reason = "acceptable in tests"
)]

use menzil_journal::Options;
use menzil_journal::testing::MemoryDisk;
use menzil_model::{Position, ShardId};

use crate::common::{self, Random, append, checkpoint, open_with};

const SHARD: ShardId = ShardId(1);

fn options() -> Options {
    Options {
        segment_bytes: 4096,
        prepared_segments: 1,
        spare_segments_max: 1,
        ..common::small_options()
    }
}

fn payload(index: u64) -> Vec<u8> {
    vec![index as u8; 500 + index as usize * 13 % 700]
}

/// The progress of the workload: the last committed record, and the checkpoints that may be
/// current.
#[derive(Debug, Default)]
struct Progress {
    committed: u64,
    checkpoint: u64,
    attempted: u64,
    done: bool,
}

fn run_workload(disk: &MemoryDisk) -> Progress {
    let mut progress = Progress::default();
    let Ok((journal, _)) = open_with(disk, options()) else {
        return progress;
    };
    for index in 1..=24 {
        append(&journal, 1, &payload(index));
        let stepped = journal.step();
        progress.committed = journal.committed(SHARD);
        if stepped.is_err() {
            return progress;
        }
        if index % 6 == 0 {
            progress.attempted = index;
            // The newest record and an older one stay live.
            let live = [index - 5, index];
            let state = payload(index);
            if checkpoint(&journal, 1, &state, &live).is_err() {
                return progress;
            }
            progress.checkpoint = index;
        }
    }
    progress.done = journal.finish().is_ok();
    progress
}

fn check(disk: &MemoryDisk, progress: &Progress, what: &str) {
    let (journal, replayed) = open_with(disk, options()).unwrap_or_else(|e| panic!("{what}: {e}"));
    let at = replayed.checkpoints.get(&SHARD).map_or(0, |(at, _)| *at);
    assert!(
        at == progress.checkpoint || at == progress.attempted,
        "{what}: checkpoint {at}"
    );
    if at > 0 {
        assert_eq!(replayed.checkpoints[&SHARD].1, payload(at), "{what}");
        for index in [at - 5, at] {
            let read = journal.read(Position {
                shard: SHARD,
                index,
            });
            assert_eq!(read.ok(), Some(payload(index)), "{what}: record {index}");
        }
    }
    let found = replayed.payloads(1);
    assert!(
        at + found.len() as u64 >= progress.committed,
        "{what}: committed records are missing"
    );
    for (n, found) in found.iter().enumerate() {
        assert_eq!(*found, payload(at + n as u64 + 1), "{what}");
    }
    assert!(
        journal.report().harmless.is_empty(),
        "{what}: {}",
        journal.report()
    );
    assert!(replayed.quarantined.is_empty(), "{what}");
    // The journal still accepts records.
    append(&journal, 1, b"next");
    journal.step().unwrap_or_else(|e| panic!("{what}: {e}"));
}

#[test]
fn committed_records_survive_a_power_failure_at_any_operation() {
    end_after_each_operation(|_| ());
}

#[test]
fn committed_records_survive_a_power_failure_with_sector_padding() {
    end_after_each_operation(MemoryDisk::pad_to_sectors);
}

fn end_after_each_operation(set_up: impl Fn(&MemoryDisk)) {
    let mut operations = 0;
    loop {
        let mut done = false;
        for kind in 0..6 {
            let disk = MemoryDisk::new(operations);
            set_up(&disk);
            disk.power_off_after(operations);
            let progress = run_workload(&disk);
            done = progress.done;
            let mut random = Random(operations * 10 + kind);
            disk.crash(&mut |bound| match kind {
                0 => 0,
                1 => bound - 1,
                _ => random.below(bound),
            });
            check(
                &disk,
                &progress,
                &format!("{operations} operations, kind {kind}"),
            );
        }
        if done {
            break;
        }
        operations += 1;
        assert!(operations < 2000);
    }
    assert!(operations > 150, "{operations}");
}

/// Options for a disk that is full of live records, with a reserve and an emergency segment.
fn full_options() -> Options {
    Options {
        segment_bytes: 16 << 10,
        checkpoint_reserve_bytes: 8 << 10,
        log_reserve_bytes: 4 << 10,
        ..options()
    }
}

/// Appends records that free no space, until the power fails. Returns the committed index, and
/// whether all records were written.
fn run_on_a_full_disk(disk: &MemoryDisk, needed: u64, records: u64) -> (u64, bool) {
    let needed: Vec<u64> = (1..=needed).collect();
    let Ok((journal, _)) = open_with(disk, full_options()) else {
        return (0, false);
    };
    for number in 0..records {
        append(&journal, 1, b"delivered");
        let is_over = journal.step().is_err()
            || number % 3 == 2 && checkpoint(&journal, 1, b"state", &needed).is_err();
        if is_over {
            return (journal.committed(SHARD), false);
        }
    }
    (journal.committed(SHARD), true)
}

#[test]
fn committed_records_survive_a_power_failure_on_a_full_disk() {
    let full = MemoryDisk::new(1);
    full.pad_to_sectors();
    let (journal, _) = open_with(&full, full_options()).unwrap();
    journal.prepare().unwrap();
    full.set_capacity(Some(full.used() + 4096));
    while journal.has_room(600) {
        append(&journal, 1, &[7; 600]);
        journal.step().unwrap();
    }
    let needed = journal.committed(SHARD);
    // Use most of the reserve.
    for _ in 0..24 {
        append(&journal, 1, b"delivered");
        journal.step().unwrap();
    }
    drop(journal);
    let mut operations = 0;
    let mut is_done = false;
    while !is_done {
        for kind in 0..4 {
            let disk = full.fork();
            disk.power_off_after(operations);
            let (committed, done) = run_on_a_full_disk(&disk, needed, 18);
            is_done = done;
            let mut random = Random(operations * 10 + kind);
            disk.crash(&mut |bound| match kind {
                0 => 0,
                1 => bound - 1,
                _ => random.below(bound),
            });
            let what = format!("{operations} operations, kind {kind}");
            let (journal, _) =
                open_with(&disk, full_options()).unwrap_or_else(|e| panic!("{what}: {e}"));
            let found = journal.committed(SHARD);
            assert!(found >= committed.max(needed), "{what}: {found}");
            for index in [1, needed] {
                let read = journal.read(Position {
                    shard: SHARD,
                    index,
                });
                assert_eq!(read.unwrap(), [7; 600], "{what}: record {index}");
            }
            drop(journal);
            let (_, continues) = run_on_a_full_disk(&disk, needed, 12);
            assert!(continues, "{what}: the disk cannot be drained");
        }
        operations += 1;
        assert!(operations < 4000);
    }
    assert!(operations > 100, "{operations}");
}

#[test]
fn the_stale_sidecar_of_a_reopened_segment_is_not_used() {
    // The preparer may write a sealed segment's sidecar before the next segment gets its first
    // batch. If a crash comes first, the sealed segment is the last one again, and grows.
    let options = Options {
        segment_bytes: 8192,
        ..options()
    };
    let disk = MemoryDisk::new(1);
    let (journal, _) = open_with(&disk, options.clone()).unwrap();
    append(&journal, 1, &payload(1));
    journal.step().unwrap();
    journal.prepare().unwrap();
    let untouched = disk.bytes("segment-0000000002").unwrap();
    append(&journal, 1, &vec![9; 7000]);
    journal.step().unwrap();
    assert!(disk.bytes("directory-0000000001").is_some());
    drop(journal);
    disk.set_bytes("segment-0000000002", &untouched);
    let (journal, replayed) = open_with(&disk, options.clone()).unwrap();
    assert_eq!(replayed.payloads(1), [payload(1)]);
    append(&journal, 1, &payload(2));
    journal.step().unwrap();
    drop(journal);
    for operations in 0..12 {
        let disk = disk.fork();
        let (journal, _) = open_with(&disk, options.clone()).unwrap();
        append(&journal, 1, &payload(3));
        journal.step().unwrap();
        append(&journal, 1, &vec![9; 7000]);
        disk.power_off_after(operations);
        drop(journal.step());
        let committed = journal.committed(SHARD);
        drop(journal);
        disk.crash(&mut |_| 0);
        let (journal, replayed) = open_with(&disk, options.clone()).unwrap();
        assert!(
            replayed.payloads(1).len() as u64 >= committed,
            "{operations}"
        );
        assert_eq!(
            replayed.payloads(1)[..3],
            [payload(1), payload(2), payload(3)]
        );
        // Below a checkpoint, records are located only through the sidecar.
        checkpoint(&journal, 1, b"state", &[1, 2, 3]).unwrap();
        drop(journal);
        let (journal, _) = open_with(&disk, options.clone()).unwrap();
        for index in 1..=3 {
            let read = journal.read(Position {
                shard: SHARD,
                index,
            });
            assert_eq!(read.unwrap(), payload(index), "{operations}");
        }
    }
}

#[test]
fn recovery_syncs_the_unsynced_records_of_a_killed_process() {
    let disk = MemoryDisk::new(2);
    let (journal, _) = open_with(&disk, options()).unwrap();
    append(&journal, 1, b"synced");
    journal.step().unwrap();
    append(&journal, 1, b"written only");
    disk.fail_sync(1);
    assert!(journal.step().is_err());
    drop(journal);
    disk.kill();
    let (journal, replayed) = open_with(&disk, options()).unwrap();
    assert_eq!(replayed.payloads(1), [&b"synced"[..], b"written only"]);
    assert_eq!(journal.committed(SHARD), 2);
    drop(journal);
    disk.crash(&mut |bound| bound - 1);
    assert_eq!(open_with(&disk, options()).unwrap().1.payloads(1).len(), 2);
}
