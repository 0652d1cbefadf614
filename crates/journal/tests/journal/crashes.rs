//! Compares the journal with a reference model under random appends, commits, checkpoints and
//! reads, with power failures, killed processes and clean stops at any moment.
#![expect(deprecated, reason = "keeps the released read methods tested")]
#![expect(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    clippy::indexing_slicing,
    reason = "acceptable in tests"
)]

use std::collections::BTreeMap;

use menzil_journal::testing::MemoryDisk;
use menzil_journal::{Freeze, Journal, Options, ReadError};
use menzil_model::{Class, Position, ShardId};

use crate::common::{self, Random, Replayed};

/// The reference model of one shard.
#[derive(Clone, Debug, Default)]
struct ShardModel {
    records: Vec<(Class, Vec<u8>)>,
    /// The reference count of each record.
    references: Vec<u32>,
    committed: usize,
    /// The index of the current checkpoint, and the reference counts at its freeze. `attempted` is
    /// a checkpoint whose installation may or may not have succeeded.
    checkpoint: Option<(u64, Vec<u32>)>,
    attempted: Option<(u64, Vec<u32>)>,
    frozen: Option<(Freeze, Vec<u32>)>,
    /// Reference changes: the index of the causing record, the affected record, and the number
    /// released (negative if retained).
    releases: Vec<(u64, u64, i64)>,
}

impl ShardModel {
    fn references_of(&self, index: u64) -> u32 {
        let place = index as usize - 1;
        self.references.get(place).copied().unwrap_or(0)
    }
}

struct World {
    random: Random,
    disk: MemoryDisk,
    options: Options,
    journal: Option<Journal<MemoryDisk>>,
    models: BTreeMap<u32, ShardModel>,
    checkpoints: u64,
    crashes: u64,
    reclaimed: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let options = Options {
            segment_bytes: [4096, 16 << 10, 64 << 10][random.below(3) as usize],
            prepared_segments: 1 + random.below(2) as usize,
            spare_segments_max: random.below(4) as usize,
            checkpoint_reserve_bytes: random.below(2) * 4096,
            evacuation_reserve_bytes: random.below(2) * 8192,
            evacuate_below_percent: [50, 90][random.below(2) as usize],
            evacuate_age_segments: random.below(3),
            evacuate_bytes: 4096 << random.below(3),
            ..Options::default()
        };
        let disk = MemoryDisk::new(seed);
        let models = (1..=3)
            .map(|shard| (shard, ShardModel::default()))
            .collect();
        let journal = None;
        Self {
            random,
            disk,
            options,
            journal,
            models,
            checkpoints: 0,
            crashes: 0,
            reclaimed: 0,
        }
    }

    fn run(&mut self, operations: u64) {
        self.reopen();
        for _ in 0..operations {
            let done = match self.random.below(26) {
                0..=8 => {
                    self.append();
                    true
                }
                9..=13 => self.step(),
                14 | 24 => self.checkpoints(),
                15 | 25 => {
                    self.read();
                    true
                }
                16 => {
                    let operations = self.random.below(40);
                    self.disk.power_off_after(operations);
                    true
                }
                17 => false,
                18..=20 => {
                    self.release();
                    true
                }
                21 | 22 => {
                    self.freeze();
                    true
                }
                23 => self.reclaim(),
                _ => self
                    .journal
                    .as_ref()
                    .is_none_or(|journal| journal.prepare().is_ok()),
            };
            if !done {
                self.stop();
            }
        }
        self.stop();
    }

    fn journal(&self) -> &Journal<MemoryDisk> {
        self.journal.as_ref().unwrap()
    }

    fn append(&mut self) {
        for _ in 0..=self.random.below(4) {
            let shard = 1 + self.random.below(3) as u32;
            let length = match self.random.below(12) {
                0 => self.random.below(20_000),
                1..4 => self.random.below(2_000),
                _ => self.random.below(100),
            };
            let payload: Vec<u8> = (0..length).map(|_| self.random.next() as u8).collect();
            let class =
                [Class::Topology, Class::Message, Class::Session][self.random.below(3) as usize];
            let encode = |bytes: &mut Vec<u8>| bytes.extend_from_slice(&payload);
            let references = match self.random.below(40) {
                0 => 300 + self.random.below(100) as u32,
                1..=20 => 1,
                21..=29 => 2,
                _ => 0,
            };
            let position = self
                .journal()
                .append(ShardId(shard), class, references, encode);
            let model = self.models.get_mut(&shard).unwrap();
            model.records.push((class, payload));
            model.references.push(references);
            assert_eq!(position.index, model.records.len() as u64);
        }
    }

    fn step(&mut self) -> bool {
        let result = self.journal().step();
        for (shard, model) in &mut self.models {
            let committed = self.journal.as_ref().unwrap().committed(ShardId(*shard));
            assert!(
                committed as usize >= model.committed,
                "the committed index never decreases"
            );
            model.committed = committed as usize;
        }
        if result.is_ok() {
            assert!(
                self.models
                    .values()
                    .all(|model| model.committed == model.records.len())
            );
        }
        if result.is_ok() {
            self.check_counts();
        }
        result.is_ok()
    }

    fn reclaim(&mut self) -> bool {
        let reclaimed = self.journal().reclaim_step();
        if let Ok(Some(reclaimed)) = &reclaimed {
            assert!(reclaimed.records > 0);
            self.reclaimed += reclaimed.records;
        }
        reclaimed.is_ok()
    }

    /// Appends a record as the cause, then releases and retains random references.
    fn release(&mut self) {
        let shard = 1 + self.random.below(3) as u32;
        let few = self.random.below(8) > 0;
        let share = if few { 10 } else { 90 };
        let model = self.models.get_mut(&shard).unwrap();
        let journal = self.journal.as_ref().unwrap();
        let mut batch = journal.batch();
        let cause = batch.append_lazy(ShardId(shard), Class::Message, |bytes| bytes.push(1));
        model.records.push((Class::Message, vec![1]));
        model.references.push(0);
        for (index, references) in (1..).zip(&mut model.references) {
            if *references > 0 && self.random.below(100) < 5 {
                *references += 1;
                batch.retain_run(ShardId(shard), index, 1);
                model.releases.push((cause.index, index, -1));
            }
            if *references > 0 && self.random.below(100) < share {
                let count = 1 + self.random.below(u64::from(*references)) as u32;
                *references -= count;
                batch.release(ShardId(shard), index, count);
                model.releases.push((cause.index, index, count.into()));
            }
        }
    }

    fn freeze(&mut self) {
        let journal = self.journal.as_ref().unwrap();
        for (shard, model) in &mut self.models {
            if self.random.below(3) > 0 {
                let freeze = journal.freeze(ShardId(*shard));
                model.frozen = Some((freeze, model.references.clone()));
            }
        }
    }

    /// Installs the frozen checkpoints, either together or one after the other.
    fn checkpoints(&mut self) -> bool {
        if self.random.below(2) == 0 {
            return (1..=3).all(|shard| self.checkpoint(shard));
        }
        let mut shards = Vec::new();
        let mut batch = Vec::new();
        for shard in 1..=3 {
            if let Some(checkpoint) = self.begin_checkpoint(shard) {
                shards.push(shard);
                batch.push(checkpoint);
            }
        }
        let results = self.journal().install_checkpoints(&batch);
        for (shard, result) in shards.into_iter().zip(&results) {
            if result.is_ok() {
                self.finish_checkpoint(shard);
            }
        }
        results.iter().all(Result::is_ok)
    }

    fn checkpoint(&mut self, shard: u32) -> bool {
        let Some((freeze, payload)) = self.begin_checkpoint(shard) else {
            return true;
        };
        let parts = [&payload[..payload.len() / 2], &payload[payload.len() / 2..]];
        let installed = self.journal().install_checkpoint(freeze, &parts);
        if installed.is_ok() {
            self.finish_checkpoint(shard);
        }
        installed.is_ok()
    }

    fn begin_checkpoint(&mut self, shard: u32) -> Option<(Freeze, Vec<u8>)> {
        let model = self.models.get_mut(&shard).unwrap();
        let frozen = model.frozen.take_if(|(freeze, _)| {
            let older = model.checkpoint.as_ref().map_or(0, |(at, _)| *at);
            freeze.index() <= model.committed as u64 && freeze.index() > older
        });
        let (freeze, references) = frozen?;
        model.attempted = Some((freeze.index(), references));
        Some((freeze, vec![shard as u8; self.random.below(3000) as usize]))
    }

    fn finish_checkpoint(&mut self, shard: u32) {
        self.checkpoints += 1;
        let model = self.models.get_mut(&shard).unwrap();
        model.checkpoint = model.attempted.take();
    }

    fn read(&mut self) {
        let shard = 1 + self.random.below(3) as u32;
        let model = &self.models[&shard];
        let first = 1 + self.random.below(model.records.len() as u64 + 2);
        let step = 1 + self.random.below(3);
        let indexes: Vec<u64> = (first..).step_by(step as usize).take(20).collect();
        let read = self.journal().read_many(ShardId(shard), &indexes);
        assert_eq!(read.len(), indexes.len());
        let floor = model.checkpoint.as_ref().map_or(0, |(at, _)| *at);
        for (index, read) in indexes.into_iter().zip(read) {
            let live = index > floor || model.references_of(index) > 0;
            match (read, model.records.get(index as usize - 1)) {
                (Ok(payload), Some((_, expected))) => {
                    assert!(payload == *expected, "{shard}:{index}");
                }
                (Err(ReadError::Gone(_)), None) => {}
                (Err(ReadError::Gone(_)), Some(_)) => assert!(!live, "{shard}:{index} is needed"),
                (Err(ReadError::Io(error)), _) => assert!(error.to_string().contains("power")),
                (read, expected) => panic!("{shard}:{index}: {read:?}, expected {expected:?}"),
            }
        }
    }

    /// Stops the journal in a random way, and opens it again.
    fn stop(&mut self) {
        let journal = self.journal.take().unwrap();
        match self.random.below(4) {
            0 => {
                // A clean stop, unless the power is off already.
                let finished = journal.finish().is_ok();
                for (shard, model) in &mut self.models {
                    model.committed = journal.committed(ShardId(*shard)) as usize;
                    assert!(!finished || model.committed == model.records.len());
                }
                drop(journal);
                self.disk.kill();
            }
            1 => {
                drop(journal);
                self.disk.kill();
            }
            _ => {
                drop(journal);
                self.crash();
            }
        }
        self.reopen();
    }

    fn crash(&mut self) {
        self.crashes += 1;
        let mut random = Random(self.random.next());
        // Vary the crash from losing all unsynced data to keeping nearly all of it.
        let bias = random.below(4);
        self.disk.crash(&mut |bound| {
            let choice = random.below(bound);
            match bias {
                0 => bound - 1,
                1 if random.below(8) > 0 => 0,
                _ => choice,
            }
        });
    }

    fn reopen(&mut self) {
        // The power may fail again during recovery.
        for _ in 0..self.random.below(3) {
            let operations = self.random.below(12);
            self.disk.power_off_after(operations);
            let mut replayed = Replayed::default();
            drop(Journal::open(
                self.disk.clone(),
                self.options.clone(),
                &mut replayed,
            ));
            self.crash();
        }
        let mut replayed = Replayed::default();
        let journal =
            Journal::open(self.disk.clone(), self.options.clone(), &mut replayed).unwrap();
        assert!(replayed.quarantined.is_empty());
        assert!(journal.report().harmless.is_empty());
        for (shard, model) in &mut self.models {
            let id = ShardId(*shard);
            let found = replayed.checkpoints.get(&id);
            let at = found.map_or(0, |(at, _)| *at);
            if let Some(attempted) = model.attempted.take()
                && at == attempted.0
            {
                model.checkpoint = Some(attempted);
            }
            model.frozen = None;
            assert_eq!(at, model.checkpoint.as_ref().map_or(0, |(index, _)| *index));
            assert!(found.is_none_or(|(_, payload)| payload.iter().all(|b| *b == *shard as u8)));
            let records = replayed.records.get(&id).cloned().unwrap_or_default();
            let last = at as usize + records.len();
            assert!(
                last >= model.committed,
                "shard {shard}: {last} of {}",
                model.committed
            );
            for (n, (index, class, payload)) in records.into_iter().enumerate() {
                assert_eq!(index, at + n as u64 + 1);
                assert!(
                    (class, payload) == model.records[index as usize - 1],
                    "{shard}:{index}"
                );
            }
            model.records.truncate(last);
            model.references.truncate(last);
            // Undo the reference changes whose causing records were lost.
            let lost = model
                .releases
                .iter()
                .rev()
                .filter(|(cause, ..)| *cause > last as u64);
            for (_, index, count) in lost {
                if let Some(references) = model.references.get_mut(*index as usize - 1) {
                    *references = references.checked_add_signed(*count as i32).unwrap();
                }
            }
            model.releases.retain(|(cause, ..)| *cause <= last as u64);
            model.committed = last;
            assert_eq!(
                (journal.committed(id), journal.appended(id)),
                (last as u64, last as u64)
            );
            for (index, references) in (1..).zip(&model.references) {
                let found = journal.restore_references(id, index, 1, *references);
                assert_eq!(
                    found,
                    u64::from(*references > 0),
                    "{shard}:{index} is needed"
                );
            }
            let needed: Vec<u64> = (1..)
                .zip(&model.references)
                .filter(|(_, count)| **count > 0)
                .map(|(index, _)| index)
                .collect();
            for (index, read) in needed.iter().zip(journal.read_many(id, &needed)) {
                let expected = &model.records[*index as usize - 1].1;
                assert!(read.unwrap() == *expected, "{shard}:{index}");
            }
        }
        journal.finish_restoring_references();
        self.journal = Some(journal);
        self.check_counts();
    }

    /// Checks that the journal and the models agree on the live records, once all releases are
    /// applied.
    fn check_counts(&self) {
        let live: u64 = self
            .journal()
            .segments()
            .iter()
            .map(|s| s.live_records)
            .sum();
        let of_model =
            |model: &ShardModel| model.references.iter().filter(|count| **count > 0).count();
        let expected: usize = self.models.values().map(of_model).sum();
        assert_eq!(live, expected as u64);
        for file in self.journal().segments() {
            assert_eq!(file.live_bytes == 0, file.live_records == 0, "{file:?}");
        }
        assert_eq!(self.journal().counters().released_unknown, 0);
    }
}

#[test]
fn random_crashes_never_lose_duplicate_or_resurrect_records() {
    let seeds = std::env::var("MENZIL_SEEDS")
        .ok()
        .and_then(|seeds| seeds.parse().ok());
    let first = std::env::var("MENZIL_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok());
    let mut checkpoints = 0;
    let mut crashes = 0;
    let mut recycled = 0;
    let mut reclaimed = 0;
    for seed in first.map_or_else(|| 0..seeds.unwrap_or(150), |seed: u64| seed..seed + 1) {
        let outcome = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            world.run(250);
            let recycled = world
                .journal()
                .segments()
                .iter()
                .map(|s| s.segment)
                .max()
                .unwrap_or(0);
            (world.checkpoints, world.crashes, recycled, world.reclaimed)
        });
        let Ok(outcome) = outcome else {
            panic!("seed {seed}; repeat with MENZIL_SEED={seed}");
        };
        checkpoints += outcome.0;
        crashes += outcome.1;
        recycled = recycled.max(outcome.2);
        reclaimed += outcome.3;
    }
    println!("{checkpoints} checkpoints, {crashes} crashes, {reclaimed} records moved");
    if first.is_none() {
        assert!(checkpoints > 0 && crashes > 0 && recycled > 3 && reclaimed > 1000);
    }
}

#[test]
fn records_committed_after_repeated_torn_tails_survive() {
    for seed in 0..30 {
        let mut random = Random(seed);
        let disk = MemoryDisk::new(seed);
        let mut expected: Vec<Vec<u8>> = Vec::new();
        for round in 0..25_u64 {
            let (journal, replayed) = common::open_with(&disk, common::small_options()).unwrap();
            let found = replayed.payloads(1);
            assert!(found.len() >= expected.len());
            assert_eq!(
                found[..expected.len()],
                expected,
                "seed {seed} round {round}"
            );
            expected = found;
            // One batch is synced. The next is written, and only some of its sectors survive.
            common::append(&journal, 1, &random.next().to_le_bytes());
            journal.step().unwrap();
            let position = Position {
                shard: ShardId(1),
                index: journal.committed(ShardId(1)),
            };
            expected.push(journal.read(position).unwrap());
            for _ in 0..random.below(6) {
                let length = random.below(3000) as usize;
                common::append(&journal, 1, &vec![round as u8; length]);
            }
            disk.fail_sync(1);
            drop(journal.step());
            drop(journal);
            disk.crash(&mut |bound| random.below(bound));
        }
    }
}
