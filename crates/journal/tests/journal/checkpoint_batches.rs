//! Checkpoints of several shards that are installed together: their cost, power failures and full
//! disks.
#![expect(clippy::unwrap_used, reason = "acceptable in tests")]

use std::io;

use menzil_journal::testing::{MemoryDisk, MemoryFile, MemoryLock};
use menzil_journal::{CheckpointError, Disk, Freeze, Journal, Options, OsDisk, verify};
use menzil_model::{Class, ShardId};

use crate::common::{Random, Replayed, open_with, small_options};

fn options() -> Options {
    Options {
        segment_bytes: 8 << 10,
        checkpoint_reserve_bytes: 32 << 10,
        ..small_options()
    }
}

fn open<D: Disk>(disk: D) -> Journal<D> {
    let journal = Journal::open(disk, options(), &mut Replayed::default()).unwrap();
    journal.finish_restoring_references();
    journal
}

/// Commits a record in each shard, and returns checkpoints whose payloads hold the round number.
fn change<D: Disk>(journal: &Journal<D>, shards: u32, round: u8) -> Vec<(Freeze, Vec<u8>)> {
    for shard in (0..shards).map(ShardId) {
        journal.append(shard, Class::Message, 0, |bytes| bytes.extend([7; 2000]));
    }
    journal.step().unwrap();
    (0..shards)
        .map(|shard| (journal.freeze(ShardId(shard)), vec![round; 1000]))
        .collect()
}

fn install<D: Disk>(journal: &Journal<D>, batch: &[(Freeze, Vec<u8>)]) -> bool {
    journal.install_checkpoints(batch).iter().all(Result::is_ok)
}

fn count_in_round(replayed: &Replayed, round: u8) -> usize {
    let checkpoints = replayed.checkpoints.values();
    checkpoints
        .filter(|(_, payload)| *payload == [round; 1000])
        .count()
}

#[test]
fn a_batch_updates_the_inventory_once_and_writes_no_unchanged_checkpoint() {
    let disk = MemoryDisk::new(1);
    let journal = open(disk.clone());
    let batch = change(&journal, 50, 1);
    let before = disk.syncs();
    assert!(install(&journal, &batch));
    // Each file has two copies. A second update of the inventory unlists the freed segments.
    assert_eq!(disk.syncs() - before, 2 * (50 + 2));
    assert!(install(&journal, &batch));
    assert_eq!(disk.syncs() - before, 2 * (50 + 2));
}

#[test]
fn a_batch_replaces_the_checkpoints_in_a_real_directory() {
    let path = format!(
        "{}/batch-{}",
        env!("CARGO_TARGET_TMPDIR"),
        std::process::id()
    );
    drop(std::fs::remove_dir_all(&path));
    let journal = open(OsDisk::new(&path).unwrap());
    for round in 1..=2 {
        assert!(install(&journal, &change(&journal, 37, round)));
    }
    drop(journal);
    let mut replayed = Replayed::default();
    drop(Journal::open(OsDisk::new(&path).unwrap(), options(), &mut replayed).unwrap());
    std::fs::remove_dir_all(&path).unwrap();
    assert_eq!(count_in_round(&replayed, 2), 37);
}

#[test]
fn a_refused_checkpoint_does_not_affect_the_others() {
    let journal = open(MemoryDisk::new(1));
    let older = change(&journal, 1, 1);
    let mut batch = change(&journal, 3, 2);
    batch.splice(1..1, older);
    assert!(matches!(
        journal.install_checkpoints(&batch).as_slice(),
        [
            Ok(()),
            Err(CheckpointError::Older { current: 2 }),
            Ok(()),
            Ok(())
        ]
    ));
}

#[test]
fn a_batch_is_installed_however_little_space_is_free() {
    for free_bytes in (0..20_000).step_by(700) {
        let disk = MemoryDisk::new(1);
        let journal = open(disk.clone());
        for round in 1..=3 {
            disk.set_capacity(None);
            let batch = change(&journal, 8, round);
            disk.set_capacity(Some(disk.used() + free_bytes));
            assert!(install(&journal, &batch), "{free_bytes} {round}");
            assert_eq!(journal.segments().len(), 1, "{free_bytes} {round}");
        }
    }
}

#[test]
fn a_large_batch_does_not_take_the_space_that_the_inventory_needs() {
    let disk = MemoryDisk::new(1);
    let journal = open(disk.clone());
    let batch = change(&journal, 300, 1);
    // There is just enough space for both copies of each checkpoint.
    disk.set_capacity(Some(disk.used() + 2 * 300 * 1050));
    assert!(install(&journal, &batch));
}

#[test]
fn a_power_failure_at_any_operation_of_a_batch_loses_nothing() {
    for is_full in [false, true] {
        assert_eq!(find_loss(None, is_full), None, "full disk: {is_full}");
    }
}

#[test]
fn a_missing_sync_in_a_batch_is_caught() {
    for bug in [Bug::FileNotSynced, Bug::DirectoryNotSynced] {
        assert!(find_loss(Some(bug), false).is_some(), "{bug:?}");
    }
}

/// Fails the power at each operation of a batch. Returns a description of the first loss.
fn find_loss(bug: Option<Bug>, is_full: bool) -> Option<String> {
    let original = MemoryDisk::new(1);
    let journal = open(original.clone());
    assert!(install(&journal, &change(&journal, 5, 1)));
    let batch = change(&journal, 5, 2);
    drop(journal);
    for operations in 0..1000 {
        let disk = original.fork();
        let journal = open(FaultyDisk {
            disk: disk.clone(),
            bug,
        });
        disk.set_capacity(is_full.then(|| disk.used()));
        disk.power_off_after(operations);
        let is_installed = install(&journal, &batch);
        for seed in 0..8 {
            let crashed = disk.fork();
            let mut random = Random(operations * 8 + seed);
            crashed.crash(&mut |bound| random.below(bound));
            if !is_intact(&crashed, is_installed) {
                return Some(format!("operation {operations}, seed {seed}"));
            }
        }
        if is_installed {
            assert!(journal.counters().segments_recycled > 0);
            return None;
        }
    }
    Some("the batch was never installed".to_owned())
}

/// Whether no file is missing or damaged, and each shard has the state after its second record.
fn is_intact(disk: &MemoryDisk, is_installed: bool) -> bool {
    verify(disk).is_ok_and(|report| report.is_sound())
        && open_with(disk, options()).is_ok_and(|(journal, replayed)| {
            let new = count_in_round(&replayed, 2);
            journal.warnings().is_empty()
                && (0..5).all(|shard| journal.committed(ShardId(shard)) == 2)
                && new + count_in_round(&replayed, 1) == 5
                && (new == 5 || !is_installed)
        })
}

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// Of several files, the first is not synced.
    FileNotSynced,
    DirectoryNotSynced,
}

struct FaultyDisk {
    disk: MemoryDisk,
    bug: Option<Bug>,
}

impl Disk for FaultyDisk {
    type File = MemoryFile;
    type Lock = MemoryLock;

    fn sync_files(&self, files: &[MemoryFile]) -> io::Result<()> {
        let skips_first = self.bug == Some(Bug::FileNotSynced) && files.len() > 1;
        self.disk.sync_files(files.split_at(skips_first.into()).1)
    }

    fn sync_folder(&self) -> io::Result<()> {
        if self.bug == Some(Bug::DirectoryNotSynced) {
            return Ok(());
        }
        self.disk.sync_folder()
    }

    fn create(&self, name: &str) -> io::Result<MemoryFile> {
        self.disk.create(name)
    }

    fn open(&self, name: &str) -> io::Result<MemoryFile> {
        self.disk.open(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn rename(&self, source: &str, target: &str) -> io::Result<()> {
        self.disk.rename(source, target)
    }

    fn lock(&self, name: &str) -> io::Result<MemoryLock> {
        self.disk.lock(name)
    }

    fn entropy(&self) -> u64 {
        self.disk.entropy()
    }
}
