//! Segments of several MiB in real files: the bytes written to them, and the bytes that a start
//! reads.
#![expect(deprecated, reason = "keeps the released read methods tested")]
#![expect(clippy::unwrap_used, reason = "a test helper may panic")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use menzil_journal::{Journal, Options, OsDisk, repair, verify};
use menzil_model::{Class, Position, ShardId};

use crate::common::Replayed;

const SHARD: ShardId = ShardId(1);
const RECORD_BYTES: usize = 2000;

struct Directory(PathBuf);

impl Directory {
    fn new(name: &str) -> Self {
        let name = format!("{name}-{}", std::process::id());
        Self(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name))
    }

    fn open(&self) -> (Journal<OsDisk>, Replayed) {
        let options = Options {
            segment_bytes: 16 << 20,
            lazy_delay: Duration::from_hours(1),
            ..Options::default()
        };
        let mut replayed = Replayed::default();
        let journal = Journal::open(OsDisk::new(&self.0).unwrap(), options, &mut replayed).unwrap();
        (journal, replayed)
    }

    fn damage(&self, offset: u64, bytes: &[u8]) {
        let path = self.0.join("segment-0000000001");
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(bytes, offset).unwrap();
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

fn payload(index: u64) -> Vec<u8> {
    index.to_le_bytes().repeat(RECORD_BYTES / 8)
}

/// Commits batches of that many records each.
fn write(journal: &Journal<OsDisk>, batches: &[u64]) {
    for count in batches {
        for _ in 0..*count {
            let payload = payload(journal.appended(SHARD) + 1);
            journal.append(SHARD, Class::Message, 1, |bytes| bytes.extend(payload));
        }
        journal.step().unwrap();
    }
}

/// A checkpoint after 1,000 records, with its resume point.
fn write_and_checkpoint(journal: &Journal<OsDisk>) {
    write(journal, &[500, 500]);
    let point = journal.resume_point().unwrap();
    let freeze = journal.freeze(SHARD);
    journal.install_checkpoint(freeze, &[b"state"]).unwrap();
    journal.save_resume_point(&point).unwrap();
}

#[test]
fn large_batches_are_written_once() {
    let directory = Directory::new("once");
    let (journal, _) = directory.open();
    write(&journal, &[500; 40]);
    let counters = journal.counters();
    assert!(counters.zero_bytes < counters.bytes / 100, "{counters:?}");
}

#[test]
fn batches_of_any_length_are_replayed_across_segments() {
    let directory = Directory::new("lengths");
    let batches = [1, 1, 700, 1, 3000, 2, 1031, 1032, 1, 4000, 1];
    write(&directory.open().0, &batches);
    let (journal, replayed) = directory.open();
    let expected: Vec<_> = (1..=batches.iter().sum()).map(payload).collect();
    assert_eq!(replayed.payloads(1), expected);
    assert_eq!(journal.report().torn, None);
}

#[test]
fn a_long_run_of_zeros_is_not_taken_for_the_end_of_the_log() {
    let directory = Directory::new("gap");
    write(&directory.open().0, &[500; 12]);
    directory.damage(1 << 20, &vec![0; 7 << 20]);
    let disk = OsDisk::new(&directory.0).unwrap();
    let opened = Journal::open(disk, Options::default(), &mut Replayed::default());
    let error = opened.err().unwrap().to_string();
    assert!(error.contains("segment"), "{error}");
}

#[test]
fn a_start_skips_what_checkpoints_cover() {
    for later in [0, 10] {
        let directory = Directory::new("resume");
        let (journal, _) = directory.open();
        write_and_checkpoint(&journal);
        write(&journal, &[later]);
        drop(journal);
        // If the start read this damaged record, it would report it.
        directory.damage(100_000, b"damage");
        let (journal, replayed) = directory.open();
        assert_eq!(replayed.quarantined, []);
        let expected: Vec<_> = (1001..=1000 + later).map(payload).collect();
        assert_eq!(replayed.payloads(1), expected);

        // References of old and new records are counted separately.
        write(&journal, &[5]);
        assert_eq!(
            journal.restore_references(SHARD, 1, 1000 + later, 1),
            1000 + later
        );
        journal.batch().release_run(SHARD, 1001 + later, 5);
        journal.step().unwrap();
        assert_eq!(journal.segments()[0].live_records, 1000 + later);
        drop(journal);

        fs::write(directory.0.join("resume"), b"mDir").unwrap();
        assert_eq!(directory.open().1.quarantined.len(), 1);
    }
}

#[test]
fn a_resume_point_does_not_skip_a_shard_without_a_checkpoint() {
    let directory = Directory::new("uncovered");
    let (journal, _) = directory.open();
    journal.append(ShardId(2), Class::Message, 1, |bytes| bytes.push(7));
    write_and_checkpoint(&journal);
    drop(journal);
    assert_eq!(directory.open().1.payloads(2), [[7]]);
}

#[test]
fn a_repair_removes_the_resume_point() {
    let directory = Directory::new("repair");
    write_and_checkpoint(&directory.open().0);
    directory.damage(100_000, b"damage");
    repair(&OsDisk::new(&directory.0).unwrap()).unwrap();
    assert_eq!(
        directory.open().0.restore_references(SHARD, 1, 1000, 1),
        999
    );
}

#[test]
fn a_deferred_record_is_committed_once_it_is_awaited() {
    let directory = Directory::new("deferred");
    let (journal, _) = directory.open();
    let is_due = || journal.wait_pending(Duration::ZERO);
    let append = || -> Position {
        journal
            .batch()
            .append_deferred(SHARD, Class::Message, 1, |bytes| bytes.push(1))
    };
    let first = append();
    assert!(!is_due());
    journal.batch().wait_for(first);
    assert!(is_due());
    journal.step().unwrap();
    append();
    journal.batch().wait_for(first);
    assert!(!is_due(), "the first is committed already");
    journal.request_commit();
    assert!(is_due());
}

/// The offsets of the batches in the first segment.
fn batch_offsets(directory: &Directory) -> Vec<u64> {
    let bytes = fs::read(directory.0.join("segment-0000000001")).unwrap();
    (0..)
        .step_by(512)
        .zip(bytes.chunks(512))
        .filter(|(_, sector)| sector.starts_with(b"mBat"))
        .map(|(offset, _)| offset)
        .collect()
}

#[test]
fn a_long_batch_ends_on_a_page_and_a_backlog_is_split() {
    let directory = Directory::new("pages");
    let (journal, _) = directory.open();
    write(&journal, &[1, 17, 1, 2500, 1]);
    let offsets = [512, 3072, 40_960, 43_520, 2_146_304, 4_247_552, 5_132_288];
    assert_eq!(batch_offsets(&directory), offsets);
    let indexes: Vec<u64> = (1..=2520).collect();
    for (index, read) in indexes.iter().zip(journal.read_many(SHARD, &indexes)) {
        assert_eq!(read.unwrap(), payload(*index));
    }
    assert_eq!(
        journal
            .read(Position {
                shard: SHARD,
                index: 19
            })
            .unwrap(),
        payload(19)
    );
}

#[test]
fn the_damaged_header_of_a_long_batch_loses_no_record() {
    let directory = Directory::new("header");
    write(&directory.open().0, &[1, 17, 1]);
    directory.damage(batch_offsets(&directory)[1], b"damage");
    let disk = OsDisk::new(&directory.0).unwrap();
    let report = verify(&disk).unwrap();
    assert_eq!((report.records, report.harmless.len()), (19, 1));
    assert_eq!((report.quarantined, report.refusals), (vec![], vec![]));
    assert_eq!(directory.open().1.payloads(1).len(), 19);
    repair(&disk).unwrap();
    let report = verify(&disk).unwrap();
    assert_eq!((report.records, report.harmless), (19, vec![]));
}

#[test]
fn the_start_of_a_long_backlog_is_committed_before_its_end() {
    let directory = Directory::new("parts");
    let (journal, _) = directory.open();
    for index in 1..=2500 {
        journal.append(SHARD, Class::Message, 1, |bytes| {
            bytes.extend(payload(index));
        });
    }
    journal.close();
    let mut committed = Vec::new();
    let ran = journal.run(|commit| committed.push(commit.shards[&SHARD]));
    ran.unwrap();
    assert_eq!(committed, [1033, 2066, 2500]);
}
