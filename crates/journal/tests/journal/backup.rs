//! Backups of a journal that recycles segments and reclaims space between any two chunks.
#![expect(deprecated, reason = "keeps the released read methods tested")]
#![expect(clippy::unwrap_used, reason = "acceptable in tests")]

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use menzil_journal::backup::{BackupError, Extent, LogTail, Next, Receiver, Sender, Until};
use menzil_journal::backup::{
    RecordSplitter, finalize_download, restore, restore_downloaded, span,
};
use menzil_journal::testing::MemoryDisk;
use menzil_journal::{Disk, Journal, Options, OsDisk, Space, verify};
use menzil_model::{Position, ShardId};

use crate::common::{Random, Replayed, SEGMENT, append, open_with, small_options};

thread_local!(static SECONDS: Cell<u32> = const { Cell::new(1) });

fn options() -> Options {
    Options {
        clock: || SECONDS.get(),
        ..small_options()
    }
}

fn payload(position: Position) -> Vec<u8> {
    format!("{position} ").repeat(300).into_bytes()
}

/// A workload on two shards, in which a few records stay live for a long time.
struct Load<'a> {
    journal: &'a Journal<MemoryDisk>,
    random: Random,
    live: BTreeSet<Position>,
    /// Each record, with its time and the set of live records after it was appended.
    history: Vec<(Position, u32, BTreeSet<Position>)>,
}

impl<'a> Load<'a> {
    fn new(journal: &'a Journal<MemoryDisk>, seed: u64) -> Self {
        Self {
            journal,
            random: Random(seed),
            live: BTreeSet::new(),
            history: Vec::new(),
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            SECONDS.set(SECONDS.get() + 1);
            (0..10).for_each(|_| self.append());
            self.journal.step().unwrap();
            match self.random.below(4) {
                0 => self.checkpoint(1),
                1 => self.checkpoint(2),
                _ => drop(self.journal.reclaim_step().unwrap()),
            }
        }
    }

    fn append(&mut self) {
        let shard = ShardId(1 + u32::from(self.random.below(2) == 0));
        let position = Position {
            shard,
            index: self.journal.appended(shard) + 1,
        };
        append(self.journal, shard.0, &payload(position));
        self.live.retain(|old| {
            let life = if old.index % 17 == 0 { 200 } else { 3 };
            let stays = old.shard != shard || old.index + life > position.index;
            if !stays {
                self.journal.batch().release(shard, old.index, 1);
            }
            stays
        });
        self.live.insert(position);
        self.history
            .push((position, SECONDS.get(), self.live.clone()));
    }

    fn checkpoint(&self, shard: u32) {
        let freeze = self.journal.freeze(ShardId(shard));
        self.journal
            .install_checkpoint(freeze, &[b"state"])
            .unwrap();
    }

    fn round(&mut self, sender: &mut Sender<'_, MemoryDisk>) -> Vec<u8> {
        let mut round = Vec::new();
        loop {
            match sender.read().unwrap() {
                Next::Part(bytes) => round.extend(bytes),
                Next::Last(bytes) => return [round, bytes].concat(),
            }
            self.run(2);
        }
    }

    /// Checks that a restore has exactly the first `count` records of the history.
    fn check(&self, backup: &MemoryDisk, until: Until, count: usize) {
        let target = MemoryDisk::new(2);
        restore(backup, &target, until).unwrap();
        target.crash(&mut |_| 0);
        assert!(verify(&target).unwrap().is_sound(), "{until:?}");
        let (journal, _) = open_with(&target, options()).unwrap();
        let committed = journal.committed(ShardId(1)) + journal.committed(ShardId(2));
        assert_eq!(committed, count as u64, "{until:?}");
        for position in &self.history.get(count - 1).unwrap().2 {
            assert_eq!(journal.read(*position).unwrap(), payload(*position));
        }
    }
}

#[test]
fn the_records_of_an_extent_are_found_however_it_is_divided() {
    let (journal, _) = open_with(&MemoryDisk::new(1), options()).unwrap();
    let mut tail = journal.tail();
    let payloads: Vec<_> = (0..40)
        .map(|byte| vec![byte; usize::from(byte) * 13])
        .collect();
    for batch in payloads.chunks(7) {
        for payload in batch {
            append(&journal, 1, payload);
        }
        journal.step().unwrap();
    }
    let extent = tail.next_step().unwrap().unwrap().extent;
    let mut bytes = Vec::new();
    tail.read(&extent, extent.range.clone(), &mut bytes)
        .unwrap();
    for size in (1..100).chain([bytes.len()]) {
        let mut splitter = RecordSplitter::new(&extent);
        let mut found = Vec::new();
        for (start, part) in extent.range.clone().step_by(size).zip(bytes.chunks(size)) {
            splitter.split(start, part, &mut |record| {
                found.push(record.payload.unwrap().to_vec());
            });
        }
        assert!(
            found == payloads && !splitter.is_damaged(),
            "parts of {size} bytes"
        );
    }
}

#[test]
fn a_time_that_a_wrong_clock_has_skipped_is_found_where_the_clock_was_right() {
    for (times, count) in [
        ([5000, 9000, 5001, 5002, 5003], 3),
        ([5000, 5001, 5002, 100, 5003], 2),
    ] {
        let (journal, _) = open_with(&MemoryDisk::new(1), options()).unwrap();
        let mut load = Load::new(&journal, 1);
        for seconds in times {
            SECONDS.set(seconds);
            load.append();
            journal.step().unwrap();
        }
        let mut sender = journal.backup().unwrap();
        let mut stream = Vec::new();
        loop {
            match sender.read().unwrap() {
                Next::Part(bytes) => stream.extend(bytes),
                Next::Last(bytes) => {
                    stream.extend(bytes);
                    break;
                }
            }
        }
        let backup = MemoryDisk::new(1);
        Receiver::new(&backup)
            .unwrap()
            .round(&mut stream.as_slice())
            .unwrap();
        load.check(&backup, Until::Time(5002), count);
    }
}

#[test]
fn a_backup_is_restored_to_its_end_a_time_or_a_position() {
    for seed in 0..4 {
        let (journal, _) = open_with(&MemoryDisk::new(seed), options()).unwrap();
        let mut load = Load::new(&journal, seed);
        load.run(60);
        let backup = MemoryDisk::new(1);
        let mut sender = journal.backup().unwrap();
        let mut receiver = Receiver::new(&backup).unwrap();
        let began = load.history.len();
        let before = journal.counters();
        let mut count = 0;
        for _ in 0..3 {
            count = load.history.len();
            receiver.round(&mut &load.round(&mut sender)[..]).unwrap();
            load.check(&backup, Until::End, count);
        }
        assert!(journal.counters().segments_recycled > before.segments_recycled);
        assert!(journal.counters().records_evacuated > before.records_evacuated);
        assert!(
            backup
                .list()
                .unwrap()
                .iter()
                .any(|name| name.starts_with("cold"))
        );

        let round = load.round(&mut sender);
        receiver.round(&mut &round[..round.len() - 99]).unwrap_err();
        backup.crash(&mut |bound| load.random.below(bound));
        load.check(&backup, Until::End, count);

        let span = span(&backup).unwrap();
        for (at, (position, seconds, _)) in load.history.iter().enumerate().step_by(67) {
            if span.indexes[&position.shard].contains(&position.index) {
                load.check(&backup, Until::Position(*position), at + 1);
                load.check(&backup, Until::Time(*seconds), at / 10 * 10);
                continue;
            }
            assert!(!(began..count).contains(&at), "seed {seed}, {position}");
            for until in [
                Until::Position(*position),
                Until::Time(seconds - u32::from(at < began)),
            ] {
                let refused = restore(&backup, &MemoryDisk::new(2), until);
                assert!(matches!(refused, Err(BackupError::Outside(_))), "{until:?}");
            }
        }
    }
}

#[test]
fn an_unfinished_or_incomplete_backup_is_refused() {
    let (journal, _) = open_with(&MemoryDisk::new(0), options()).unwrap();
    let mut load = Load::new(&journal, 0);
    load.run(40);
    let backup = MemoryDisk::new(1);
    let mut receiver = Receiver::new(&backup).unwrap();
    assert!(matches!(span(&backup), Err(BackupError::Unfinished)));
    receiver
        .round(&mut &load.round(&mut journal.backup().unwrap())[..])
        .unwrap();
    for name in backup.list().unwrap() {
        let incomplete = backup.fork();
        incomplete.remove(&name).unwrap();
        assert!(span(&incomplete).is_err(), "{name}");
    }
}

#[test]
fn a_full_disk_aborts_a_backup_that_pins_dead_segments() {
    let disk = MemoryDisk::new(0);
    let (journal, _) = open_with(&disk, options()).unwrap();
    let mut sender = journal.backup().unwrap();
    disk.set_capacity(Some(12 * SEGMENT));
    let mut load = Load::new(&journal, 0);
    while journal.space() == Space::Ample {
        assert_eq!(journal.counters().segments_recycled, 0);
        load.run(1);
    }
    load.checkpoint(1);
    assert_eq!(journal.prepare().unwrap(), Space::Ample);
    assert!(matches!(sender.read(), Err(BackupError::Overtaken)));
}

fn copy(
    tail: &mut LogTail<'_, MemoryDisk>,
    extent: &Extent<<MemoryDisk as Disk>::File>,
    to: &Path,
) {
    let mut bytes = Vec::new();
    tail.read(extent, extent.range.clone(), &mut bytes).unwrap();
    let mut options = File::options();
    let options = options.write(true).create(true).truncate(false);
    let file = options.open(to.join(&extent.name)).unwrap();
    file.set_len(extent.length).unwrap();
    file.write_all_at(&bytes, extent.range.start).unwrap();
}

#[test]
fn a_base_and_the_log_that_overlaps_it_are_restored_whole() {
    for seed in 0..3 {
        let name = format!("tail-{seed}-{}", std::process::id());
        let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
        let [backup, target] =
            ["backup", "target"].map(|one| OsDisk::new(directory.join(one)).unwrap());
        let (journal, _) = open_with(&MemoryDisk::new(seed), options()).unwrap();
        let mut load = Load::new(&journal, seed);
        load.run(60);
        let mut tail = journal.tail();
        let before = journal.counters();
        load.run(5);
        let mut base = journal.start_base_backup().unwrap();
        while let Some((name, bytes)) = base.next_checkpoint().unwrap() {
            fs::write(backup.path().join(name), bytes).unwrap();
        }
        load.run(5);
        for extent in base.close().unwrap() {
            if let Some((name, bytes)) = base.sidecar(&extent) {
                fs::write(backup.path().join(name), bytes).unwrap();
            }
            copy(&mut base.tail, &extent, backup.path());
            load.run(2);
        }
        drop(base);
        for _ in 0..10 {
            load.run(3);
            while let Some(step) = tail.next_step().unwrap() {
                copy(&mut tail, &step.extent, backup.path());
                tail.advance(step.end_position);
            }
            assert_eq!(tail.bytes_behind(), 0);
        }
        assert!(journal.counters().segments_recycled > before.segments_recycled);

        // Bytes after the mark belong to an object that was not complete.
        let end = tail.position().clone();
        let count = load.history.len();
        load.run(1);
        let step = tail.next_step().unwrap().unwrap();
        copy(&mut tail, &step.extent, backup.path());
        finalize_download(&backup, &end).unwrap();
        restore_downloaded(&backup, &target, &end, &mut || Ok(())).unwrap();
        assert!(verify(&target).unwrap().is_sound(), "seed {seed}");
        let restored = Journal::open(target, options(), &mut Replayed::default()).unwrap();
        let committed = restored.committed(ShardId(1)) + restored.committed(ShardId(2));
        assert_eq!(committed, count as u64, "seed {seed}");
        for position in &load.history[count - 1].2 {
            assert_eq!(restored.read(*position).unwrap(), payload(*position));
        }
        fs::remove_dir_all(directory).unwrap();
    }
}

#[test]
fn a_tail_resumes_only_in_the_log_that_it_has_followed() {
    let [ours, other, shorter] =
        [0, 1, 2].map(|seed| open_with(&MemoryDisk::new(seed), options()).unwrap().0);
    let mut tail = ours.tail();
    let mut load = Load::new(&ours, 0);
    load.run(3);
    while let Some(step) = tail.next_step().unwrap() {
        tail.advance(step.end_position);
    }
    load.run(1);
    Load::new(&other, 1).run(4);
    Load::new(&shorter, 0).run(1);
    assert!(!other.tail().resume(tail.position().clone()).unwrap());
    assert!(!shorter.tail().resume(tail.position().clone()).unwrap());
    let mut resumed = ours.tail();
    assert!(resumed.resume(tail.position().clone()).unwrap());
    let [expected, next] = [tail, resumed].map(|mut one| one.next_step().unwrap().unwrap());
    assert_eq!(
        (next.extent.range, next.end_position),
        (expected.extent.range, expected.end_position)
    );
}

#[test]
fn a_tail_keeps_segments_only_up_to_its_limit() {
    for (bytes_max, is_kept) in [(u64::MAX, true), (2 * SEGMENT, false)] {
        let (journal, _) = open_with(&MemoryDisk::new(0), options()).unwrap();
        let mut tail = journal.tail();
        tail.set_retained_bytes_max(bytes_max);
        Load::new(&journal, 0).run(60);
        assert_eq!(journal.counters().segments_recycled == 0, is_kept);
        let step = tail.next_step();
        assert_eq!(matches!(step, Err(BackupError::Overtaken)), !is_kept);
        assert_eq!(step.is_ok_and(|step| step.is_some()), is_kept);
    }
}
