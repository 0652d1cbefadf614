//! Random workloads with damage and repairs. Records that were intact before a repair, or committed
//! after it, must stay readable.
#![expect(deprecated, reason = "keeps the released read methods tested")]
#![expect(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    clippy::wildcard_enum_match_arm,
    reason = "acceptable in tests"
)]

use std::collections::{BTreeMap, BTreeSet};

use menzil_journal::testing::MemoryDisk;
use menzil_journal::{Disk as _, Dumped, Journal, Options, ReadError, dump, repair, verify};
use menzil_model::{Class, Position, ShardId};

use crate::common::{self, Random, Replayed, append_class, small_options};

/// The shard and index of a record.
type Name = (u32, u64);

/// A record and its location on disk.
struct Stored {
    file: String,
    position: Position,
    offset: u64,
    payload: Vec<u8>,
    /// The offset of the record's batch.
    batch: u64,
}

fn stored(disk: &MemoryDisk) -> Vec<Stored> {
    let mut stored = Vec::new();
    let mut file = String::new();
    let mut within = 0;
    dump(disk, &mut |dumped| match *dumped {
        Dumped::Segment { segment, .. } => file = format!("segment-{segment:010}"),
        Dumped::Cold { file: cold, .. } => file = format!("cold-{cold:010}"),
        Dumped::Batch { offset, .. } => within = offset,
        Dumped::Record {
            position,
            offset,
            payload,
            dropped: 0,
            ..
        } => stored.push(Stored {
            file: file.clone(),
            position,
            offset,
            payload: payload.to_vec(),
            batch: within,
        }),
        _ => {}
    })
    .unwrap();
    stored
}

/// File and offset of the newest batch.
fn last_batch(disk: &MemoryDisk) -> Option<(String, u64)> {
    let mut file = None;
    let mut last = None;
    dump(disk, &mut |dumped| match dumped {
        Dumped::Segment { segment, .. } => file = Some(format!("segment-{segment:010}")),
        Dumped::Cold { .. } => file = None,
        Dumped::Batch { number, offset, .. } => {
            last = last
                .clone()
                .max(file.clone().map(|file| (*number, file, *offset)));
        }
        _ => {}
    })
    .unwrap();
    last.map(|(_, file, offset)| (file, offset))
}

fn intact_records(disk: &MemoryDisk) -> BTreeMap<Name, Vec<u8>> {
    let name = |record: &Stored| (record.position.shard.0, record.position.index);
    let records = stored(disk);
    records
        .iter()
        .map(|record| (name(record), record.payload.clone()))
        .collect()
}

/// A random workload and its live records.
struct Workload {
    disk: MemoryDisk,
    random: Random,
    needed: BTreeMap<Name, Vec<u8>>,
    seed: u64,
}

const SHARDS: u64 = 3;

impl Workload {
    fn new(seed: u64) -> Self {
        let disk = MemoryDisk::new(seed);
        if seed.is_multiple_of(2) {
            disk.pad_to_sectors();
        }
        let random = Random(seed);
        let needed = BTreeMap::new();
        Self {
            disk,
            random,
            needed,
            seed,
        }
    }

    /// Opens the journal, and checks that all live records are present.
    fn open(&self) -> Journal<MemoryDisk> {
        let options = Options {
            evacuation_reserve_bytes: 16 << 10,
            ..small_options()
        };
        let opened = Journal::open(self.disk.clone(), options, &mut Replayed::default());
        let journal = opened.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
        for (shard, index) in self.needed.keys() {
            let shard = ShardId(*shard);
            let there = journal.restore_references(shard, *index, 1, 1);
            let position = Position {
                shard,
                index: *index,
            };
            assert_eq!(there, 1, "seed {}: {position} is not there", self.seed);
        }
        journal.finish_restoring_references();
        for shard in 1..=SHARDS as u32 {
            self.read_together(&journal, shard);
        }
        journal
    }

    /// Reads all indexes of a shard in one call, including those without a record.
    fn read_together(&self, journal: &Journal<MemoryDisk>, shard: u32) {
        let all: Vec<u64> = (1..=journal.committed(ShardId(shard))).collect();
        let read = journal.read_many(ShardId(shard), &all);
        for (index, read) in all.into_iter().zip(read) {
            match self.needed.get(&(shard, index)) {
                Some(payload) => assert!(
                    read.as_ref().is_ok_and(|read| read == payload),
                    "seed {}: {shard}:{index} {read:?}",
                    self.seed
                ),
                None => assert!(
                    matches!(read, Ok(_) | Err(ReadError::Gone(_))),
                    "seed {}: {read:?}",
                    self.seed
                ),
            }
        }
    }

    fn append(&mut self, journal: &Journal<MemoryDisk>) {
        let shard = 1 + self.random.below(SHARDS) as u32;
        let class = match self.random.below(10) {
            0 => Class::Topology,
            1 => Class::Session,
            _ => Class::Message,
        };
        let length = match self.random.below(20) {
            0 => 5000,
            1..4 => 900,
            _ => 40,
        };
        let byte = self.random.next() as u8;
        let payload = vec![byte; self.random.below(length) as usize];
        let position = append_class(journal, shard, class, &payload);
        self.needed.insert((shard, position.index), payload);
    }

    /// Releases a random subset of the live records.
    fn release(&mut self, journal: &Journal<MemoryDisk>) {
        let keep = 1 + self.random.below(5);
        let mut batch = journal.batch();
        let random = &mut self.random;
        self.needed.retain(|(shard, index), _| {
            let stays = random.below(6) < keep;
            if !stays {
                batch.release(ShardId(*shard), *index, 1);
            }
            stays
        });
    }

    fn run(&mut self, journal: &Journal<MemoryDisk>) {
        for _ in 0..self.random.below(60) {
            for _ in 0..=self.random.below(12) {
                self.append(journal);
            }
            journal.step().unwrap();
        }
        if self.random.below(3) == 0 {
            self.release(journal);
            let shards = 1 + self.random.below(SHARDS) as u32;
            for shard in 1..=shards {
                let freeze = journal.freeze(ShardId(shard));
                journal.install_checkpoint(freeze, &[b"state"]).unwrap();
            }
            while self.random.below(2) == 0 && journal.reclaim_step().unwrap().is_some() {}
        }
        if self.random.below(2) == 0 {
            journal.prepare().unwrap();
        }
    }

    /// Damages random records, each in a different batch so that it can be identified. The last
    /// batch is spared, because damage there looks like a torn write.
    fn damage(&mut self) {
        let records = stored(&self.disk);
        let Some(last) = last_batch(&self.disk) else {
            return;
        };
        let mut batches = BTreeSet::from([last]);
        for _ in 0..self.random.below(6) {
            let at = self.random.below(records.len() as u64) as usize;
            // Often choose the newest segment, which will grow again.
            let recent = self.random.below(2) == 0;
            let record = if recent {
                records.iter().rev().nth(at % 40)
            } else {
                records.get(at)
            };
            let Some(record) = record else { continue };
            if !batches.insert((record.file.clone(), record.batch)) {
                continue;
            }
            let mut bytes = self.disk.bytes(&record.file).unwrap();
            let offset = match self.random.below(4) {
                0 => record.offset + self.random.below(32),
                1 => record.batch + self.random.below(64),
                _ if record.payload.is_empty() => record.offset + 12,
                _ => record.offset + 32 + self.random.below(record.payload.len() as u64),
            };
            *bytes.get_mut(offset as usize).unwrap() ^= 1 << self.random.below(8);
            self.disk.set_bytes(&record.file, &bytes);
        }
    }

    /// Damages and repairs the directory. The undamaged records stay live.
    fn repair(&mut self) {
        let before = intact_records(&self.disk);
        self.damage();
        let left = intact_records(&self.disk);
        assert!(before.len() - left.len() <= 6, "seed {}", self.seed);
        let report = repair(&self.disk).unwrap();
        assert!(report.unmended.is_empty(), "seed {}: {report}", self.seed);
        let again = verify(&self.disk).unwrap();
        assert!(again.is_sound(), "seed {}: {report}\n{again}", self.seed);
        let after = intact_records(&self.disk);
        for (name, payload) in &left {
            assert_eq!(
                after.get(name),
                Some(payload),
                "seed {}: {report}",
                self.seed
            );
        }
        self.needed.retain(|name, _| left.contains_key(name));
    }
}

#[test]
fn intact_records_survive_any_number_of_repairs() {
    let mut holes = 0;
    for seed in 0..40 {
        let mut workload = Workload::new(seed);
        for _ in 0..4 {
            let journal = workload.open();
            workload.run(&journal);
            drop(journal);
            workload.disk.kill();
            // A start writes an end marker, so that damage is not mistaken for a torn tail.
            drop(workload.open());
            let before = workload.needed.len();
            workload.repair();
            holes += before - workload.needed.len();
        }
        drop(workload.open());
    }
    assert!(holes > 150, "{holes}");
}

#[test]
fn a_log_without_its_last_segments_is_refused_until_it_is_repaired() {
    let disk = MemoryDisk::new(1);
    let (journal, _) = common::open(&disk).unwrap();
    for _ in 0..20 {
        common::append(&journal, 1, &[7; 10_000]);
        journal.step().unwrap();
    }
    drop(journal);
    for name in disk.list().unwrap() {
        if name.starts_with("segment-") && name != "segment-0000000001" {
            disk.remove(&name).unwrap();
        }
    }
    let refused = common::open(&disk).map(drop).unwrap_err().to_string();
    assert!(
        refused.contains("segment-0000000002 is missing"),
        "{refused}"
    );
    // Without an inventory, as 0.1.0 wrote it.
    disk.remove("inventory").unwrap();
    disk.remove("inventory.copy").unwrap();
    disk.set_bytes("format", b"menzil journal 2\n");
    let refused = common::open(&disk).map(drop).unwrap_err().to_string();
    assert!(refused.contains("continued after segment 1"), "{refused}");
    assert_eq!(verify(&disk).unwrap().refusals.len(), 1);
    let actions = repair(&disk).unwrap().actions.concat();
    assert!(actions.contains("later records are lost"), "{actions}");
    let (_, replayed) = common::open(&disk).unwrap();
    assert_eq!(replayed.payloads(1).len(), 6);
}

#[test]
fn a_repair_finishes_the_renames_of_an_interrupted_one() {
    let first = "segment-0000000001";
    let second = "segment-0000000002";
    // The two files were swapped. The repair stopped after it had moved one of them, or both.
    for is_second_moved in [false, true] {
        let disk = MemoryDisk::new(1);
        let (journal, _) = common::open(&disk).unwrap();
        for _ in 0..20 {
            common::append(&journal, 1, &[7; 10_000]);
            journal.step().unwrap();
        }
        drop(journal);
        disk.rename(first, &format!("{first}-by-its-header"))
            .unwrap();
        let moved = format!("{second}-by-its-header");
        disk.rename(second, if is_second_moved { &moved } else { first })
            .unwrap();
        repair(&disk).unwrap();
        let (_, replayed) = common::open(&disk).unwrap();
        assert_eq!(replayed.payloads(1), vec![vec![7; 10_000]; 20]);
    }
}
