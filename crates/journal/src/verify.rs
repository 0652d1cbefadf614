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
use crate::strays::has_minor_header_damage;
use crate::survey::{Listing, list_files, lock_existing_journal};
use crate::walk::Walk;
use crate::{cold, missing, segment};

/// Verifies the whole data directory. This takes the lock, so it fails while a journal is open.
pub fn verify<D: Disk>(disk: &D) -> Result<Report, OpenError> {
    verify_with(disk, &mut NoReplay)
}

/// As [`verify`], and replays the intact data, so that the caller can compare the records that its
/// state needs with [`Report::held`].
pub fn verify_with<D: Disk>(disk: &D, replay: &mut dyn Replay) -> Result<Report, OpenError> {
    let _lock = lock_existing_journal(disk)?;
    let listing = list_files(disk)?;
    let mut walk = Walk::new(&listing, true);
    walk.refuse_files(missing::required(&listing)?)?;
    walk.replay_checkpoints(&listing, replay)?;
    let mut visitor = replay;
    walk.run(&listing, &mut visitor)?;
    walk.check_last(&listing)?;
    let mut cold = Vec::new();
    for segment_file in listing
        .cold
        .iter()
        .filter(|file| !cold::is_unreadable(file))
    {
        cold.push(cold::rebuild(segment_file, &mut visitor, &mut walk.report)?);
    }
    // As in `open`, a record counts as present if the sidecar lists it, even if it is damaged.
    let mut no_replay: &mut dyn Replay = &mut NoReplay;
    let known = cold::read_all(&listing, &mut no_replay, &mut Report::default())?;
    let known: Vec<_> = known.iter().map(|file| &file.contents).collect();
    walk.refuse_files(missing::inferred(&listing, &walk, &known, visitor))?;
    let mut report = walk.into_report();
    for contents in &cold {
        report.count_cold(contents);
    }
    report.harmless.extend(unused_with_damaged_header(&listing));
    let replaceable = missing::replaceable(&listing).into_iter();
    let line = |problem| format!("{problem}; its second copy is intact");
    report.segments_damaged.extend(replaceable.map(line));
    Ok(report)
}

/// Segments that were never written to and whose header has a few wrong bytes.
pub(crate) fn unused_with_damaged_header<F: DiskFile>(
    listing: &Listing<F>,
) -> impl Iterator<Item = Damage> {
    let unused = listing
        .unused
        .iter()
        .filter(|segment_file| segment_file.has_damaged_header);
    let repairable =
        unused.filter(|segment_file| has_minor_header_damage(segment_file).unwrap_or(false));
    repairable.map(|segment_file| Damage {
        segment: segment_file.segment.id,
        offset: 0,
        length: segment::HEADER_BYTES,
        kind: DamageKind::SegmentHeader,
    })
}

/// A `Replay` that discards everything.
pub(crate) struct NoReplay;

impl Replay for NoReplay {
    fn checkpoint(&mut self, _: ShardId, _: u64, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn record(&mut self, _: Position, _: Class, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn quarantined(&mut self, _: Position, _: Class, _: &Damage) {}
}
