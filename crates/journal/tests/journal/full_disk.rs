//! A full disk: publishes are refused, acknowledgements and checkpoints continue, and the journal
//! recovers without a restart once space is available.
#![expect(deprecated, reason = "keeps the released read methods tested")]
#![expect(clippy::unwrap_used, reason = "acceptable in tests")]

use std::time::Duration;

use menzil_journal::testing::MemoryDisk;
use menzil_journal::{
    CheckpointError, Disk as _, DiskFile as _, Journal, OpenError, Options, SegmentUse, Space,
    StorageError,
};
use menzil_model::{Class, Position, ShardId};

use crate::common::{
    self, Replayed, SEGMENT, append, checkpoint, eventually, open_with, small_options,
};

const SHARD: ShardId = ShardId(1);

/// Opens a journal, then limits its disk to the space already used.
fn full_disk(options: Options) -> (MemoryDisk, Journal<MemoryDisk>) {
    let disk = MemoryDisk::new(1);
    let (journal, _) = open_with(&disk, options).unwrap();
    assert_eq!(journal.prepare().unwrap(), Space::Ample);
    disk.set_capacity(Some(disk.used()));
    (disk, journal)
}

/// Appends and commits 1 kB records while `more` returns true. Returns their number.
fn fill(journal: &Journal<MemoryDisk>, more: impl Fn() -> bool) -> u64 {
    let mut count = 0;
    while more() {
        append(journal, 1, &[7; 1000]);
        journal.step().unwrap();
        count += 1;
        assert!(count < 10_000);
    }
    count
}

#[test]
fn publishes_stop_at_the_reserve_and_acknowledgements_can_use_all_of_it() {
    let (disk, journal) = full_disk(small_options());
    assert!(journal.has_room(1000));
    let published = fill(&journal, || journal.has_room(1000));
    assert_eq!(journal.space(), Space::Full);
    // The active segment and one prepared segment were filled, but not the reserve.
    assert!(published > 2 * SEGMENT / 2000, "{published}");
    assert!(!journal.has_room(1));
    assert!(journal.has_reserve(1000));
    let settled = fill(&journal, || journal.has_reserve(1000));
    assert!(settled >= SEGMENT / 2048 - 2, "{settled}");
    assert_eq!(journal.committed(SHARD), published + settled);
    assert!(journal.failure().is_none());

    // Appending fails only once the reserve is used up.
    for _ in 0..3 {
        append(&journal, 1, &[7; 1000]);
        if let Err(error) = journal.step() {
            assert!(matches!(error, StorageError::Full), "{error}");
            break;
        }
    }
    assert!(matches!(journal.failure(), Some(StorageError::Full)));
    let committed = journal.committed(SHARD);
    drop(journal);
    let copy = disk.fork();
    copy.set_capacity(None);
    let (journal, replayed) = open_with(&copy, small_options()).unwrap();
    assert_eq!(replayed.payloads(1).len() as u64, committed);
    journal.prepare().unwrap();
    assert!(journal.has_room(1000));
}

#[test]
fn freed_disk_space_is_used_without_a_restart() {
    let (disk, journal) = full_disk(small_options());
    fill(&journal, || journal.has_room(1000));
    assert_eq!(journal.prepare().unwrap(), Space::Full);
    let names = disk.used();
    disk.set_capacity(None);
    journal.step().unwrap();
    assert_eq!(journal.space(), Space::Ample);
    assert!(disk.used() > names);
    assert!(journal.has_room(1000));
    append(&journal, 1, b"again");
    journal.step().unwrap();
}

#[test]
fn a_checkpoint_on_a_full_disk_uses_its_reserve_and_frees_segments() {
    let options = Options {
        checkpoint_reserve_bytes: 32 << 10,
        ..small_options()
    };
    let (disk, journal) = full_disk(options.clone());
    fill(&journal, || journal.has_room(1000));
    assert_eq!(journal.space(), Space::Full);
    let index = journal.committed(SHARD);
    let state = vec![3; 20_000];
    checkpoint(&journal, 1, &state, &[]).unwrap();
    assert_eq!(journal.prepare().unwrap(), Space::Ample);
    assert!(journal.has_room(1000));
    fill(&journal, || journal.has_room(1000));
    drop(journal);
    let (_, replayed) = open_with(&disk, options).unwrap();
    assert_eq!(replayed.checkpoints[&SHARD], (index, state));
}

#[test]
fn the_checkpoint_reserves_take_the_space_of_a_spare_segment() {
    let options = Options {
        checkpoint_reserve_bytes: 8 << 10,
        ..small_options()
    };
    let (disk, journal) = full_disk(options);
    fill(&journal, || journal.has_room(1000));
    checkpoint(&journal, 1, b"state", &[]).unwrap();
    journal.expect_checkpoint_bytes(10 << 10);
    journal.prepare().unwrap();
    for name in ["checkpoint-reserve", "checkpoint-reserve-2"] {
        assert!(disk.open(name).unwrap().len().unwrap() >= 10 << 10);
    }
}

#[test]
fn reserves_are_whole_pages() {
    let options = Options {
        checkpoint_reserve_bytes: 10_001,
        evacuation_reserve_bytes: 5_001,
        ..small_options()
    };
    let (disk, journal) = full_disk(options);
    let length = |name: &str| disk.open(name).unwrap().len().unwrap();
    assert_eq!(length("checkpoint-reserve"), 12 << 10);
    assert_eq!(length("evacuation-reserve"), 8 << 10);
    // A reserve that is slightly larger than needed is not recreated.
    disk.set_capacity(None);
    journal.expect_checkpoint_bytes(20_001);
    journal.prepare().unwrap();
    let made = journal.counters().zero_bytes;
    assert_eq!(length("checkpoint-reserve") % 4096, 0);
    journal.trim_spares().unwrap();
    journal.prepare().unwrap();
    assert_eq!(journal.counters().zero_bytes, made);
}

#[test]
fn the_reserves_follow_the_size_of_the_state_and_not_its_growth() {
    const STATE_BYTES: u64 = 2 << 20;
    let disk = MemoryDisk::new(1);
    let options = Options {
        segment_bytes: 4 << 20,
        ..small_options()
    };
    let (journal, _) = open_with(&disk, options).unwrap();
    journal.expect_checkpoint_bytes(1);
    journal.prepare().unwrap();
    let used = disk.used();
    disk.set_capacity(Some(used + 4 * STATE_BYTES));
    for _ in 0..20_000 {
        append(&journal, 1, b"declared");
    }
    journal.step().unwrap();
    journal.expect_checkpoint_bytes(STATE_BYTES);
    assert_eq!(journal.prepare().unwrap(), Space::Ample);
    assert!(disk.used() > used + 2 * STATE_BYTES);

    // An earlier, larger estimate does not keep the disk full.
    journal.expect_checkpoint_bytes(3 * STATE_BYTES);
    assert_eq!(journal.prepare().unwrap(), Space::Full);
    journal.expect_checkpoint_bytes(STATE_BYTES);
    assert_eq!(journal.prepare().unwrap(), Space::Ample);
}

#[test]
fn a_checkpoint_that_frees_nothing_leaves_space_for_the_next() {
    let options = Options {
        checkpoint_reserve_bytes: 32 << 10,
        ..small_options()
    };
    let (_disk, journal) = full_disk(options);
    fill(&journal, || journal.has_room(1000));
    assert_eq!(journal.space(), Space::Full);
    let index = journal.committed(SHARD);
    let state = vec![3; 20_000];
    let all: Vec<u64> = (1..=index).collect();
    checkpoint(&journal, 1, &state, &all).unwrap();
    assert_eq!(journal.prepare().unwrap(), Space::Full);
    append(&journal, 1, b"settled");
    journal.step().unwrap();
    checkpoint(&journal, 1, &state, &[]).unwrap();
    assert_eq!(journal.prepare().unwrap(), Space::Ample);
    assert!(journal.has_room(1000));
}

#[test]
fn a_checkpoint_without_space_leaves_the_stored_state_unchanged() {
    let options = Options {
        checkpoint_reserve_bytes: 0,
        ..small_options()
    };
    let (disk, journal) = full_disk(options.clone());
    append(&journal, 1, b"one");
    journal.step().unwrap();
    let refused = checkpoint(&journal, 1, b"state", &[]);
    assert!(matches!(refused, Err(CheckpointError::Full)));
    assert!(disk.bytes("checkpoint-1-1.tmp").is_none());
    append(&journal, 1, b"two");
    journal.step().unwrap();
    drop(journal);
    let (_, replayed) = open_with(&disk, options).unwrap();
    assert_eq!(replayed.payloads(1), [b"one", b"two"]);
}

#[test]
fn a_failed_preparation_leaves_no_file() {
    let (disk, journal) = full_disk(small_options());
    fill(&journal, || journal.has_room(1000));
    disk.set_capacity(Some(disk.used() + SEGMENT / 2));
    assert_eq!(journal.prepare().unwrap(), Space::Full);
    let used = disk.used();
    assert_eq!(journal.prepare().unwrap(), Space::Full);
    assert_eq!(disk.used(), used);
    disk.set_capacity(Some(used + SEGMENT));
    assert_eq!(journal.prepare().unwrap(), Space::Ample);
}

#[test]
fn a_disk_too_small_for_the_first_segment_is_reported_as_full() {
    let disk = MemoryDisk::new(2);
    disk.set_capacity(Some(SEGMENT / 2));
    let mut replayed = Replayed::default();
    let refused = Journal::open(disk, small_options(), &mut replayed)
        .map(|_| ())
        .unwrap_err();
    assert!(matches!(refused, OpenError::Full), "{refused}");
}

#[test]
fn there_is_no_room_above_the_limit_on_pending_bytes() {
    let disk = MemoryDisk::new(3);
    let options = Options {
        pending_bytes_max: 5000,
        ..small_options()
    };
    let (journal, _) = open_with(&disk, options).unwrap();
    journal.prepare().unwrap();
    assert!(journal.has_room(4000));
    assert!(!journal.has_room(6000));
    append(&journal, 1, &[1; 3000]);
    assert!(!journal.has_room(4000));
    assert!(journal.pending_bytes() >= 3000);
    journal.step().unwrap();
    assert!(journal.has_room(4000));
    assert_eq!(journal.pending_bytes(), 0);
}

#[test]
fn an_uncommitted_or_older_checkpoint_is_refused() {
    let disk = MemoryDisk::new(4);
    let (journal, _) = open_with(&disk, small_options()).unwrap();
    append(&journal, 1, b"one");
    let old = journal.freeze(SHARD);
    let early = journal.install_checkpoint(old.clone(), &[b"x"]);
    assert!(matches!(
        early,
        Err(CheckpointError::NotCommitted {
            index: 1,
            committed: 0
        })
    ));
    append(&journal, 1, b"two");
    journal.step().unwrap();
    checkpoint(&journal, 1, b"x", &[]).unwrap();
    let older = journal.install_checkpoint(old, &[b"x"]);
    assert!(matches!(older, Err(CheckpointError::Older { current: 2 })));
}

#[test]
fn a_running_journal_keeps_pending_records_until_there_is_space() {
    let options = Options {
        full_retry: Duration::from_millis(1),
        ..small_options()
    };
    let (disk, journal) = full_disk(options);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| journal.run(|_| {}));
        // Append far more than the reserve holds, without checking for room.
        let mut last = 0;
        for _ in 0..400 {
            last = journal
                .append(SHARD, Class::Message, 1, |bytes| bytes.extend([7; 4096]))
                .index;
        }
        eventually("the reserve to be used up", || {
            journal.pending_bytes() > 0 && journal.space() == Space::Full
        });
        assert!(
            journal.committed(SHARD) < last,
            "the records do not all fit"
        );
        disk.set_capacity(None);
        eventually("the rest to be written", || {
            journal.committed(SHARD) == last
        });
        journal.close();
        assert!(writer.join().unwrap().is_ok());
    });
}

#[test]
fn a_journal_that_waits_for_space_can_be_closed() {
    let options = Options {
        full_retry: Duration::from_millis(1),
        ..small_options()
    };
    let (_disk, journal) = full_disk(options);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| journal.run(|_| {}));
        for _ in 0..400 {
            journal.append(SHARD, Class::Message, 1, |bytes| bytes.extend([7; 4096]));
        }
        eventually("the disk to be full", || journal.space() == Space::Full);
        journal.close();
        assert!(matches!(writer.join().unwrap(), Err(StorageError::Full)));
    });
}

#[test]
fn a_disk_that_was_full_for_a_large_request_recovers_without_further_records() {
    let (disk, journal) = full_disk(small_options());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| journal.run(|_| {}));
        append(&journal, 1, b"first");
        eventually("the threads to run", || journal.committed(SHARD) == 1);
        assert!(!journal.make_room(10 * SEGMENT));
        disk.set_capacity(Some(disk.used() + 2 * SEGMENT));
        eventually("the disk to have space", || {
            journal.check_for_freed_space();
            journal.space() == Space::Ample
        });
        journal.close();
        assert!(writer.join().unwrap().is_ok());
    });
}

/// Options with space for an emergency segment.
fn with_log_reserve() -> Options {
    Options {
        checkpoint_reserve_bytes: 32 << 10,
        log_reserve_bytes: 8 << 10,
        ..small_options()
    }
}

/// Fills the disk with live messages, and returns their indexes.
fn fill_with_messages(journal: &Journal<MemoryDisk>) -> Vec<u64> {
    fill(journal, || journal.has_room(1000));
    assert_eq!(journal.space(), Space::Full);
    (1..=journal.committed(SHARD)).collect()
}

/// Appends records that free no space, such as redeliveries, at one sector each and with regular
/// checkpoints.
fn append_without_freeing(journal: &Journal<MemoryDisk>, needed: &[u64], records: u64) {
    for number in 0..records {
        journal.append_lazy(SHARD, Class::Message, |bytes| bytes.extend(b"delivered"));
        journal.step().unwrap();
        if number % 5 == 4 {
            checkpoint(journal, 1, b"state", needed).unwrap();
            journal.step().unwrap();
        }
        assert!(!journal.has_room(1), "no space was freed");
    }
}

#[test]
fn records_that_free_no_space_can_be_written_indefinitely_on_a_full_disk() {
    let (disk, journal) = full_disk(with_log_reserve());
    let needed = fill_with_messages(&journal);
    let used = disk.used();
    // Write several times the size of the reserve.
    append_without_freeing(&journal, &needed, 5 * SEGMENT / 512);
    // Only sidecars have been added, no segments.
    assert!(disk.used() < used + 8192, "{} {used}", disk.used());
    // The disk can still be drained.
    checkpoint(&journal, 1, b"state", &[]).unwrap();
    journal.step().unwrap();
    journal.step().unwrap();
    assert!(journal.has_room(1000));
    fill_with_messages(&journal);
}

#[test]
fn the_short_segment_survives_a_crash_on_a_full_disk() {
    // Up to 50 batches come between two checkpoints.
    let options = Options {
        log_reserve_bytes: 32 << 10,
        ..with_log_reserve()
    };
    let (disk, journal) = full_disk(options.clone());
    let needed = fill_with_messages(&journal);
    let mut committed = journal.committed(SHARD);
    let mut journal = Some(journal);
    let mut short_crashes = 0;
    for round in 0..30 {
        let opened = journal.take().unwrap();
        append_without_freeing(&opened, &needed, 7 * (round % 4));
        for _ in 0..round {
            opened.append_lazy(SHARD, Class::Message, |bytes| bytes.extend(b"delivered"));
            opened.step().unwrap();
            if round % 3 == 0 {
                checkpoint(&opened, 1, b"state", &needed).unwrap();
            }
        }
        assert!(opened.committed(SHARD) >= committed);
        committed = opened.committed(SHARD);
        let is_short = |used: &SegmentUse| !used.sealed && used.length < SEGMENT;
        short_crashes += u64::from(opened.segments().iter().any(is_short));
        drop(opened);
        disk.crash(&mut |bound| round % bound.max(1));
        let (again, _) = open_with(&disk, options.clone()).unwrap();
        assert_eq!(again.committed(SHARD), committed, "round {round}");
        let first = Position {
            shard: SHARD,
            index: 1,
        };
        assert!(again.read(first).is_ok());
        journal = Some(again);
    }
    assert!(
        short_crashes > 0,
        "the emergency segment was never active at a power failure"
    );
    let journal = journal.unwrap();
    checkpoint(&journal, 1, b"state", &[]).unwrap();
    journal.step().unwrap();
    journal.step().unwrap();
    assert!(journal.has_room(1000));
}

#[test]
fn checkpoints_continue_while_other_processes_take_all_freed_space() {
    let (disk, journal) = full_disk(with_log_reserve());
    let needed = fill_with_messages(&journal);
    for round in 0..8 {
        journal.append_lazy(SHARD, Class::Message, |bytes| bytes.extend(b"delivered"));
        journal.step().unwrap();
        // The second checkpoint is identical to the first. The third differs only in state that is
        // not journaled.
        for state in [round, round, u8::MAX] {
            checkpoint(&journal, 1, &[state; 5000], &needed).unwrap();
            disk.set_capacity(Some(disk.used()));
        }
    }
    drop(journal);
    disk.crash(&mut |_| 0);
    let (_, replayed) = open_with(&disk, with_log_reserve()).unwrap();
    assert_eq!(replayed.checkpoints[&SHARD].1, [7; 5000]);
}

#[test]
fn reclamation_takes_no_free_space_while_checkpoints_have_no_reserve() {
    let (disk, journal) = full_disk(Options {
        evacuate_age_segments: 0,
        ..with_log_reserve()
    });
    append(&journal, 2, b"other");
    fill_with_messages(&journal);
    // Each checkpoint uses one of the two reserves.
    checkpoint(&journal, 2, b"state", &[]).unwrap();
    checkpoint(&journal, 1, b"state", &[1, 50]).unwrap();
    disk.set_capacity(Some(disk.used() + (16 << 10)));
    assert_eq!(journal.reclaim_step().unwrap(), None);
    disk.set_capacity(None);
    journal.prepare().unwrap();
    assert!(journal.reclaim_step().unwrap().is_some());
}

/// Returns a full disk whose reserves were created for this number of shards.
fn full_disk_of_shards(shards: u32) -> (MemoryDisk, Journal<MemoryDisk>) {
    let disk = MemoryDisk::new(1);
    let (journal, _) = open_with(&disk, with_log_reserve()).unwrap();
    for shard in 0..shards {
        append(&journal, shard, b"first");
    }
    journal.step().unwrap();
    journal.trim_spares().unwrap();
    disk.set_capacity(Some(disk.used()));
    (disk, journal)
}

/// Appends a record, then installs a checkpoint whose payload holds the round number.
fn change(journal: &Journal<MemoryDisk>, shard: u32, round: u8) -> bool {
    append(journal, shard, b"more");
    journal.step().is_ok() && checkpoint(journal, shard, &[round; 3000], &[]).is_ok()
}

#[test]
fn checkpoints_succeed_with_more_shards_than_reserves() {
    let (disk, journal) = full_disk_of_shards(8);
    for round in 0..10 {
        for shard in 0..8 {
            assert!(change(&journal, shard, round), "{round} {shard}");
            disk.set_capacity(Some(disk.used()));
        }
    }
    drop(journal);
    disk.crash(&mut |_| 0);
    let (_, replayed) = open_with(&disk, with_log_reserve()).unwrap();
    assert!((0..8).all(|shard| replayed.checkpoints[&ShardId(shard)].1 == [9; 3000]));
}

#[test]
fn a_power_failure_loses_neither_a_checkpoint_in_a_reserve_nor_the_space_for_the_next() {
    for operations in 0.. {
        let (disk, journal) = full_disk_of_shards(5);
        disk.power_off_after(operations);
        let made: Vec<_> = (0..3)
            .flat_map(|round| (0..5).map(move |shard| (shard, round)))
            .take_while(|(shard, round)| change(&journal, *shard, *round))
            .collect();
        drop(journal);
        let mut random = common::Random(operations);
        disk.crash(&mut |bound| random.next() % bound.max(1));
        let (journal, replayed) = open_with(&disk, with_log_reserve()).unwrap();
        assert!(
            journal.report().checkpoints_damaged.is_empty(),
            "{operations}"
        );
        for (shard, round) in &made {
            assert!(
                replayed.checkpoints[&ShardId(*shard)].1[0] >= *round,
                "{operations}"
            );
        }
        assert!(
            (0..5).all(|shard| change(&journal, shard, 9)),
            "{operations}"
        );
        if made.len() == 15 {
            break;
        }
        assert!(operations < 1000);
    }
}

#[test]
fn two_checkpoints_renew_an_exhausted_reserve() {
    let (_disk, journal) = full_disk(with_log_reserve());
    let needed = fill_with_messages(&journal);
    // The log reserve must be renewed even if the checkpoint reserves cannot grow enough.
    journal.expect_checkpoint_bytes(1 << 20);
    for _ in 0..3 {
        assert!(fill(&journal, || !journal.is_reserve_exhausted()) >= SEGMENT / 2048);
        for _ in 0..2 {
            checkpoint(&journal, 1, b"state", &needed).unwrap();
            journal.trim_spares().unwrap();
            journal.renew_reserve().unwrap();
        }
        assert!(!journal.has_room(1));
    }
}

#[test]
fn checkpoint_growth_is_admitted_only_if_the_reserve_can_grow() {
    let (disk, journal) = full_disk(with_log_reserve());
    journal.expect_checkpoint_bytes(2 << 10);
    assert!(journal.admit_checkpoint_bytes(20 << 10));
    assert!(!journal.admit_checkpoint_bytes(20 << 10));
    assert!(!journal.grow_checkpoint_reserve(20 << 10));
    assert_eq!(journal.space(), Space::Full);
    disk.set_capacity(None);
    journal.prepare().unwrap();
    assert!(journal.grow_checkpoint_reserve(100 << 10));
    disk.set_capacity(Some(disk.used()));
    append(&journal, 1, b"grown");
    journal.step().unwrap();
    checkpoint(&journal, 1, &vec![1; 122 << 10], &[]).unwrap();
}

#[test]
fn checkpoint_reserves_need_only_the_space_by_which_they_change() {
    let (disk, journal) = full_disk(with_log_reserve());
    disk.set_capacity(None);
    journal.expect_checkpoint_bytes(2 << 10);
    assert!(journal.grow_checkpoint_reserve(1 << 20));

    disk.set_capacity(Some(disk.used() + (1700 << 10)));
    assert!(journal.grow_checkpoint_reserve(600 << 10));
    let used_bytes = disk.used();
    assert!(!journal.grow_checkpoint_reserve(1 << 20));
    assert_eq!(disk.used(), used_bytes);

    disk.set_capacity(Some(used_bytes));
    journal.expect_checkpoint_bytes(200 << 10);
    journal.trim_spares().unwrap();
    assert!(disk.used() < used_bytes - (2 << 20));
}

#[test]
fn a_start_keeps_the_reserves_after_a_kill_at_any_operation() {
    let (full, journal) = full_disk(with_log_reserve());
    let needed = fill_with_messages(&journal);
    append_without_freeing(&journal, &needed, 15);
    fill(&journal, || journal.has_reserve(1000));
    drop(journal);
    for operations in 0..150 {
        let disk = full.fork();
        let (journal, _) = open_with(&disk, with_log_reserve()).unwrap();
        disk.power_off_after(operations);
        while journal.step().is_ok() && checkpoint(&journal, 1, b"state", &needed).is_ok() {
            append(&journal, 1, &[7; 1000]);
        }
        drop(journal);
        disk.kill();
        // Another process takes all space that is freed.
        disk.set_capacity(Some(0));
        let (journal, _) = open_with(&disk, with_log_reserve()).unwrap();
        append_without_freeing(&journal, &needed, 20);
    }
}

#[test]
fn a_stopping_journal_limits_its_wait_for_space() {
    let (_disk, journal) = full_disk(Options {
        full_retry: Duration::from_millis(1),
        ..small_options()
    });
    for _ in 0..400 {
        append(&journal, 1, &[7; 4096]);
    }
    journal.limit_waiting(3);
    assert!(matches!(journal.run(|_| {}), Err(StorageError::Full)));
}

#[test]
fn a_record_longer_than_a_segment_gets_its_space_before_it_is_appended() {
    let (disk, journal) = full_disk(small_options());
    let long = vec![7; 3 * usize::try_from(SEGMENT).unwrap()];
    assert!(journal.make_room_for_record(SHARD, SEGMENT / 2));
    assert!(!journal.make_room_for_record(SHARD, 3 * SEGMENT));
    disk.set_capacity(None);
    assert!(journal.make_room_for_record(SHARD, 3 * SEGMENT));
    disk.set_capacity(Some(disk.used()));
    // The preceding record starts a new segment, and must not take the oversized one.
    for payload in [&vec![7; 40_000], &vec![7; 40_000], &long[..]] {
        append(&journal, 1, payload);
    }
    assert_eq!(journal.step().unwrap().unwrap().records, 3);
}

#[test]
fn unused_oversized_segments_are_removed() {
    let (disk, journal) = full_disk(small_options());
    disk.set_capacity(None);
    let before = disk.used();
    for _ in 0..5 {
        assert!(journal.make_room_for_record(SHARD, 3 * SEGMENT));
        journal.trim_spares().unwrap();
        assert_eq!(disk.used() - before, 3 * SEGMENT + 4096);
        append(&journal, 1, b"shorter than its estimate");
        journal.step().unwrap();
    }
    journal.trim_spares().unwrap();
    assert_eq!(disk.used(), before);
    drop(journal);
    open_with(&disk, small_options()).unwrap();
}
