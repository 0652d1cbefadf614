//! Tests of the index against a reference model: a sorted map of entries with an unacknowledged
//! flag.

use std::collections::btree_map::Entry;

use super::*;
use crate::queue::page::IndexPageContent;
use crate::testing::MemoryScratch;
use menzil_model::Name;
use menzil_model::fact::{Chunks, Extent, Origin, Packed, Range};
use proptest::prelude::*;

#[derive(Default)]
struct ReferenceModel {
    entries: BTreeMap<u64, (QueueItem, bool)>,
}

impl ReferenceModel {
    fn ready_sequences(&self) -> Vec<u64> {
        self.entries
            .iter()
            .filter(|(_, (_, unacked))| !unacked)
            .map(|(s, _)| *s)
            .collect()
    }
}

#[derive(Default)]
struct RemovedSequences {
    sequences: Vec<u64>,
}

impl RemovedEntryVisitor for RemovedSequences {
    fn on_entry_removed(&mut self, item: &QueueItem) {
        self.sequences.push(item.sequence.0);
    }

    fn on_index_page_removed(&mut self, page: IndexPage) {
        let items = page.items(true);
        self.sequences.extend(items.map(|item| item.sequence.0));
    }
}

#[derive(Clone, Debug)]
enum IndexOperation {
    Insert {
        skip: u64,
        expires_at: Option<u64>,
        stored: bool,
        size: u64,
    },
    InsertBetween(u64, Option<u64>),
    /// Inserts entries out of order: the first sequence, the count and the spacing.
    InsertMany(u64, u64, u64),
    TakeHead,
    Requeue(u64),
    /// Requeues all unacknowledged entries whose sequences are multiples of this.
    RequeueMany(u64),
    TakeMany(usize),
    Remove(u64),
    RemoveRanges(Vec<(u64, u64)>),
    Expire(u64, usize),
    Evict,
    Fetch(usize, bool),
    Reload,
}

fn operation_strategy() -> impl Strategy<Value = IndexOperation> {
    let expires_at = prop_oneof![2 => Just(None), 1 => (0..50_u64).prop_map(Some)];
    let between = expires_at.clone();
    let size = prop_oneof![3 => Just(100_u64), 1 => 0..1000_u64];
    let insert = (0..3_u64, expires_at, prop::bool::weighted(0.8), size);
    let ranges = prop::collection::vec((0..12_u64, 0..20_u64), 1..4);
    prop_oneof![
        10 => insert.prop_map(|(skip, expires_at, stored, size)| {
            IndexOperation::Insert { skip, expires_at, stored, size }
        }),
        1 => (0..90_u64, between).prop_map(|(at, expires_at)| IndexOperation::InsertBetween(at, expires_at)),
        1 => (0..200_u64, 1..20_u64, 1..50_u64)
            .prop_map(|(first, count, spacing)| IndexOperation::InsertMany(first, count, spacing)),
        4 => Just(IndexOperation::TakeHead),
        2 => (0..90_u64).prop_map(IndexOperation::Requeue),
        1 => (1..4_u64).prop_map(IndexOperation::RequeueMany),
        1 => (1..30_usize).prop_map(IndexOperation::TakeMany),
        2 => (0..90_u64).prop_map(IndexOperation::Remove),
        1 => ranges.prop_map(IndexOperation::RemoveRanges),
        1 => (0..50_u64, 1..20_usize).prop_map(|(now, count)| IndexOperation::Expire(now, count)),
        1 => Just(IndexOperation::Evict),
        2 => (1..9_usize, any::<bool>()).prop_map(|(count, succeeds)| IndexOperation::Fetch(count, succeeds)),
        1 => Just(IndexOperation::Reload),
    ]
}

fn test_item(sequence: u64, size: u64, expires_at: Option<u64>, stored: bool) -> QueueItem {
    QueueItem {
        sequence: Sequence(sequence),
        origin: Origin {
            index: if stored { sequence + 7 } else { 0 },
            part: 0,
        },
        extent: Extent {
            body_bytes: size,
            total_bytes: size + 20,
            chunks: Chunks::default(),
        },
        expires_at,
        durable: stored,
        must_stay_decoded: false,
        redelivered: false,
        failed_count: 0,
        acquired_count: 0,
    }
}

fn empty_message() -> Arc<Message> {
    let name = Name::empty();
    Arc::new(Message::new(&name, &name, &[], Vec::new(), 0))
}

/// Builds ascending, disjoint ranges from gaps and lengths.
fn ranges_from_gaps(steps: &[(u64, u64)]) -> Vec<Range> {
    let mut next = 0;
    let range = |(gap, length): &(u64, u64)| {
        let first = next + gap + 1;
        next = first + length + 1;
        Range {
            first: Sequence(first),
            last: Sequence(first + length),
        }
    };
    steps.iter().map(range).collect()
}

fn check_steps_against_model(
    steps: Vec<IndexOperation>,
    page: usize,
    memory_limit: u64,
    budget_bytes: u64,
) -> Result<(), TestCaseError> {
    let scratch = MemoryScratch::shared();
    let page_budget = IndexMemoryBudget::new(Some(scratch.clone()), budget_bytes);
    let mut index = QueueIndex::new(page, true, Arc::clone(&page_budget));
    let mut model = ReferenceModel::default();
    let mut next = 1;
    for step in steps {
        match step {
            IndexOperation::Insert {
                skip,
                expires_at,
                stored,
                size,
            } => {
                next += skip;
                let item = test_item(next, size, expires_at, stored);
                index.insert(item, Some(empty_message()), memory_limit);
                model.entries.insert(next, (item, false));
                next += 1;
            }
            IndexOperation::InsertBetween(sequence, expires_at) => {
                if let Entry::Vacant(vacant) = model.entries.entry(sequence) {
                    let item = test_item(sequence, 5, expires_at, true);
                    index.insert(item, Some(empty_message()), memory_limit);
                    vacant.insert((item, false));
                    next = next.max(sequence + 1);
                }
            }
            IndexOperation::InsertMany(first, count, spacing) => {
                for at in 0..count {
                    // 67 does not divide the range, so each step gives a different sequence.
                    let sequence = first + (at * spacing * 67) % (count * spacing);
                    if let Entry::Vacant(vacant) = model.entries.entry(sequence) {
                        let item = test_item(sequence, 5, None, true);
                        index.insert(item, None, memory_limit);
                        vacant.insert((item, false));
                        next = next.max(sequence + 1);
                    }
                }
            }
            IndexOperation::TakeHead => {
                let head = model.ready_sequences().first().copied();
                let taken = index.take_head().map(|(item, _)| item.sequence.0);
                prop_assert_eq!(taken, head);
                if let Some((_, unacked)) = head.and_then(|head| model.entries.get_mut(&head)) {
                    *unacked = true;
                }
            }
            IndexOperation::Requeue(sequence) => {
                let sent = model.entries.get_mut(&sequence).filter(|(_, sent)| *sent);
                prop_assert_eq!(index.requeue(Sequence(sequence)), sent.is_some());
                if let Some((item, sent)) = sent {
                    *sent = false;
                    item.redelivered = true;
                }
            }
            IndexOperation::RequeueMany(every) => requeue_many(&mut index, &mut model, every),
            IndexOperation::TakeMany(count) => deliver_many(&mut index, &mut model, count),
            IndexOperation::Remove(sequence) => {
                let mut removed = RemovedSequences::default();
                index.remove(Sequence(sequence), &mut removed);
                let expected = model.entries.remove(&sequence).map(|_| sequence);
                prop_assert_eq!(removed.sequences, Vec::from_iter(expected));
            }
            IndexOperation::RemoveRanges(steps) => {
                let ranges = ranges_from_gaps(&steps);
                let mut removed = RemovedSequences::default();
                index.remove_sequence_ranges(&ranges, &mut removed);
                removed.sequences.sort_unstable();
                let inside = |sequence: &u64| {
                    let covers = |r: &Range| (r.first.0..=r.last.0).contains(sequence);
                    ranges.iter().any(covers)
                };
                let expected: Vec<u64> = model.entries.keys().copied().filter(inside).collect();
                model.entries.retain(|sequence, _| !inside(sequence));
                prop_assert_eq!(removed.sequences, expected);
            }
            IndexOperation::Expire(now, count) => {
                expire_and_compare(&mut index, &mut model, now, count)?;
            }
            IndexOperation::Evict => {
                index.evict_all_messages();
                index.pack_decoded_entries();
                prop_assert_eq!(index.evictable_bytes(), 0);
            }
            IndexOperation::Fetch(messages, succeeds) => {
                simulate_disk_read(&mut index, messages, succeeds)?;
            }
            IndexOperation::Reload => {
                index = reload_from_checkpoint(&index)?;
                model.entries.retain(|_, (item, _)| item.durable);
                for (item, unacked) in model.entries.values_mut() {
                    item.redelivered = false;
                    *unacked = false;
                }
            }
        }

        index.check_invariants();
        let ready: Vec<u64> = index.ready_items().map(|item| item.sequence.0).collect();
        prop_assert_eq!(&ready, &model.ready_sequences());
        prop_assert_eq!(index.len(), model.entries.len() as u64);
        prop_assert_eq!(index.head().map(|i| i.sequence.0), ready.first().copied());
        let mut items: Vec<QueueItem> = index.all_items().collect();
        items.sort_unstable_by_key(|item| item.sequence);
        let expected: Vec<QueueItem> = model.entries.values().map(|(item, _)| *item).collect();
        prop_assert_eq!(items, expected);
        check_ready_ranges(&index, &model)?;
        prop_assert_eq!(scratch.pages() > 0, page_budget.bytes_on_disk() > 0);
    }
    drop(index);
    prop_assert_eq!((scratch.pages(), page_budget.bytes_in_memory()), (0, 0));
    Ok(())
}

fn deliver_many(index: &mut QueueIndex, model: &mut ReferenceModel, count: usize) {
    let ready = model.entries.values_mut().filter(|(_, unacked)| !unacked);
    for (item, unacked) in ready.take(count) {
        assert_eq!(index.take_head().map(|(item, _)| item), Some(*item));
        *unacked = true;
    }
}

fn requeue_many(index: &mut QueueIndex, model: &mut ReferenceModel, every: u64) {
    for (sequence, (item, unacked)) in &mut model.entries {
        if *unacked && sequence % every == 0 {
            assert!(index.requeue(item.sequence));
            item.redelivered = true;
            *unacked = false;
        }
    }
    index.compact_requeued_entries();
    assert!(index.requeued.len() < index.entries_per_index_page());
}

fn expire_and_compare(
    index: &mut QueueIndex,
    model: &mut ReferenceModel,
    now: u64,
    count: usize,
) -> Result<(), TestCaseError> {
    let mut due = index.expired_entries(now, count);
    due.sort_unstable();
    let expiring: Vec<(u64, Sequence)> = model
        .entries
        .values()
        .filter(|(_, unacked)| !unacked)
        .filter_map(|(item, _)| Some((item.expires_at?, item.sequence)))
        .collect();
    let expected: Vec<Sequence> = expiring
        .iter()
        .filter(|(at, _)| *at <= now)
        .map(|(_, sequence)| *sequence)
        .collect();
    prop_assert_eq!(due.len(), expected.len().min(count));
    prop_assert!(due.iter().all(|sequence| expected.contains(sequence)));
    let next = expiring
        .iter()
        .filter(|(_, s)| !due.contains(s))
        .map(|(at, _)| *at)
        .min();
    prop_assert!(next.is_none_or(|at| index.next_expiry().is_some_and(|bound| bound <= at)));
    if !due.is_empty() {
        prop_assert_eq!(index.next_expiry(), next);
    }
    for sequence in due {
        index.remove(sequence, &mut RemovedSequences::default());
        model.entries.remove(&sequence.0);
    }
    Ok(())
}

fn simulate_disk_read(
    index: &mut QueueIndex,
    messages: usize,
    succeeds: bool,
) -> Result<(), TestCaseError> {
    let max = DiskReadLimits {
        messages,
        bytes: 500,
        end_sequence: Sequence(u64::MAX),
    };
    let wanted = index.plan_disk_reads(max);
    prop_assert!(wanted.len() <= messages);
    prop_assert!(wanted.is_sorted_by(|a, b| a.sequence < b.sequence));
    if wanted.is_empty() {
        return Ok(());
    }
    index.check_invariants();
    for wanted in &wanted {
        prop_assert!(index.store_fetched_message(wanted.sequence, succeeds.then(empty_message)));
        prop_assert!(!index.store_fetched_message(wanted.sequence, Some(empty_message())));
    }
    index.record_disk_read_completed();
    if succeeds {
        prop_assert!(matches!(
            index.head_with_load_state(),
            Some((_, MessageLoadState::InMemory))
        ));
    }
    Ok(())
}

/// Writes the index as a checkpoint would and loads it again.
fn reload_from_checkpoint(index: &QueueIndex) -> Result<QueueIndex, TestCaseError> {
    let (pages, plain, packed_tail) = index.snapshot_for_checkpoint();
    let mut reloaded = QueueIndex::new(
        index.entries_per_index_page(),
        true,
        Arc::clone(&index.page_budget),
    );
    let mut load = |packed: Option<Packed>| {
        if let Some(packed) = packed {
            let (read, summary) = Packed::read(packed.as_bytes()).unwrap();
            reloaded.load_entries_from_checkpoint(read, summary);
        }
    };

    let first = pages.first().map(|form| match form {
        IndexPageContent::Encoded(page) => page.encode_all_entries().unwrap().summary().first,
        IndexPageContent::Decoded(entries) => entries[0].sequence(),
    });
    let (before, after): (Vec<QueueItem>, Vec<QueueItem>) = plain
        .iter()
        .partition(|item| first.is_none_or(|first| item.sequence < first));
    for plain in before.chunks(index.entries_per_index_page()) {
        load(Packed::pack(
            plain.iter().map(|item| item.to_stored_entry()),
        ));
    }
    for form in pages {
        load(match form {
            IndexPageContent::Encoded(page) => page.encode_all_entries(),
            IndexPageContent::Decoded(entries) => {
                let stored: Vec<_> = entries
                    .iter()
                    .filter(|loaded| loaded.item.durable)
                    .map(|loaded| loaded.item.to_stored_entry())
                    .collect();
                Packed::pack(stored.into_iter())
            }
        });
    }
    for plain in after.chunks(index.entries_per_index_page()) {
        load(Packed::pack(
            plain.iter().map(|item| item.to_stored_entry()),
        ));
    }
    load(packed_tail.pack());

    let references = |index: &QueueIndex| {
        let mut references = Vec::new();
        index.for_each_journal_reference(&mut |first, count| {
            references.extend(first..first + count);
        });
        references.sort_unstable();
        references
    };
    prop_assert_eq!(references(index), references(&reloaded));
    Ok(reloaded)
}

/// Checks that a purge covers every ready entry and no unacknowledged one.
fn check_ready_ranges(index: &QueueIndex, model: &ReferenceModel) -> Result<(), TestCaseError> {
    let ranges = index.ready_sequence_ranges();
    prop_assert!(ranges.iter().all(|range| range.first <= range.last));
    for (sequence, (_, unacked)) in &model.entries {
        let covers = |range: &Range| (range.first.0..=range.last.0).contains(sequence);
        prop_assert_eq!(ranges.iter().any(covers), !unacked);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn behaves_as_a_sorted_list(
        steps in prop::collection::vec(operation_strategy(), 0..200),
        page in prop::sample::select(&[1, 2, 4, 64][..]),
        memory_limit in prop::sample::select(&[0, 3000, u64::MAX][..]),
        budget_bytes in prop::sample::select(&[0, 60, u64::MAX][..]),
    ) {
        check_steps_against_model(steps, page, memory_limit, budget_bytes)?;
    }
}

/// Simulates delayed messages, whose due times give distinct sequences in random order.
#[test]
fn entries_inserted_out_of_order_are_packed() {
    let count = 30_000_u64;
    let page_budget = IndexMemoryBudget::new(None, u64::MAX);
    let mut index = QueueIndex::new(64, true, Arc::clone(&page_budget));
    // Multiplying by an odd factor permutes the 32-bit numbers.
    let positions = (0..count).map(|at| at.wrapping_mul(0x9e37_79b1) & 0xffff_ffff);
    let mut model: Vec<u64> = positions.clone().map(|at| at << 10).collect();
    for (at, position) in positions.enumerate() {
        let mut item = test_item(position << 10, 100, None, true);
        item.origin.index = at as u64 + 1;
        index.insert(item, None, 0);
    }
    index.check_invariants();
    model.sort_unstable();
    let ready: Vec<u64> = index.ready_items().map(|item| item.sequence.0).collect();
    assert_eq!(ready, model);
    assert!(index.head.len() <= 4 * insertion::HEAD_ENTRIES);
    assert!(page_budget.bytes_in_memory() < 12 * count);
    for expected in model {
        let (item, _) = index.take_head().unwrap();
        assert_eq!(item.sequence.0, expected);
        index.remove(item.sequence, &mut RemovedSequences::default());
    }
}

/// The main cost of inserting in the middle of a queue is decoding and re-encoding an index page.
#[test]
fn first_insertions_into_a_page_do_not_unpack_it() {
    let mut index = QueueIndex::new(64, true, IndexMemoryBudget::new(None, u64::MAX));
    for at in 0..6400 {
        index.insert(test_item(100 * at, 100, None, true), None, 0);
    }
    let is_open = |page: &&IndexPage| matches!(page.content, IndexPageContent::Decoded(_));
    for round in 1..=8 {
        let positions = (1..90).map(|page| 6400 * page + 1000 - 100 * round + 50);
        for position in positions {
            index.insert(test_item(position, 100, None, true), None, 0);
        }
        index.check_invariants();
        assert_eq!(index.pages.iter().filter(is_open).count(), 0);
    }
    index.insert(test_item(6400 * 50 + 1, 100, None, true), None, 0);
    index.check_invariants();
    assert_eq!(index.pages.iter().filter(is_open).count(), 1);
    assert!(index.has_ready_entry(Sequence(6400 * 50 + 250)));
    assert_eq!(
        index.scan_entries_from(Sequence(6400 * 40 + 201), 1)[0]
            .item
            .sequence
            .0,
        6400 * 40 + 250
    );
}

/// Simulates a priority queue: entries are inserted at the end of each of a few priorities.
#[test]
fn insertions_at_a_few_positions_leave_full_pages() {
    let mut index = QueueIndex::new(64, true, IndexMemoryBudget::new(None, u64::MAX));
    for at in 0..30_000 {
        let class = (at * 7 + at / 3) % 5;
        index.insert(test_item((class << 40) + at, 100, None, true), None, 0);
    }
    index.check_invariants();
    let entries = index.len() - index.head.len() as u64;
    let pages = index.pages.len() as u64;
    assert!(pages <= entries / 60, "{entries} entries in {pages} pages");
}

#[test]
fn an_idle_queue_frees_its_memory() {
    let mut index = QueueIndex::new(256, true, IndexMemoryBudget::new(None, 0));
    for sequence in 1..5000 {
        index.insert(
            test_item(sequence, 1, None, true),
            Some(empty_message()),
            u64::MAX,
        );
    }
    while let Some((item, _)) = index.take_head() {
        index.remove(item.sequence, &mut RemovedSequences::default());
    }
    assert_eq!(index.evictable_bytes(), 0);
    assert!(index.head.capacity() <= IDLE_CAPACITY);
    assert_eq!(index.pages.capacity() + index.tail.capacity(), 0);
}

#[test]
fn the_entries_of_a_priority_queue_can_be_packed_and_keep_their_order() {
    let page_budget = IndexMemoryBudget::new(None, u64::MAX);
    let mut index = QueueIndex::new(256, true, page_budget);
    let mut model: Vec<u64> = (0..1800).map(|at| (at % 10) << 40 | at << 10).collect();
    for (at, sequence) in (1..).zip(&model) {
        let mut item = test_item(*sequence, 100, None, true);
        item.origin.index = at;
        index.insert(item, None, 0);
    }
    assert!(index.unpacked_bytes() > index.memory_bytes() / 2);
    index.pack_decoded_entries();
    index.check_invariants();
    assert_eq!(index.unpacked_bytes(), 0);
    assert!(index.memory_bytes() < 1800 * 16, "{}", index.memory_bytes());
    model.sort_unstable();
    assert!(index.ready_items().map(|item| item.sequence.0).eq(model));
}
