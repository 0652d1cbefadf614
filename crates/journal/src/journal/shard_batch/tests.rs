//! Tests of staged appends to one shard.

use std::thread;
use std::time::Duration;

use menzil_model::RecordIndex;

use super::*;
use crate::disk::memory::MemoryDisk;
use crate::error::StorageError;
use crate::options::Options;
use crate::recovery::replay::NoReplay;

const SHARD: ShardId = ShardId(1);

fn open() -> Journal<MemoryDisk> {
    let options = Options {
        segment_bytes: 1 << 20,
        lazy_delay: Duration::from_hours(1),
        lazy_bytes_max: u64::MAX,
        checkpoint_reserve_bytes: 0,
        ..Options::default()
    };
    Journal::open(MemoryDisk::new(1), options, &mut NoReplay).unwrap()
}

fn filled(byte: u8, length: usize) -> impl Fn(&mut Vec<u8>) + Copy {
    move |bytes| bytes.extend_from_slice(&vec![byte; length])
}

fn read(journal: &Journal<MemoryDisk>, shard: ShardId, index: u64) -> Vec<u8> {
    journal.payload(shard, RecordIndex(index)).unwrap()
}

fn assert_payloads(journal: &Journal<MemoryDisk>, written: &[(ShardId, u64, Vec<u8>)], seed: u64) {
    for (shard, index, payload) in written {
        assert!(read(journal, *shard, *index) == *payload, "seed {seed}");
    }
}

#[test]
fn shard_batches_give_the_same_records_references_and_commits_as_locked_batches() {
    for seed in 0..3_u64 {
        let mut state = seed;
        let mut random_below = |bound: usize| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            usize::try_from(state >> 33).unwrap() % bound
        };
        let staged = open();
        let locked = open();
        let mut written = Vec::new();
        for _ in 0..25 {
            let shard = ShardId(u32::try_from(1 + random_below(3)).unwrap());
            let marks = staged.marks(shard);
            let mut staged_batch = staged.shard_batch(shard, &marks);
            let mut locked_batch = locked.batch();
            let (count, length_max) =
                [(1, 50), (100, 200), (30, 4000), (5, 300_000)][random_below(4)];
            for _ in 0..random_below(count + 1) {
                let byte = u8::try_from(random_below(256)).unwrap();
                let length = random_below(length_max);
                let class = Class::Message;
                let encode = filled(byte, length);
                let index = staged_batch.append_deferred(class, 2, encode);
                assert_eq!(
                    locked_batch.append_deferred(shard, class, 2, encode).index,
                    index
                );
                written.push((shard, index, vec![byte; length]));
                if random_below(3) == 0 {
                    staged_batch.release(index, 1);
                    locked_batch.release(shard, index, 1);
                }
            }
            if random_below(3) == 0 {
                let index = marks.appended();
                staged_batch.wait_for(index);
                locked_batch.wait_for(Position { shard, index });
            }
            drop(staged_batch);
            drop(locked_batch);
            assert_eq!(staged.pending_bytes(), locked.pending_bytes(), "{seed}");
            let is_due = staged.wait_pending(Duration::ZERO);
            let expected = locked.wait_pending(Duration::ZERO);
            assert_eq!(is_due, expected, "seed {seed}");
            if random_below(5) == 0 {
                // Pending records are read from memory, and committed ones are verified.
                assert_payloads(&staged, &written, seed);
                assert_eq!(staged.step().unwrap(), locked.step().unwrap(), "{seed}");
                assert_payloads(&staged, &written, seed);
                written.clear();
            }
        }
        assert_eq!(staged.step().unwrap(), locked.step().unwrap(), "{seed}");
        assert_payloads(&staged, &written, seed);
        for shard in (1..=3).map(ShardId) {
            assert_eq!(staged.references(shard), locked.references(shard), "{seed}");
        }
    }
}

#[test]
fn an_open_batch_delays_neither_other_shards_nor_the_writer() {
    let journal = open();
    let other = ShardId(2);
    let marks = journal.marks(SHARD);
    let other_marks = journal.marks(other);
    let mut batch = journal.shard_batch(SHARD, &marks);
    assert_eq!(batch.append(Class::Message, 0, filled(1, 10)), 1);
    journal
        .shard_batch(other, &other_marks)
        .append(Class::Message, 0, filled(2, 10));
    journal.step().unwrap();
    assert_eq!(other_marks.committed(), 1);
    assert_eq!((marks.appended(), marks.committed()), (1, 0));
    drop(batch);
    journal.step().unwrap();
    assert_eq!(marks.committed(), 1);
}

#[test]
fn a_record_is_readable_once_the_wait_for_its_hand_over_ends() {
    let journal = open();
    let marks = journal.marks(SHARD);
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            while marks.appended() == 0 {
                thread::yield_now();
            }
            marks.wait_for_hand_over();
            read(&journal, SHARD, 1)
        });
        let mut batch = journal.shard_batch(SHARD, &marks);
        for _ in 0..2000 {
            batch.append_lazy(Class::Message, filled(7, 3));
        }
        drop(batch);
        assert_eq!(reader.join().unwrap(), [7; 3]);
    });
}

#[test]
fn staged_bytes_take_space_from_other_shards_exactly_once() {
    let journal = open();
    journal.step().unwrap();
    let room = || (0_u64..4096).find(|kib| !journal.fits(kib << 10)).unwrap();
    let marks = journal.marks(SHARD);
    let before = room();
    let mut batch = journal.shard_batch(SHARD, &marks);
    batch.append_lazy(Class::Message, filled(1, 100 << 10));
    assert_eq!(batch.uncounted_bytes(), 0);
    let during = room();
    assert!(during < before);
    drop(batch);
    assert_eq!(room(), during);
}

#[test]
fn a_panicking_encoder_leaves_no_partial_record() {
    let journal = open();
    let marks = journal.marks(SHARD);
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let mut batch = journal.shard_batch(SHARD, &marks);
        batch.append(Class::Message, 0, filled(1, 5));
        batch.append(Class::Message, 0, |_| panic!("planned"));
    }));
    assert!(panicked.is_err());
    journal
        .shard_batch(SHARD, &marks)
        .append(Class::Message, 0, filled(2, 5));
    assert_eq!(journal.step().unwrap().unwrap().records, 2);
    assert_eq!(read(&journal, SHARD, 2), [2; 5]);
}

#[test]
fn another_append_to_the_shard_during_its_batch_fails_the_journal() {
    let journal = open();
    let marks = journal.marks(SHARD);
    let mut batch = journal.shard_batch(SHARD, &marks);
    batch.append(Class::Message, 0, filled(1, 5));
    journal.append(SHARD, Class::Message, 0, filled(2, 5));
    drop(batch);
    assert!(matches!(journal.step(), Err(StorageError::Encoder)));
}

#[test]
fn a_commit_may_be_paced_only_while_all_its_waiters_are_slow() {
    let journal = open();
    let indexes = journal.marks(SHARD);
    let append = |is_slow: bool| {
        let mut batch = journal.shard_batch(SHARD, &indexes);
        if is_slow {
            batch.mark_slow_publisher();
        }
        batch.append(Class::Message, 0, filled(1, 8))
    };
    let may_pace = || lock_mutex(&journal.pending).allows_pacing(u64::MAX);
    let interruptions: [&dyn Fn(u64); 3] = [
        &|_| _ = append(false),
        &|index| journal.shard_batch(SHARD, &indexes).wait_for(index),
        &|_| journal.request_commit(),
    ];
    for interrupt in interruptions {
        append(true);
        let index = append(true);
        assert!(may_pace());
        interrupt(index);
        append(true);
        assert!(!may_pace());
        journal.step().unwrap();
    }
}
