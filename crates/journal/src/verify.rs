//! Reads a whole data directory and reports its problems, without changing it.
//!
//! Invariant: the report includes everything that `open` would refuse or quarantine. It also covers
//! the segments below the checkpoints, which `open` skips.

use menzil_model::{Class, Position, ShardId};

use crate::damage::{Damage, DamageKind};
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::recovery::Replay;
use crate::report::Report;
use crate::strays::has_flipped_header;
use crate::survey::{Survey, enter_known, survey};
use crate::walk::Walk;
use crate::{cold, missing, segment};

/// Verifies the whole data directory. This takes the lock, so it fails while a journal is open.
pub fn verify<D: Disk>(disk: &D) -> Result<Report, OpenError> {
    verify_with(disk, &mut Nobody)
}

/// As [`verify`], and replays the intact data, so that the caller can compare the records that its
/// state needs with [`Report::held`].
pub fn verify_with<D: Disk>(disk: &D, replay: &mut dyn Replay) -> Result<Report, OpenError> {
    let _lock = enter_known(disk)?;
    let survey = survey(disk)?;
    let mut walk = Walk::new(&survey, true);
    walk.refuse_files(missing::required(&survey)?)?;
    walk.replay_checkpoints(&survey, replay)?;
    let mut visitor = replay;
    walk.run(&survey, &mut visitor)?;
    walk.check_last(&survey)?;
    let mut cold = Vec::new();
    for surveyed in survey.cold.iter().filter(|file| !cold::is_lost(file)) {
        cold.push(cold::rebuild(surveyed, &mut visitor, &mut walk.report)?);
    }
    // As in `open`, a record counts as present if the sidecar lists it, even if it is damaged.
    let mut nobody: &mut dyn Replay = &mut Nobody;
    let known = cold::read_all(&survey, &mut nobody, &mut Report::default())?;
    let known: Vec<_> = known.iter().map(|file| &file.contents).collect();
    walk.refuse_files(missing::inferred(&survey, &walk, &known, visitor))?;
    let mut report = walk.into_report();
    for contents in &cold {
        report.count_cold(contents);
    }
    report.harmless.extend(unused_with_damaged_header(&survey));
    let replaceable = missing::replaceable(&survey).into_iter();
    let line = |problem| format!("{problem}; its second copy is intact");
    report.segments_damaged.extend(replaceable.map(line));
    Ok(report)
}

/// Segments that were never written to and whose header has a few wrong bytes.
pub(crate) fn unused_with_damaged_header<F: DiskFile>(
    survey: &Survey<F>,
) -> impl Iterator<Item = Damage> {
    let unused = survey.unused.iter().filter(|surveyed| surveyed.headless);
    let flipped = unused.filter(|surveyed| has_flipped_header(surveyed).unwrap_or(false));
    flipped.map(|surveyed| Damage {
        segment: surveyed.segment.id,
        offset: 0,
        length: segment::HEADER_BYTES,
        kind: DamageKind::SegmentHeader,
    })
}

/// A `Replay` that discards everything.
pub(crate) struct Nobody;

impl Replay for Nobody {
    fn checkpoint(&mut self, _: ShardId, _: u64, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn record(&mut self, _: Position, _: Class, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn quarantined(&mut self, _: Position, _: Class, _: &Damage) {}
}
