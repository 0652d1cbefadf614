//! `menzil journal stats`: counts the files and records of a data directory.

use std::fmt::Write as _;

use menzil_journal::{Inspection, OpenError, OsDisk, SegmentUse};

use super::fact_line::class_name;
use super::findings::format_count;
use super::needed::RecoveredState;

/// Formats a table of the journal's files, followed by the totals.
pub(crate) fn format_stats(disk: &OsDisk) -> Result<String, OpenError> {
    let (mut inspection, state) = RecoveredState::read(|state| Inspection::new(disk, state))?;
    let mut needed_count = 0;
    let mut found_count = 0;
    // Attribute each needed record to its file. `need` returns how many of the records exist.
    state.for_each_referenced_range(&mut |shard, first, count, references| {
        needed_count += count;
        found_count += inspection.need(shard, first, count, references);
    });

    let files = inspection.files();
    let mut text = String::from(
        "file                    bytes        used   records    needed  needed bytes\n",
    );
    for file in &files {
        write_file_row(&mut text, file);
    }

    let sum = |field: fn(&SegmentUse) -> u64| files.iter().map(field).sum::<u64>();
    let length = sum(|file| file.length);
    let needed_bytes = sum(|file| file.live_bytes);
    let cold_count = files.iter().filter(|file| file.cold).count();
    // Writing to a string does not fail.
    let _ = writeln!(
        text,
        "\n{} in use, {}, {} prepared, {} spare; the directory holds {} bytes",
        format_count((files.len() - cold_count) as u64, "segment"),
        format_count(cold_count as u64, "cold file"),
        inspection.prepared,
        inspection.spares,
        inspection.folder_bytes,
    );
    let unneeded_bytes = length.saturating_sub(needed_bytes);
    let _ = writeln!(
        text,
        "about {needed_bytes} bytes are needed, {unneeded_bytes} are not"
    );

    for (class, (records, bytes)) in &inspection.classes {
        let class = class_name(*class);
        let records = format_count(*records, "record");
        let _ = writeln!(text, "{class}: {records}, {bytes} bytes in the log");
    }
    for (shard, (index, bytes)) in &inspection.checkpoints {
        let name = state.virtual_hosts().remove(shard);
        let name = name.map_or_else(|| format!("shard {shard}"), |name| format!("{name:?}"));
        let _ = writeln!(
            text,
            "checkpoint of {name} at record {index}: {bytes} bytes"
        );
    }
    if found_count < needed_count {
        let missing = format_count(needed_count - found_count, "needed record");
        let _ = writeln!(
            text,
            "missing: {missing}; `menzil journal verify` lists them"
        );
    }
    Ok(text)
}

fn write_file_row(text: &mut String, file: &SegmentUse) {
    let kind = if file.cold { "cold" } else { "segment" };
    let name = format!("{kind}-{:010}", file.segment);
    let _ = writeln!(
        text,
        "{name:<18} {:>11} {:>11} {:>9} {:>9} {:>13}",
        file.length, file.used_bytes, file.records, file.live_records, file.live_bytes
    );
}
