//! Reads a whole data directory and reports its problems, without changing it.
//!
//! Invariant: the report includes everything that `open` would refuse or quarantine. It also covers
//! the segments that `open` skips because checkpoints cover all of their records.
//!
//! A *cold file* holds the records that compaction has copied out of other files.

use crate::disk::Disk;
use crate::error::OpenError;
use crate::recovery::cold_scan;
use crate::recovery::listing::{list_files, lock_existing_journal};
use crate::recovery::missing;
use crate::recovery::replay::{NoReplay, Replay};
use crate::recovery::segment_checks::damaged_unused_segments;
use crate::recovery::walk::FullLogScan;
use crate::report::Report;

/// Verifies the whole data directory. This takes the lock, so it fails while a journal is open.
pub fn verify<D: Disk>(disk: &D) -> Result<Report, OpenError> {
    verify_with(disk, &mut NoReplay)
}

/// As [`verify`], and replays the intact data, so that the caller can compare the records that its
/// state needs with [`Report::held`].
pub fn verify_with<D: Disk>(disk: &D, replay: &mut dyn Replay) -> Result<Report, OpenError> {
    let _lock = lock_existing_journal(disk)?;
    let listing = list_files(disk)?;
    // A lenient pass adds problems to the report, so the `fail_on` calls below do not stop it.
    let mut scan = FullLogScan::lenient(&listing);
    scan.fail_on_file_problems(missing::required_file_problems(&listing)?)?;
    scan.replay_checkpoints(&listing, replay)?;
    let mut visitor = replay;
    scan.run(&listing, &mut visitor)?;
    scan.check_last_segment(&listing)?;

    // Scan every cold file for damage, even if it has a valid index file.
    let mut rebuilt_indexes = Vec::new();
    for segment_file in listing
        .cold_files
        .iter()
        .filter(|file| !cold_scan::is_unreadable(file))
    {
        rebuilt_indexes.push(cold_scan::rebuild_file_index(
            segment_file,
            &mut visitor,
            &mut scan.report,
        )?);
    }

    // Load the cold files again as `Journal::open` does, where a record counts as present if its
    // file's index lists it. Their damage was reported above, so these findings are discarded.
    let mut no_replay: &mut dyn Replay = &mut NoReplay;
    let loaded = cold_scan::load_cold_files(&listing, &mut no_replay, &mut Report::default())?;
    let indexes: Vec<_> = loaded.iter().map(|file| &file.contents).collect();
    scan.fail_on_file_problems(missing::infer_missing_files(
        &listing, &scan, &indexes, visitor,
    ))?;
    let mut report = scan.into_report();
    for contents in &rebuilt_indexes {
        report.add_compacted_file(contents);
    }
    report.harmless.extend(damaged_unused_segments(&listing));
    for problem in missing::describe_damaged_file_copies(&listing) {
        report
            .segments_damaged
            .push(format!("{problem}; its second copy is intact"));
    }
    Ok(report)
}
