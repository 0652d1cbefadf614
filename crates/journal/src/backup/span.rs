//! Where a backup can be cut: behind all that its checkpoints know, and where its log has no gap.
//!
//! Changes nothing and takes no lock: the backup may still be growing.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use menzil_model::{Map, Position, ShardId};

use super::BackupError;
use super::manifest::Manifest;
use crate::batch::{self, BatchHeader};
use crate::disk::Disk;
use crate::layout::{to_u32, to_usize};
use crate::scan::{Event, Found};
use crate::survey::{Survey, check_format, survey};

/// How much of a backup is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// All.
    End,
    /// What was written before that second since 1970 began.
    Time(u32),
    /// That record, and what was appended before it to any shard.
    Position(Position),
    /// The same without that record.
    Before(Position),
}

/// What a backup can be restored to, besides its end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// For [`Until::Time`], if there are any.
    pub seconds: Option<RangeInclusive<u32>>,
    /// For [`Until::Position`], of the shards that have any.
    pub indexes: BTreeMap<ShardId, RangeInclusive<u64>>,
}

/// Reads the whole log of a backup.
pub fn span<D: Disk>(backup: &D) -> Result<Span, BackupError> {
    Ok(search(backup, Until::End)?.1.span)
}

/// A place in the log is the header of a batch as it would be if the log ended there.
pub(super) struct Search {
    until: Until,
    checkpoints: Map<ShardId, u64>,
    /// Behind the last record.
    here: Option<BatchHeader>,
    /// Behind the last batch.
    last: Option<BatchHeader>,
    /// Behind the last record that can be the end.
    latest: Option<BatchHeader>,
    found: Option<BatchHeader>,
    /// The latest time so far: a clock may have been set back.
    seconds: u32,
    span: Span,
}

pub(super) fn search<D: Disk>(
    backup: &D,
    until: Until,
) -> Result<(Survey<D::File>, Search), BackupError> {
    let manifest = Manifest::read(backup)?;
    check_format(backup)?;
    let survey = survey(backup)?;
    let mut search = Search {
        until,
        checkpoints: survey.checkpoints.indexes(),
        here: None,
        last: None,
        latest: None,
        found: None,
        seconds: 0,
        span: Span::default(),
    };
    let mut files = survey.checkpoints.newest.len() + survey.cold.len();
    let (mut bytes, mut is_past_end) = (Vec::new(), false);
    for surveyed in survey
        .used
        .iter()
        .filter(|surveyed| surveyed.number <= manifest.batch)
    {
        files += 1;
        surveyed.read_into(&mut bytes)?;
        surveyed
            .source(&bytes)
            .scan(false, &mut |event| match event {
                _ if is_past_end => {}
                Event::Batch(header) if header.number > manifest.batch => is_past_end = true,
                Event::Batch(header) => search.batch(header),
                Event::Record(found) | Event::Payload(found, _) => search.record(found),
                Event::Missing(_) | Event::Harmless(_) => {}
            });
    }
    let batch = search.last.map_or(0, |last| last.number);
    if manifest != (Manifest { files, batch }) {
        return Err(BackupError::Incomplete);
    }
    Ok((survey, search))
}

impl Search {
    /// Where the log is to end; `None` where there is no log.
    pub(super) fn cut(self) -> Result<Option<BatchHeader>, BackupError> {
        match (self.until, self.found) {
            (Until::End, _) => Ok(self.last),
            (_, Some(found)) => Ok(Some(found)),
            (_, None) => Err(BackupError::Outside(self.span)),
        }
    }

    fn batch(&mut self, header: &BatchHeader) {
        if self
            .last
            .is_none_or(|last| last.number + 1 != header.number)
        {
            self.begin_anew();
        } else if self.seconds > 0 && header.seconds > self.seconds {
            let between = self.seconds + 1..=header.seconds;
            if matches!(self.until, Until::Time(time) if between.contains(&time)) {
                self.found = self.last;
            }
            let first = *self.span.seconds.as_ref().unwrap_or(&between).start();
            self.span.seconds = Some(first..=header.seconds);
        }
        self.seconds = self.seconds.max(header.seconds);
        self.last = Some(*header);
        let length = to_u32(to_usize(batch::HEADER_BYTES));
        self.here = Some(BatchHeader {
            length,
            count: 0,
            ..*header
        });
    }

    fn record(&mut self, found: &Found) {
        let (Some(here), Some(last)) = (&mut self.here, self.last) else {
            return;
        };
        let length = (found.offset + found.header.size()).saturating_sub(here.offset);
        if length > u64::from(last.length) {
            // Of a batch whose header is damaged.
            return;
        }
        here.length = to_u32(to_usize(length));
        here.count += 1;
        if found.is_filler() {
            return;
        }
        let Position { shard, index } = found.position();
        if self
            .checkpoints
            .get(&shard)
            .is_some_and(|covered| index <= *covered)
        {
            self.begin_anew();
        }
        if self.until == Until::Position(found.position()) {
            self.found = self.here;
        } else if self.until == Until::Before(found.position()) {
            self.found = self.latest;
        }
        self.latest = self.here;
        let indexes = self.span.indexes.entry(shard).or_insert(index..=index);
        *indexes = *indexes.start()..=index;
    }

    /// No place before this one will do.
    fn begin_anew(&mut self) {
        self.latest = None;
        self.found = None;
        self.span = Span::default();
    }
}
