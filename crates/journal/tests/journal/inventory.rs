//! The inventory: after any crash it lists every required file, and no file that was deliberately
//! removed.
#![expect(deprecated, reason = "keeps the released read methods tested")]
#![expect(clippy::unwrap_used, reason = "acceptable in tests")]

use menzil_journal::testing::MemoryDisk;
use menzil_journal::{Disk as _, Journal, OpenError, Options, repair, repair_with, verify};
use menzil_model::{Position, ShardId};

use crate::common::{Random, append, checkpoint, open_with, small_options};

const INVENTORIES: [&str; 2] = ["inventory", "inventory.copy"];

fn options() -> Options {
    Options {
        segment_bytes: 4096,
        ..small_options()
    }
}

fn files(disk: &MemoryDisk, prefix: &str) -> Vec<String> {
    let mut names = disk.list().unwrap();
    names.retain(|name| name.starts_with(prefix));
    names
}

fn remove(disk: &MemoryDisk, prefix: &str) {
    for name in files(disk, prefix) {
        disk.remove(&name).unwrap();
    }
    disk.sync_folder().unwrap();
}

/// Forty segments, so that the inventory has more than one sector, and a checkpoint of shard 2.
fn backlog() -> MemoryDisk {
    let disk = MemoryDisk::new(1);
    let (journal, _) = open_with(&disk, options()).unwrap();
    append(&journal, 2, b"quiet");
    for _ in 0..40 {
        append(&journal, 1, &[7; 3000]);
        journal.step().unwrap();
    }
    checkpoint(&journal, 2, b"two", &[1]).unwrap();
    journal.finish().unwrap();
    disk
}

fn as_written_by_0_1_0(disk: &MemoryDisk) {
    remove(disk, "inventory");
    remove(disk, "checkpoint-2-1.copy");
    disk.set_bytes("format", b"menzil journal 2\n");
}

/// Adds and frees segments, checkpoints and a cold file. `None` once the power is off.
fn churn(journal: &Journal<MemoryDisk>) -> Option<()> {
    append(journal, 1, &[8; 3000]);
    journal.step().ok()?;
    let live: Vec<u64> = (6..=41).collect();
    checkpoint(journal, 1, b"one", &live).ok()?;
    journal.reclaim_step().ok()??;
    checkpoint(journal, 2, b"two", &[1]).ok()
}

#[test]
fn a_file_lost_after_a_power_failure_at_any_operation_is_reported() {
    for is_old in [false, true] {
        let whole = backlog();
        if is_old {
            as_written_by_0_1_0(&whole);
        }
        for operations in 0.. {
            let disk = whole.fork();
            disk.power_off_after(operations);
            let opened = open_with(&disk, options());
            let is_done = opened
                .ok()
                .and_then(|(journal, _)| churn(&journal))
                .is_some();
            let mut random = Random(operations);
            if operations % 3 == 0 {
                // Kill the process first, then fail the power during the next start.
                disk.kill();
                disk.power_off_after(random.below(10));
                drop(open_with(&disk, options()));
            }
            disk.crash(&mut |bound| random.below(bound));
            let report = verify(&disk).unwrap();
            assert!(report.is_sound(), "{operations}: {report}");
            if disk.bytes("inventory").is_some() {
                let incomplete = disk.fork();
                remove(&incomplete, "checkpoint-2-");
                let refused = open_with(&incomplete, options()).map(drop).unwrap_err();
                assert!(refused.to_string().contains("checkpoint-2-1 is missing"));
            }
            let (journal, _) = open_with(&disk, options()).unwrap();
            let quiet = Position {
                shard: ShardId(2),
                index: 1,
            };
            assert_eq!(journal.read(quiet).unwrap(), b"quiet", "{operations}");
            if is_done {
                assert!(operations > 50 && !files(&disk, "cold-").is_empty());
                break;
            }
            assert!(operations < 1000);
        }
    }
}

#[test]
fn the_inventory_is_updated_on_a_completely_full_disk() {
    let disk = backlog();
    disk.set_capacity(Some(0));
    let (journal, _) = open_with(&disk, options()).unwrap();
    let before = files(&disk, "segment-");
    checkpoint(&journal, 1, b"one", &[]).unwrap();
    append(&journal, 1, &[8; 3000]);
    journal.step().unwrap();
    drop(journal);
    assert!(verify(&disk).unwrap().is_sound());
    let newest = files(&disk, "segment-").pop().unwrap();
    assert!(!before.contains(&newest));
    for name in [newest.as_str(), "checkpoint-1-40"] {
        let incomplete = disk.fork();
        remove(&incomplete, name);
        let refused = open_with(&incomplete, options()).map(drop).unwrap_err();
        assert!(refused.to_string().contains(name), "{refused}");
    }
}

#[test]
fn a_full_directory_of_0_1_0_starts_and_gets_an_inventory_once_there_is_space() {
    let disk = backlog();
    as_written_by_0_1_0(&disk);
    disk.set_capacity(Some(0));
    let (journal, _) = open_with(&disk, options()).unwrap();
    assert_eq!(disk.bytes("format").unwrap(), b"menzil journal 2\n");
    disk.set_capacity(None);
    journal.prepare().unwrap();
    checkpoint(&journal, 2, b"two", &[1]).unwrap();
    assert_eq!(files(&disk, "inventory"), INVENTORIES);
    assert_eq!(files(&disk, "checkpoint-2-").len(), 2);
    assert_eq!(disk.bytes("format").unwrap(), b"menzil journal 3\n");
}

#[test]
fn either_copy_of_the_inventory_is_enough() {
    for name in INVENTORIES {
        let disk = backlog();
        disk.set_bytes(name, b"damaged");
        let incomplete = disk.fork();
        remove(&incomplete, "checkpoint-2-");
        let refused = open_with(&incomplete, options()).map(drop);
        assert!(matches!(refused, Err(OpenError::Files { .. })));
        let (journal, _) = open_with(&disk, options()).unwrap();
        assert!(journal.warnings().concat().contains(name));
        drop(journal);
        assert!(verify(&disk).unwrap().is_sound());
    }
}

#[test]
fn a_missing_catalog_in_a_directory_of_0_1_0_is_inferred_from_the_reserves() {
    let disk = MemoryDisk::new(1);
    let (journal, _) = open_with(&disk, options()).unwrap();
    append(&journal, 0, b"guest is deleted");
    for _ in 0..4 {
        append(&journal, 1, &[7; 3000]);
        journal.step().unwrap();
    }
    for shard in 0..2 {
        checkpoint(&journal, shard, b"state", &[]).unwrap();
    }
    journal.prepare().unwrap();
    drop(journal);
    remove(&disk, "inventory");
    remove(&disk, "checkpoint-0-");
    disk.set_bytes("format", b"menzil journal 2\n");
    let refused = open_with(&disk, options()).map(drop).unwrap_err();
    assert!(refused.to_string().contains("checkpoint-0-* is missing"));
    repair_with(&disk, &mut |_| Ok(b"empty".to_vec())).unwrap();
    let (_, replayed) = open_with(&disk, options()).unwrap();
    assert_eq!(replayed.checkpoints.get(&ShardId(0)).unwrap().1, b"empty");
}

#[test]
fn an_interrupted_repair_prevents_a_start_until_the_records_are_salvaged() {
    let whole = backlog();
    let (journal, _) = open_with(&whole, options()).unwrap();
    churn(&journal).unwrap();
    for shard in [3, 3, 3, 3] {
        append(&journal, shard, &[9; 3000]);
        journal.step().unwrap();
    }
    journal.finish().unwrap();
    let last = journal.segments().iter().rev().nth(1).unwrap().segment;
    drop(journal);
    remove(&whole, "checkpoint-1-");
    remove(&whole, &format!("segment-{last:010}"));
    assert_eq!(repair(&whole).unwrap().unmended.len(), 1);
    for operations in 0.. {
        let disk = whole.fork();
        let mut saved = Vec::new();
        let mut run = || {
            repair_with(&disk, &mut |lost| {
                let records = lost.records.iter().map(|index| (lost.read)(*index));
                saved = records.collect::<Result<_, _>>()?;
                Ok(b"empty".to_vec())
            })
        };
        disk.power_off_after(operations);
        let is_done = run().is_ok();
        let mut random = Random(operations);
        disk.crash(&mut |bound| random.below(bound));
        if open_with(&disk.fork(), options()).is_err() {
            run().unwrap();
        }
        assert_eq!(saved.len(), 36, "{operations}");
        let (_, replayed) = open_with(&disk, options()).unwrap();
        assert_eq!(replayed.checkpoints.get(&ShardId(1)).unwrap().1, b"empty");
        assert_eq!(replayed.payloads(3).len(), 3, "{operations}");
        if is_done {
            break;
        }
        assert!(operations < 1000);
    }
}
