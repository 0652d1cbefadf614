//! Tests of where a proposal ends its entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use menzil_core::{Log as _, batch_split_fact};
use menzil_model::fact::Content;
use menzil_model::{Fact, ShardId};
use parking_lot::Mutex;

use super::{EntryEnd, ProposalBuffer, WHOLE_BATCH_BYTES_MAX};
use crate::entry::facts;
use crate::group::GroupId;
use crate::leadership::{EngineNotifier, Leadership, LogPosition};
use crate::offsets::Offsets;

const SMALL: Fact = Fact::Identity(1);

/// A leadership whose entries are full after one fact.
fn leadership() -> Leadership {
    Leadership {
        group: GroupId(1),
        term: 1,
        previous_log_end: LogPosition::new(0, 0, 0),
        previous_leader: None,
        shard: ShardId(1),
        offsets: Offsets::default().into(),
        raft_term: AtomicU64::new(1),
        is_suspended: AtomicBool::new(false),
        clock_offset_ms: 0,
        clock_ahead_ms: 0,
        buffer: Mutex::new(ProposalBuffer::starting_after(0)),
        outbox: Mutex::default(),
        appended: AtomicU64::new(0),
        committed: AtomicU64::new(0),
        is_admission_paused: AtomicBool::new(false),
        is_log_closed: AtomicBool::new(false),
        has_ended: AtomicBool::new(false),
        has_disk_space: AtomicBool::new(true),
        can_store_messages: AtomicBool::new(true),
        bytes_without_space: AtomicU64::new(0),
        checkpoint_position: Mutex::new(None),
        approved_voters: Mutex::new(None),
        notifier: Arc::new(EngineNotifier {
            groups: Mutex::default(),
            uncommitted_bytes: AtomicU64::new(0),
            buffered_bytes: AtomicU64::new(0),
            entry_bytes: 1,
            wake: Box::new(|| {}),
        }),
    }
}

/// A leadership whose shard has written one fact about resumable clients.
fn resumable() -> Leadership {
    let leadership = leadership();
    leadership
        .begin_proposal()
        .append(&batch_split_fact(false), 0);
    leadership
}

fn append_batch(leadership: &Leadership, count: usize) {
    let mut proposal = leadership.begin_proposal();
    for _ in 0..count {
        proposal.append(&SMALL, 1);
    }
}

/// The number of facts in each entry, whether it ends a batch, and its last fact.
fn entries_of(leadership: &Leadership) -> Vec<(u64, bool, Fact)> {
    let mut buffer = leadership.buffer.lock();
    buffer.seal(EntryEnd::BetweenBatches);
    let mut outbox = leadership.outbox.lock();
    outbox.collect(&mut buffer);
    let entries = outbox.sealed.iter().map(|draft| {
        let last = Fact::decode(facts(&draft.data).last().unwrap(), Content::Skip);
        (draft.fact_count, draft.ends_batch, last.unwrap())
    });
    entries.collect()
}

#[test]
fn only_a_batch_that_may_have_progress_stays_in_one_entry() {
    let plain = leadership();
    append_batch(&plain, 2);
    assert_eq!(entries_of(&plain), [(1, false, SMALL), (1, true, SMALL)]);

    let leadership = resumable();
    append_batch(&leadership, 3);
    append_batch(&leadership, 2);
    let entries = entries_of(&leadership).split_off(1);
    assert_eq!(entries, [(3, true, SMALL), (2, true, SMALL)]);
}

#[test]
fn a_barrier_lies_in_the_entry_of_a_batch_that_has_begun() {
    let leadership = resumable();
    let mut proposal = leadership.begin_proposal();
    proposal.begin_batch();
    let awaited = leadership.barrier().reply_index(0);
    assert_eq!(proposal.append(&SMALL, 0), awaited);
}

#[test]
fn a_huge_batch_is_split_before_a_message_and_marked() {
    let leadership = resumable();
    let mut proposal = leadership.begin_proposal();
    proposal.append(&Fact::Chunk(vec![0; WHOLE_BATCH_BYTES_MAX].into()), 1);
    // The chunk's message, a fact that is no message, and another message.
    for references in [1, 0, 1] {
        proposal.append(&SMALL, references);
    }
    drop(proposal);
    let expected = [
        (4, false, batch_split_fact(true)),
        (2, true, batch_split_fact(false)),
    ];
    assert_eq!(entries_of(&leadership).split_off(1), expected);
}
