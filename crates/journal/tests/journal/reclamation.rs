//! Space reclamation: the few live records of a segment move to a cold file without loss.
#![expect(deprecated, reason = "keeps the released read methods tested")]
#![expect(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "acceptable in tests"
)]

use menzil_journal::testing::MemoryDisk;
use menzil_journal::{Journal, Options, ReadError, Space, dump, repair, verify};
use menzil_model::{Position, ShardId};

use crate::common::{self, Replayed, SEGMENT, append, checkpoint, small_options};

const SHARD: ShardId = ShardId(1);
const RECORDS: u64 = 1000;
/// The live records, which are in the first four segments.
const LIVE: [u64; 5] = [3, 90, 200, 310, 420];

fn options() -> Options {
    Options {
        segment_bytes: SEGMENT,
        evacuation_reserve_bytes: 16 << 10,
        ..small_options()
    }
}

fn payload(index: u64) -> Vec<u8> {
    vec![index as u8; 500 + index as usize % 300]
}

/// Opens the journal, and restores the references of the live records.
fn open(disk: &MemoryDisk) -> Journal<MemoryDisk> {
    let journal = Journal::open(disk.clone(), options(), &mut Replayed::default()).unwrap();
    let committed = journal.committed(SHARD);
    for index in LIVE.into_iter().filter(|index| *index <= committed) {
        assert_eq!(
            journal.restore_references(SHARD, index, 1, 1),
            1,
            "record {index}"
        );
    }
    journal.finish_restoring_references();
    journal
}

fn fill(journal: &Journal<MemoryDisk>) {
    for index in 1..=RECORDS {
        append(journal, 1, &payload(index));
        if index % 5 == 0 {
            journal.step().unwrap();
        }
    }
}

fn read(journal: &Journal<MemoryDisk>, index: u64) -> Result<Vec<u8>, ReadError> {
    let shard = SHARD;
    journal.read(Position { shard, index })
}

fn files(disk: &MemoryDisk, kind: &str) -> Vec<String> {
    let names = (0..60).map(|id| format!("{kind}-{id:010}"));
    names.filter(|name| disk.bytes(name).is_some()).collect()
}

/// Returns a journal whose live records are in a cold file, and whose old segments are freed.
fn reclaimed() -> (MemoryDisk, Journal<MemoryDisk>) {
    let disk = MemoryDisk::new(1);
    let journal = open(&disk);
    fill(&journal);
    checkpoint(&journal, 1, b"state", &LIVE).unwrap();
    let before = files(&disk, "segment").len();
    let reclaimed = journal.reclaim_step().unwrap().unwrap();
    assert_eq!((reclaimed.records, reclaimed.files), (5, 4));
    assert_eq!(
        files(&disk, "segment").len(),
        before,
        "not before a checkpoint"
    );
    checkpoint(&journal, 1, b"state", &LIVE).unwrap();
    assert!(files(&disk, "segment").len() <= before - 3);
    assert_eq!(files(&disk, "cold").len(), 1);
    assert_eq!(journal.reclaim_step().unwrap(), None);
    (disk, journal)
}

#[test]
fn moved_records_are_read_from_the_cold_file_until_it_is_freed() {
    let (disk, journal) = reclaimed();
    for index in LIVE {
        assert_eq!(read(&journal, index).unwrap(), payload(index));
    }
    assert!(matches!(read(&journal, 4), Err(ReadError::Gone(_))));
    drop(journal);
    let report = verify(&disk).unwrap();
    assert!(report.is_sound(), "{report}");
    assert_eq!((report.cold_files, report.cold_records), (1, 5));
    assert_eq!(report.missing(SHARD, &[3, 4, 90, 420]), [4]);
    let mut dumped = 0;
    dump(&disk, &mut |found| {
        dumped += u64::from(matches!(found, menzil_journal::Dumped::Cold { .. }));
    })
    .unwrap();
    assert_eq!(dumped, 1);
    let journal = open(&disk);
    for index in LIVE {
        assert_eq!(read(&journal, index).unwrap(), payload(index));
    }
    checkpoint(&journal, 1, b"state", &[]).unwrap();
    assert!(files(&disk, "cold").is_empty());
    assert!(files(&disk, "directory").len() < 4);
}

#[test]
fn a_cold_file_with_a_damaged_sidecar_is_scanned() {
    let (disk, journal) = reclaimed();
    drop(journal);
    let sidecar = files(&disk, "cold")[0].replace("cold", "directory");
    let mut bytes = disk.bytes(&sidecar).unwrap();
    bytes[40] ^= 1;
    disk.set_bytes(&sidecar, &bytes);
    let journal = open(&disk);
    for index in LIVE {
        assert_eq!(read(&journal, index).unwrap(), payload(index));
    }
    journal.prepare().unwrap();
    bytes[40] ^= 1;
    assert_eq!(
        disk.bytes(&sidecar).unwrap(),
        bytes,
        "the sidecar is rebuilt identically"
    );
}

#[test]
fn a_damaged_cold_record_is_reported_and_affects_no_other_record() {
    let (disk, journal) = reclaimed();
    drop(journal);
    let name = files(&disk, "cold")[0].clone();
    let mut bytes = disk.bytes(&name).unwrap();
    let start = bytes.windows(100).position(|part| part == [90; 100]);
    bytes[start.unwrap() + 50] ^= 1;
    disk.set_bytes(&name, &bytes);
    let journal = open(&disk);
    assert!(matches!(read(&journal, 90), Err(ReadError::Corrupt { .. })));
    for index in [3, 200, 310, 420] {
        assert_eq!(read(&journal, index).unwrap(), payload(index));
    }
    drop(journal);
    let report = verify(&disk).unwrap();
    assert_eq!(report.quarantined.len(), 1, "{report}");
    assert_eq!(report.quarantined[0].position.index, 90);
    let actions = repair(&disk).unwrap().actions;
    assert_eq!(actions.len(), 1, "{actions:?}");
    let report = verify(&disk).unwrap();
    assert!(report.is_sound(), "{report}");
    assert_eq!(report.missing(SHARD, &LIVE), [90]);
    assert!(disk.bytes(&format!("quarantine-{name}")).is_some());
}

#[test]
fn reclamation_survives_a_power_failure_at_any_operation() {
    let disk = MemoryDisk::new(2);
    let journal = open(&disk);
    fill(&journal);
    checkpoint(&journal, 1, b"state", &LIVE).unwrap();
    drop(journal);
    let mut done = false;
    let mut operations = 0;
    while !done {
        for keep in [0, 1] {
            let disk = disk.fork();
            let journal = open(&disk);
            disk.power_off_after(operations);
            done =
                journal.reclaim_step().is_ok() && checkpoint(&journal, 1, b"state", &LIVE).is_ok();
            drop(journal);
            disk.crash(&mut |bound| if keep == 1 { bound - 1 } else { 0 });
            let journal = open(&disk);
            let uses = journal.segments();
            let live: u64 = uses.iter().map(|file| file.live_records).sum();
            assert_eq!(live, 5, "{operations}");
            for index in LIVE {
                assert_eq!(
                    read(&journal, index).unwrap(),
                    payload(index),
                    "{operations}"
                );
            }
            // Reclamation resumes, and leaves no extra files.
            while journal.reclaim_step().unwrap().is_some() {}
            checkpoint(&journal, 1, b"state", &LIVE).unwrap();
            checkpoint(&journal, 1, b"state", &LIVE).unwrap();
            assert_eq!(files(&disk, "cold").len(), 1, "{operations}");
            assert!(journal.segments().len() <= 5, "{operations}");
        }
        operations += 1;
    }
    assert!(operations > 10);
}

#[test]
fn reclamation_uses_its_reserve_on_a_full_disk() {
    let disk = MemoryDisk::new(3);
    let journal = open(&disk);
    fill(&journal);
    checkpoint(&journal, 1, b"state", &LIVE).unwrap();
    journal.prepare().unwrap();
    disk.set_capacity(Some(disk.used()));
    let mut more = 0;
    while journal.has_room(1000) {
        append(&journal, 1, &[1; 1000]);
        journal.step().unwrap();
        more += 1;
    }
    assert_eq!(journal.space(), Space::Full);
    assert!(more > 10);
    let reclaimed = journal.reclaim_step().unwrap().unwrap();
    assert_eq!(reclaimed.records, 5);
    checkpoint(&journal, 1, b"state", &LIVE).unwrap();
    assert_eq!(journal.prepare().unwrap(), Space::Ample);
    assert!(journal.has_room(1000));
    assert!(
        disk.bytes("evacuation-reserve").is_some(),
        "the reserve is recreated"
    );
    for index in LIVE {
        assert_eq!(read(&journal, index).unwrap(), payload(index));
    }
}

#[test]
fn the_debt_is_the_dead_space_above_the_allowance() {
    let disk = MemoryDisk::new(4);
    let journal = open(&disk);
    fill(&journal);
    assert_eq!(journal.reclamation_debt_bytes(), 0);
    checkpoint(&journal, 1, b"state", &LIVE).unwrap();
    journal.reclaim_step().unwrap();
    let debt = journal.reclamation_debt_bytes();
    assert!((SEGMENT..4 * SEGMENT).contains(&debt), "{debt}");
    journal.reclaim_step().unwrap();
    assert_eq!(journal.reclamation_debt_bytes(), 0);
}

#[test]
fn many_small_cold_files_are_merged() {
    let disk = MemoryDisk::new(5);
    let journal = open(&disk);
    let mut live = Vec::new();
    for round in 0..20 {
        for _ in 0..200 {
            append(&journal, 1, &[round; 800]);
            journal.step().unwrap();
        }
        live.push(1 + 200 * u64::from(round));
        checkpoint(&journal, 1, b"state", &live).unwrap();
        while journal.reclaim_step().unwrap().is_some() {}
    }
    checkpoint(&journal, 1, b"state", &live).unwrap();
    assert!(
        files(&disk, "cold").len() <= 9,
        "{:?}",
        files(&disk, "cold")
    );
    for (round, index) in (0..).zip(&live) {
        assert_eq!(read(&journal, *index).unwrap(), [round; 800]);
    }
}

/// The journal's threads run while records are appended, released, moved and read.
#[test]
fn live_records_stay_readable_during_concurrent_reclamation_and_checkpoints() {
    let disk = MemoryDisk::new(6);
    let options = Options {
        evacuate_every: std::time::Duration::from_millis(1),
        evacuate_age_segments: 1,
        ..options()
    };
    let journal = Journal::open(disk, options, &mut Replayed::default()).unwrap();
    journal.finish_restoring_references();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| journal.run(|_| {}));
        let mut live = Vec::new();
        for round in 0..200_u64 {
            let mut batch = journal.batch();
            for n in 0..40 {
                let index = 1 + round * 40 + n;
                let encode = |bytes: &mut Vec<u8>| bytes.extend_from_slice(&payload(index));
                batch.append(SHARD, menzil_model::Class::Message, 1, encode);
                if index % 97 == 0 {
                    live.push(index);
                } else {
                    batch.release(SHARD, index, 1);
                }
            }
            if round % 3 == 0 && live.len() > 20 {
                batch.release(SHARD, live.remove(0), 1);
            }
            drop(batch);
            let freeze = journal.freeze(SHARD);
            common::eventually("the commit", || journal.committed(SHARD) >= freeze.index());
            if round % 5 == 0 {
                journal.install_checkpoint(freeze, &[b"state"]).unwrap();
            }
            for (index, read) in live.iter().zip(journal.read_many(SHARD, &live)) {
                assert_eq!(read.unwrap(), payload(*index));
            }
        }
        journal.close();
        writer.join().unwrap().unwrap();
    });
    let counters = journal.counters();
    assert!(counters.records_evacuated > 20, "{counters:?}");
    assert!(counters.segments_recycled > 20, "{counters:?}");
    assert_eq!(counters.released_unknown, 0);
}
