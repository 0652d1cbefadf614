//! Sends a replica to a node that cannot catch up from the log: a checkpoint, and the records that
//! it refers to.
//!
//! ```text
//! pieces  := Begin State* Records* End
//! Begin   := group term point length      State   := bytes of the checkpoint's facts
//! Records := (fact_index record)*         End     := the number of records that no replica has
//! ```
//! Invariant: the receiver writes into an unused shard, which replaces the existing replica only
//! when the snapshot is complete and on disk.

use std::collections::VecDeque;

use menzil_core::ShardSettings;
use menzil_journal::{Disk, Journal};
use menzil_model::wire::{Reader, Truncated, Writer};
use menzil_model::{FactIndex, ShardId};

use crate::checkpoint::{split_payload, start_payload};
use crate::entry::LogPoint;
use crate::error::SnapshotError;
use crate::group::GroupId;
use crate::offsets::Offsets;
use crate::record::Record;
use crate::state::State;

/// The target size of a piece, which is the unit in which a snapshot is sent.
const PIECE_BYTES: usize = 1 << 20;
/// The size at which a piece takes no more records. A read can exceed the target size, because the
/// sizes of its records are not known in advance.
const READ_BYTES_MAX: usize = 4 * PIECE_BYTES;
const RECORDS_PER_READ_MAX: usize = 4096;
/// The bytes of received records that are collected before they are written as one journal file.
const FILE_BYTES: usize = 32 << 20;

const BEGIN: u8 = 1;
const STATE: u8 = 2;
const RECORDS: u8 = 3;
const END: u8 = 4;

/// What a replica answers when it is asked for a record that this node cannot read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordCopy {
    Found(Vec<u8>),
    /// The replica cannot read the record either.
    Damaged,
    /// The replica is unreachable or behind.
    Unknown,
}

impl RecordCopy {
    /// Combines the answers of all other replicas. The result is `Damaged` only if every replica
    /// answers `Damaged`, and only then may the message be dropped.
    pub fn combine(answers: impl IntoIterator<Item = Self>) -> Self {
        let mut outcome = Self::Damaged;
        for answer in answers {
            match answer {
                Self::Found(_) => return answer,
                Self::Unknown => outcome = answer,
                Self::Damaged => {}
            }
        }
        outcome
    }
}

/// The replica of which a leader sends a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotSource {
    pub(crate) shard: ShardId,
    /// The leader's term.
    pub(crate) term: u64,
}

/// The sending side. Call [`crate::Engine::end_snapshot`] when it is done or has failed.
pub struct SnapshotSender {
    pub(crate) shard: ShardId,
    offsets: Offsets,
    begin: Option<Vec<u8>>,
    state: VecDeque<Vec<u8>>,
    /// The fact indexes of the records that remain to be sent, as ascending, disjoint ranges.
    ranges: VecDeque<std::ops::Range<u64>>,
    /// How many records the next read takes. It adapts to the records' sizes.
    records_per_read: usize,
    /// The number of records that no replica can read.
    lost_count: u64,
    has_ended: bool,
}

impl SnapshotSender {
    /// Starts a snapshot from the shard's checkpoint, which the caller should have just written.
    pub fn open<D: Disk>(
        journal: &Journal<D>,
        SnapshotSource { shard, term }: SnapshotSource,
        settings: &ShardSettings,
    ) -> Result<Self, SnapshotError> {
        let stored = journal.read_checkpoint(shard).map_err(SnapshotError::Io)?;
        let (_, payload) = stored.unwrap_or_default();
        Self::from_checkpoint(&payload, shard, term, settings)
    }

    pub(crate) fn from_checkpoint(
        payload: &[u8],
        shard: ShardId,
        term: u64,
        settings: &ShardSettings,
    ) -> Result<Self, SnapshotError> {
        let (Some(Record::Start(start)), facts) = split_payload(payload)? else {
            return Err(SnapshotError::NoCheckpoint);
        };
        let mut state = State::new(start.group, settings);
        state.load(start.point.fact, facts)?;

        let mut begin = vec![BEGIN];
        begin.put_varint(start.group.0);
        begin.put_varint(term);
        start.point.encode(&mut begin);
        begin.put_varint(facts.len() as u64);
        let parts = facts.chunks(PIECE_BYTES);
        Ok(Self {
            shard,
            offsets: start.offsets,
            begin: Some(begin),
            state: parts.map(|part| [&[STATE], part].concat()).collect(),
            ranges: referenced_ranges(&state),
            records_per_read: 1,
            lost_count: 0,
            has_ended: false,
        })
    }

    /// Returns the next piece, or `None` after the last one. If a record is unreadable,
    /// `fetch_copy` is called with its fact index to get it from other replicas.
    pub fn next_piece<D: Disk>(
        &mut self,
        journal: &Journal<D>,
        fetch_copy: &mut dyn FnMut(u64) -> RecordCopy,
    ) -> Result<Option<Vec<u8>>, SnapshotError> {
        if let Some(piece) = self.begin.take().or_else(|| self.state.pop_front()) {
            return Ok(Some(piece));
        }
        if !self.ranges.is_empty() {
            return self.build_records_piece(journal, fetch_copy).map(Some);
        }
        if self.has_ended {
            return Ok(None);
        }
        self.has_ended = true;
        let mut end = vec![END];
        end.put_varint(self.lost_count);
        Ok(Some(end))
    }

    fn build_records_piece<D: Disk>(
        &mut self,
        journal: &Journal<D>,
        fetch_copy: &mut dyn FnMut(u64) -> RecordCopy,
    ) -> Result<Vec<u8>, SnapshotError> {
        let facts = self.ranges.iter().cloned().flatten();
        let facts: Vec<u64> = facts.take(self.records_per_read).collect();
        let reads = self.read_from_journal(journal, &facts);

        let mut piece = vec![RECORDS];
        let mut count = 0;
        for (fact, read) in facts.into_iter().zip(reads) {
            let copy = match read {
                LocalRead::Found(record) => RecordCopy::Found(record),
                LocalRead::Unreadable => fetch_copy(fact),
                LocalRead::Postponed => break,
            };
            match copy {
                RecordCopy::Found(record) => {
                    piece.put_varint(fact);
                    piece.put_long_string(&record);
                }
                RecordCopy::Damaged => self.lost_count += 1,
                RecordCopy::Unknown => {
                    return Err(SnapshotError::DamagedRecord { fact });
                }
            }
            count += 1;
            if let Some(range) = self.ranges.front_mut() {
                range.start += 1;
            }
            self.ranges.pop_front_if(|range| range.is_empty());
        }

        // The next read takes as many records as would fill a piece, but at most twice as many as
        // this one.
        let fitting = count * PIECE_BYTES / piece.len();
        self.records_per_read = fitting.clamp(1, (2 * count).clamp(1, RECORDS_PER_READ_MAX));
        Ok(piece)
    }

    fn read_from_journal<D: Disk>(&self, journal: &Journal<D>, facts: &[u64]) -> Vec<LocalRead> {
        let records = facts
            .iter()
            .map(|fact| self.offsets.locate(FactIndex(*fact)));
        let mut reads = vec![LocalRead::Postponed; facts.len()];
        let mut bytes = 0;
        journal.visit_payloads(self.shard, records, &mut |position, record| {
            let fits = position == 0 || bytes < READ_BYTES_MAX;
            if fits && let Some(read) = reads.get_mut(position) {
                bytes += record.as_ref().map_or(0, |record| record.len());
                *read = match record {
                    Ok(record) => LocalRead::Found(record.to_vec()),
                    Err(_) => LocalRead::Unreadable,
                };
            }
        });
        reads
    }
}

/// The result of reading one record from this node's journal.
#[derive(Clone)]
enum LocalRead {
    Found(Vec<u8>),
    Unreadable,
    /// The record is left for the next piece, because [`READ_BYTES_MAX`] was reached.
    Postponed,
}

/// Returns the fact indexes of the records that the state refers to, as ascending, disjoint ranges.
fn referenced_ranges(state: &State) -> VecDeque<std::ops::Range<u64>> {
    let mut ranges = Vec::new();
    state.for_each_referenced_range(&mut |first, records, _| ranges.push(first..first + records));
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let can_merge = next.start <= last.end;
        if can_merge {
            last.end = last.end.max(next.end);
        }
        can_merge
    });
    ranges.into()
}

/// The receiving side. Unless it completes, pass it to [`crate::Engine::abandon_snapshot`].
pub struct SnapshotReceiver {
    pub(crate) shard: ShardId,
    /// Whether the checkpoint is installed. The engine must not ask the journal, which would wait
    /// for the checkpoints of other shards.
    pub(crate) has_checkpoint: bool,
    settings: ShardSettings,
    begin: Option<Begin>,
    /// The checkpoint's encoded facts, until all have arrived and are decoded into `state`.
    facts: Vec<u8>,
    state: Option<State>,
    /// The records that are not written yet, each with its fact index.
    records: Vec<(u64, Vec<u8>)>,
    records_bytes: usize,
    received_count: u64,
}

struct Begin {
    group: GroupId,
    term: u64,
    point: LogPoint,
    state_bytes: u64,
}

/// A complete snapshot, for [`crate::Engine::install_snapshot`].
pub struct StagedSnapshot {
    pub(crate) group: GroupId,
    pub(crate) shard: ShardId,
    /// The sender's term.
    pub(crate) term: u64,
    pub(crate) point: LogPoint,
    pub(crate) state: State,
}

impl SnapshotReceiver {
    pub(crate) fn new(shard: ShardId, settings: ShardSettings) -> Self {
        Self {
            shard,
            has_checkpoint: false,
            settings,
            begin: None,
            facts: Vec::new(),
            state: None,
            records: Vec::new(),
            records_bytes: 0,
            received_count: 0,
        }
    }

    /// Stores the next piece. Returns the snapshot after the last piece.
    pub fn add_piece<D: Disk>(
        &mut self,
        journal: &Journal<D>,
        piece: &[u8],
    ) -> Result<Option<StagedSnapshot>, SnapshotError> {
        let malformed = |_: Truncated| SnapshotError::Malformed;
        let mut reader = Reader::new(piece);
        match (reader.u8().map_err(malformed)?, &self.begin, &self.state) {
            (BEGIN, None, _) => self.begin = Some(Begin::decode(&mut reader).map_err(malformed)?),
            (STATE, Some(_), None) => self.facts.extend_from_slice(reader.rest()),
            (RECORDS, _, Some(_)) => self.add_records(&mut reader).map_err(malformed)?,
            (END, _, Some(_)) => return self.finish(journal, reader.varint().map_err(malformed)?),
            _ => return Err(SnapshotError::Malformed),
        }
        self.store_state(journal)?;
        if self.records_bytes >= FILE_BYTES {
            self.store_records(journal)?;
        }
        Ok(None)
    }

    fn add_records(&mut self, reader: &mut Reader<'_>) -> Result<(), Truncated> {
        while !reader.is_empty() {
            let fact = reader.varint()?;
            let record = reader.long_string()?;
            self.records_bytes += record.len();
            self.received_count += 1;
            self.records.push((fact, record.to_vec()));
        }
        Ok(())
    }

    /// Writes the checkpoint once all of its facts have arrived. It is written before the records,
    /// so that a crash leaves no records without their shard.
    fn store_state<D: Disk>(&mut self, journal: &Journal<D>) -> Result<(), SnapshotError> {
        let Some(begin) = &self.begin else {
            return Ok(());
        };
        if self.state.is_some() || (self.facts.len() as u64) < begin.state_bytes {
            return Ok(());
        }

        let facts = &self.facts;
        let mut state = State::new(begin.group, &self.settings);
        state.load(begin.point.fact, facts)?;
        journal.begin_after(self.shard, begin.point.fact);
        let freeze = journal.freeze_after(self.shard, begin.point.fact);
        let payload = [
            &start_payload(&Record::Staged(begin.group)),
            facts.as_slice(),
        ];
        journal
            .install_checkpoint(freeze, &payload)
            .map_err(SnapshotError::WriteCheckpoint)?;
        self.has_checkpoint = true;
        self.state = Some(state);
        self.facts = Vec::new();
        Ok(())
    }

    fn store_records<D: Disk>(&mut self, journal: &Journal<D>) -> Result<(), SnapshotError> {
        self.records_bytes = 0;
        let records = std::mem::take(&mut self.records);
        if records.is_empty() {
            return Ok(());
        }
        journal
            .import(self.shard, records)
            .map_err(SnapshotError::Io)
    }

    fn finish<D: Disk>(
        &mut self,
        journal: &Journal<D>,
        lost_count: u64,
    ) -> Result<Option<StagedSnapshot>, SnapshotError> {
        self.store_records(journal)?;
        let (Some(begin), Some(mut state)) = (self.begin.take(), self.state.take()) else {
            return Ok(None);
        };
        let needed: u64 = referenced_ranges(&state)
            .iter()
            .map(|range| range.end - range.start)
            .sum();
        let missing = journal.recount(self.shard, || {
            state.start_following(journal, self.shard, &Offsets::default())
        });
        // Every needed record must have arrived, or have been reported as lost by the sender.
        let has_unreported_loss = missing > 0 && lost_count == 0;
        if self.received_count + lost_count != needed || has_unreported_loss {
            return Err(SnapshotError::MissingRecords);
        }
        Ok(Some(StagedSnapshot {
            group: begin.group,
            shard: self.shard,
            term: begin.term,
            point: begin.point,
            state,
        }))
    }
}

impl Begin {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            group: GroupId(reader.varint()?),
            term: reader.varint()?,
            point: LogPoint::decode(reader)?,
            state_bytes: reader.varint()?,
        })
    }
}
